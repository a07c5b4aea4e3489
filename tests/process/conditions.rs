//! Machine faults as reported in events, metrics and `quorate status`.
//!
//! This file covers file descriptors and system suspend. Other modules cover full disks, stalls and
//! clocks.

use std::time::Duration;

use futures::TryStreamExt as _;
use quorate_proto::wire::placement::{Event, EventsRequest};
use quorate_test_support::{Cluster, TestProcess, eventually, until};

/// Timeout for a fault to be detected and reported on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for an event of `kind` that contains all of `fragments`, and returns all events so far.
pub(crate) async fn await_event(cluster: &Cluster, kind: &str, fragments: &[&str]) -> Vec<Event> {
    let placement = cluster.placement().await;
    eventually(&format!("an event {kind} says {fragments:?}"), TIMEOUT, || async {
        let events = placement.events(EventsRequest::default()).await;
        let events = events.map_err(|error| error.to_string())?.try_collect().await;
        let events: Vec<Event> = events.map_err(|error| error.to_string())?;
        let is_match =
            |it: &Event| it.kind == kind && fragments.iter().all(|word| it.text.contains(word));
        if events.iter().any(is_match) { Ok(events) } else { Err(format!("{events:?}")) }
    })
    .await
}

/// Returns the value of one metric sample.
pub(crate) fn metric(node: &TestProcess, sample: &str) -> u64 {
    until(&format!("{} shows {sample}", node.name), TIMEOUT, || {
        let page = node.page("/metrics").map_err(|error| error.to_string())?.body;
        let value = page.lines().find_map(|line| line.strip_prefix(sample)?.trim().parse().ok());
        value.ok_or(page)
    })
}

/// Waits until metrics, events and status report a condition (an ongoing machine fault, such as
/// `disk-full`). Returns the output of `quorate status`.
pub(crate) async fn await_condition(cluster: &Cluster, node: &TestProcess, kind: &str) -> String {
    let name = await_condition_state(cluster, node, kind, true).await;
    await_event(cluster, kind, &[&format!("{name} ")]).await;
    eventually("the status names the condition", TIMEOUT, || async {
        let output = cluster.quorate(&["status", "-o", "plain"]);
        let is_named =
            ["has", "uses"].iter().any(|it| output.stdout.contains(&format!("· {name} {it}")));
        if output.code == 2 && is_named { Ok(output.stdout) } else { Err(output.stdout) }
    })
    .await
}

/// Waits until the condition is reported as ended.
pub(crate) async fn await_condition_end(cluster: &Cluster, node: &TestProcess, kind: &str) {
    let name = await_condition_state(cluster, node, kind, false).await;
    await_event(cluster, &format!("{kind}-ended"), &[&format!("{name} ")]).await;
}

