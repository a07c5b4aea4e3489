//! Host names, IPv6 and invalid addresses, in every flag that takes an address.

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use quorate_test_support::{
    ClusterPermit, FakeDns, TestProcess, free_port, isolated, members_flag, program, run,
    run_to_exit, until,
};

use crate::RECOVERY_TIMEOUT;

const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs two placement members, a store and CLI commands that all address each other by `host`.
fn serves_at(host: &str, dns: Option<&FakeDns>) {
    let _permit = ClusterPermit::take();
    let home = tempfile::tempdir().unwrap();
    let free = || format!("{host}:{}", free_port());
    let member = free();
    let node = |role: &str, number: usize, listen: &str, extra_flags: &[String]| {
        let extra_flags = extra_flags.to_vec();
        let name = format!("{role}-{number}");
        let mut node =
            TestProcess::at(home.path(), role, &name, (listen.to_owned(), free()), extra_flags);
        if let Some(dns) = dns {
            dns.install(&mut node);
            // Otherwise a store would advertise its IP address, and its name would never be
            // resolved.
            node.replace_flag(&format!("--advertise={listen}"));
            // The test process cannot resolve the name.
            node.status_address = node.status_address.replace(host, "127.0.0.1");
        }
        node.start();
        node
    };
    let run_cli = |arguments: &[&str]| {
        let mut command = isolated(Command::new(program()), home.path());
        if let Some(dns) = dns {
            dns.install_in_command(&mut command);
        }
        run_to_exit(command.args(arguments), arguments)
    };
    let ready = |node: &TestProcess| {
        until(&format!("{} is ready at {}", node.name, node.address), RECOVERY_TIMEOUT, || {
            let page = node.page("/ready").map_err(|error| error.to_string())?;
            if page.status == 200 { Ok(()) } else { Err(page.body) }
        });
    };
    let flags = [members_flag(&[&member]), "--initial-stores=1".to_owned()];
    let first = node("placement", 1, &member, &[&flags[..], &["--replicas=1".to_owned()]].concat());
    ready(&first);
    let second = free();
    let flags = [format!("--join={member}"), format!("--advertise={second}")];
    let joined = node("placement", 2, &second, &flags);
    let store = node("store", 1, &free(), &[format!("--placement={member}")]);
    ready(&store);
    let log = until("the store reports its id", RECOVERY_TIMEOUT, || {
        let log = store.log_text();
        let is_start_line =
            |line: &str| line.starts_with("joined as s") || line.starts_with("serving as s");
        if log.lines().any(is_start_line) { Ok(log) } else { Err(log) }
    });
    assert!(!log.contains("panicked"), "{log}");
    run_cli(&["kv", "put", "a", "b", "--placement", &member]).with_code(0);
    let members = until("the second member has joined", RECOVERY_TIMEOUT, || {
        let output = run_cli(&["status", "-o", "plain", "--placement", &member]);
        if output.stdout.contains(&second) {
            Ok(output.stdout)
        } else {
            Err(output.stdout + &output.stderr)
        }
    });
    assert!(members.contains(&member), "{members}");
    assert!(dns.is_none() || members.contains(&store.address), "{members}");
    drop(joined);
}

#[test]
fn localhost_is_an_address() {
    serves_at("localhost", None);
}

#[test]
fn host_names_are_accepted() {
    let home = tempfile::tempdir().unwrap();
    match FakeDns::new(home.path()) {
        Ok(dns) => serves_at("db-1.quorate.test", Some(&dns)),
        Err(error) => crate::skip(error),
    }
}

#[test]
fn ipv6_addresses_are_accepted() {
    if TcpListener::bind("[::1]:0").is_err() {
        return crate::skip("this machine has no IPv6");
    }
    serves_at("[::1]", None);
}

#[test]
fn invalid_addresses_are_rejected_with_a_hint() {
    let home = tempfile::tempdir().unwrap();
    let free = format!("127.0.0.1:{}", free_port());
    let flags = |role| match role {
        "store" => &["--listen", "--status-address", "--advertise", "--placement"][..],
        _ => &["--listen", "--status-address", "--advertise", "--join", "--members"],
    };
    for role in ["store", "placement"] {
        for flag in flags(role) {
            for bad in ["localhost", "::1:2379", "http//a:1", "a b:1", "host:port", "host:70000"] {
                let given = if *flag == "--members" { format!("1={bad}") } else { bad.to_owned() };
                let data = home.path().join(role).display().to_string();
                let mut arguments = vec![role, "--data", &data, flag, &given];
                for (other, address) in [("--listen", free.as_str()), ("--status-address", "")] {
                    if other != *flag {
                        arguments.extend([other, address]);
                    }
                }
                let output = run(home.path(), &arguments).with_code(1);
                let last_line = output.stderr.lines().last().unwrap_or_default();
                assert!(last_line.contains(bad), "{role} {flag} {bad}: {}", output.stderr);
                let hints = ["write", "scheme or a path", "needs brackets"];
                assert!(
                    hints.iter().any(|help| last_line.contains(help)),
                    "{role} {flag} {bad}: {last_line}"
                );
            }
        }
    }
    for bad in ["2379", "::1:2379", "host:port"] {
        let output = run(home.path(), &["status", "--placement", bad, "--timeout", "1"]);
        output.assert_fails(1, &[bad, "expected HOST:PORT"]);
    }
}

#[test]
fn unresolvable_and_nonlocal_listen_addresses_fail_fast() {
    let home = tempfile::tempdir().unwrap();
    // Too long for a DNS label (63 bytes), so no DNS query is sent.
    let name = format!("{}:20160", "n".repeat(64));
    for bad in [name.as_str(), "[::2]:20160"] {
        let status = format!("127.0.0.1:{}", free_port());
        let addresses = (bad.to_owned(), status);
        let mut node = TestProcess::at(home.path(), "store", "elsewhere", addresses, Vec::new());
        node.replace_flag("--insecure");
        node.start();
        node.assert_exits_with_error(
            EXIT_TIMEOUT,
            &["listen", bad, "write HOST:PORT of this machine"],
        );
    }
}
