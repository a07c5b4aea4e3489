//! A cluster with TLS and roles, used from outside its network: commands through one forwarded
//! port, PD's HTTP paths and the console.

#![cfg(target_os = "linux")]

use std::process::Command;

use quorate_test_support::{ClusterPermit, FakeDns, isolated, program, run_to_exit};
use serde_json::{Value, json};

use super::*;

/// The advertised host of all processes, and the only one in their certificate. Commands cannot
/// resolve it, so for them a member's listen address is a forwarded port.
const HOST: &str = "db.quorate.test";

fn advertised(process: &TestProcess) -> String {
    process.address.replace("127.0.0.1", HOST)
}

/// Starts three members and one store.
fn start(home: &Path, dns: &FakeDns) -> Vec<TestProcess> {
    for line in ["ca", &format!("node node {HOST}"), "client admin", "client shop", "client ops"] {
        quorate(home, &format!("cert {line}")).with_code(0);
    }
    let shape = ClusterShape { placements: 3, ..ClusterShape::small() };
    let (mut processes, stores) = shape.processes(home, |process| {
        process.advertise(advertised(process));
        use_certificates(process, &home.join("certs"));
        dns.install(process);
    });
    processes.extend(stores);
    processes.iter_mut().for_each(TestProcess::start);
    processes
}

/// Fetches a page as the client `name`, and returns the whole response.
fn page(home: &Path, name: &str, address: &str, path: &str) -> String {
    https_to(&dialer(&home.join("certs"), name), address, HOST, path)
}

fn document(response: &str) -> Result<Value, String> {
    let body = response.split_once("\r\n\r\n").unwrap_or_default().1;
    serde_json::from_str(body).map_err(|_| response.to_owned())
}

#[test]
fn one_port_of_any_member_serves_commands_and_pages_with_the_callers_role() {
    let _permit = ClusterPermit::take();
    let dir = tempfile::tempdir().unwrap();
    let (home, dns) = (dir.path(), FakeDns::new(dir.path()).unwrap());
    let processes = start(home, &dns);
    let (members, store) = (&processes[..3], &processes[3]);
    let run = |member: &TestProcess, name: &str, line: &str| {
        let line = format!(
            "{line} --placement={} --timeout=40 --tls-ca=certs/ca.crt \
             --tls-cert=certs/{name}.crt --tls-key=certs/{name}.key",
            member.address
        );
        let mut command = isolated(Command::new(program()), home);
        dns.hide_from(command.args(words(&line)));
        run_to_exit(command.env("QUORATE_TLS_SERVER_NAME", HOST), &words(&line))
    };
    // An election may interrupt any command, and all of these can be repeated.
    let succeed = |member: &TestProcess, name: &str, line: &str| {
        until(line, TIMEOUT, || match run(member, name, line) {
            output if output.code == 0 => Ok(output.stdout),
            output => Err(format!("{output:?}")),
        })
    };
    succeed(&members[0], "admin", "status");
    succeed(&members[0], "admin", "role grant admin=admin shop=write:shop/ ops=monitor");
    for member in members {
        for kind in ["", "--txn"] {
            succeed(member, "shop", &format!("kv put shop/1 {} {kind}", member.name));
            assert_eq!(
                succeed(member, "shop", &format!("kv get shop/1 {kind}")).trim(),
                member.name
            );
        }
        run(member, "shop", "kv put bank/1 gold").assert_fails(1, &["lacks the role"]);
        check_pd_pages(home, member, &processes);
    }
    run(&members[1], "admin", "kv get a --tls-server-name=other.example")
        .assert_fails(1, &["not valid for the host other.example", "--tls-server-name"]);
    await_text("200 OK", || page(home, "shop", &store.status_address, "/status"));

    // A relayed request is logged under its client's name, and its key needs the role `read`.
    succeed(&members[1], "admin", "config set s1 log.slow_request_ms=1");
    fs::write(home.join("large.tsv"), format!("shop/slow\t{}\n", "v".repeat(4 << 20))).unwrap();
    until("a write takes a millisecond", TIMEOUT, || {
        succeed(&members[1], "shop", "kv import large.tsv --format=tsv");
        let log = store.log_text();
        log.contains("key=shop/slow outcome=ok client=shop@127.0.0.1:").then_some(()).ok_or(log)
    });
    for (name, key) in [("admin", json!("shop/slow")), ("ops", Value::Null)] {
        until("the console lists the write", TIMEOUT, || {
            let all = document(&page(home, name, &members[2].status_address, "/console/api/slow"))?;
            let mut rows = all.as_array().unwrap().iter();
            let is_listed = rows
                .any(|it| it["client"].as_str().unwrap().starts_with("shop@") && it["key"] == key);
            is_listed.then_some(()).ok_or(all.to_string())
        });
    }
}

fn check_pd_pages(home: &Path, member: &TestProcess, processes: &[TestProcess]) {
    let get = |name, path: &str| page(home, name, &member.address, &format!("/pd/api/v1/{path}"));
    let url = format!("https://{}", advertised(&processes[1]));
    until("the pages describe the cluster", TIMEOUT, || {
        let [health, members, leader, stores] =
            ["health", "members", "leader", "stores"].map(|path| document(&get("ops", path)));
        let (health, members, leader, stores) = (health?, members?, leader?, stores?);
        assert_eq!(members["members"][1]["client_urls"], json!([url]));
        assert!(members["members"].as_array().unwrap().contains(&leader), "{leader}");
        let store = &stores["stores"][0]["store"];
        assert_eq!(store["address"], advertised(&processes[3]));
        let healthy =
            json!({ "name": "placement-2", "member_id": 2, "client_urls": [url], "health": true });
        let is_up = health[1] == healthy && store["state_name"] == "Up";
        is_up.then_some(()).ok_or(format!("{health} {stores}"))
    });
    for path in ["health", "members", "leader", "stores"] {
        await_text("403 Forbidden", || get("shop", path));
    }
    await_text("400 Bad Request", || get("ops", "stores?state=9"));
}