/// Waits until the process and placement agree on a condition. Returns the process's name in
/// placement.
async fn await_condition_state(
    cluster: &Cluster,
    node: &TestProcess,
    kind: &str,
    is_active: bool,
) -> String {
    let page = until("the health page responds", TIMEOUT, || {
        node.health().map_err(|error| error.to_string())
    });
    let name = if page["role"] == "store" { format!("s{}", page["id"]) } else { node.name.clone() };
    let placement = cluster.placement().await;
    eventually(&format!("{kind} of {name} is {is_active}"), TIMEOUT, || async {
        let all = placement.status().await.map_err(|error| error.to_string())?.conditions;
        let is_as_expected = all.iter().any(|it| it.process == name && it.kind == kind)
            == is_active
            && metric(node, &format!("quorate_condition{{kind=\"{kind}\"}}"))
                == u64::from(is_active);
        if is_as_expected { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
    name
}

#[cfg(target_os = "linux")]
mod on_linux {
    use quorate_test_support::pid;
    use rustix::process::{Resource, Rlimit, prlimit};
    use std::net::TcpStream;

    use quorate_test_support::{ClusterShape, StuckDisk, WallClock};

    use super::*;

    const HARD_LIMIT: u64 = 1_024;
    const HOUR: Duration = Duration::from_secs(3_600);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn descriptor_disk_and_suspend_faults_are_reported() {
        let shape = ClusterShape::small().store_flag("--engine-memtable-mib=2");
        let mut cluster = Cluster::start(shape).await;
        descriptors_run_out(&mut cluster).await;
        disk_failure_is_reported_after_restart(&mut cluster).await;
        everything_is_suspended(&mut cluster).await;
    }

    fn set_soft_limit(node: &TestProcess, soft: u64) {
        let limit = Rlimit { current: Some(soft), maximum: Some(HARD_LIMIT) };
        prlimit(node.pid().map(pid), Resource::Nofile, limit).unwrap();
    }

    async fn descriptors_run_out(cluster: &mut Cluster) {
        cluster.stores[0].replace_flag("--engine-open-files=128");
        for node in cluster.placements.iter_mut().chain(&mut cluster.stores) {
            node.kill();
            node.limit_open_files(256, HARD_LIMIT);
            node.start();
            node.assert_exits_with_error(
                TIMEOUT,
                &["allows this process 1024", "connections to at most 128"],
            );
            node.replace_flag("--limits-connections=128");
            node.start();
            assert_eq!(metric(node, "process_max_fds"), HARD_LIMIT);
        }
        cluster.wait_healthy().await;
        let (client, store) = (cluster.client().await, &cluster.stores[0]);
        client.put("kept", "value").await.unwrap();
        set_soft_limit(store, 140);
        let connections: Vec<_> =
            (0..140).map(|_| TcpStream::connect(&store.address).unwrap()).collect();
        // Fill several memtables, so that their flushes must open new files.
        for number in 0..16 {
            client.put(format!("large/{number}"), vec![7; 256 << 10]).await.unwrap();
        }
        await_condition(cluster, store, "descriptors-low").await;
        drop(connections);
        set_soft_limit(store, HARD_LIMIT);
        await_condition_end(cluster, store, "descriptors-low").await;
        cluster.quorate(&["kv", "get", "kept"]).with_code(0);
    }

    async fn disk_failure_is_reported_after_restart(cluster: &mut Cluster) {
        let home = cluster.home().to_owned();
        let member = &mut cluster.placements[0];
        let disk = StuckDisk::install(member, &home).unwrap();
        member.kill();
        member.start();
        member.wait_ready(TIMEOUT);
        disk.set_failing(true).unwrap();
        member.assert_exits_with_error(TIMEOUT, &["Input/output error"]);
        disk.set_failing(false).unwrap();
        member.start();
        member.wait_ready(TIMEOUT);
        assert!(
            !member.data.join("FAILURE").exists(),
            "the FAILURE file remains, so the disk failure would be reported at every start"
        );
        await_event(cluster, "disk-failed", &["placement-1 restarted after", "Input/output error"])
            .await;
    }

    async fn everything_is_suspended(cluster: &mut Cluster) {
        let clock = WallClock::new(cluster.home()).unwrap();
        for node in cluster.placements.iter_mut().chain(&mut cluster.stores) {
            clock.install(node);
            node.kill();
            node.start();
        }
        cluster.wait_healthy().await;
        let (client, id) = (cluster.client().await, cluster.store_ids()[0]);
        client.put_with_ttl("brief", "value", HOUR / 2).await.unwrap();
        let (member, store) = (&cluster.placements[0], &cluster.stores[0]);
        store.pause();
        member.pause();
        clock.set_suspended(HOUR).unwrap();
        // Placement resumes first, with no store heartbeat for longer than `store.down_ms`.
        member.resume();
        await_event(cluster, "process-paused", &["placement-1 did not run for 36"]).await;
        store.resume();
        let events =
            await_event(cluster, "process-paused", &[&format!("{id} did not run for 36")]).await;
        let is_wrong = |it: &&Event| it.kind == "store-down" || it.kind == "clock-jumped";
        assert_eq!(events.iter().find(is_wrong), None);
        assert!(metric(store, "quorate_pauses_total") > 0);
        cluster.wait_healthy().await;
        assert_eq!(client.get("kept").await.unwrap().as_deref(), Some(&b"value"[..]));
        assert_eq!(client.get("brief").await.unwrap(), None);
        client.put("after", "it goes on").await.unwrap();
    }
}
