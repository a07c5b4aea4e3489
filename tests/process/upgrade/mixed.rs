//! A cluster below the floor, which the SDK under test need not be able to use. The older program's
//! commands write its keys and report its health.

use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, program, until};

use super::{TIMEOUT, listed_version, older_program, restart, run_older, run_older_line};
use crate::released::assert_consistent;
use crate::run_cli;

/// The prefixes of the keys that are written, each in a region of its own.
const PREFIXES: [&str; 3] = ["written/a/", "written/b/", "written/c/"];

/// A cluster that started on the older program, and the writes that it has acknowledged.
pub(super) struct MixedCluster {
    pub(super) cluster: Cluster,
    /// The cluster version at the start.
    pub(super) version: u32,
    /// The keys that were written. Each is also its own value.
    written: Vec<String>,
}

impl MixedCluster {
    /// Starts the older program, after `prepare` has changed each process, and writes keys.
    pub(super) async fn start(
        shape: ClusterShape,
        mut prepare: impl FnMut(&mut TestProcess),
    ) -> Self {
        let cluster = Cluster::spawn(shape, |process| {
            process.program = older_program();
            prepare(process);
        });
        let mut this = Self { cluster: cluster.await, version: 0, written: Vec::new() };
        this.await_healthy();
        this.version = this.version_in_older();
        assert!(this.version < FLOOR_VERSION, "the cluster has version {}", this.version);
        run_older_line(&this.cluster, &format!("region split {}", PREFIXES.join(" ")));
        this.write("start");
        this
    }

    /// Waits until every process is ready, and the older program finds the cluster healthy.
    #[track_caller]
    pub(super) fn await_healthy(&mut self) {
        for process in self.cluster.placements.iter_mut().chain(&mut self.cluster.stores) {
            process.wait_ready(TIMEOUT);
        }
        until("the cluster is healthy", TIMEOUT, || {
            let output = run_older(&self.cluster, &["status"]);
            if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
        });
    }

    /// Returns the cluster version that the older program lists.
    #[track_caller]
    pub(super) fn version_in_older(&self) -> u32 {
        listed_version(|arguments| run_older(&self.cluster, arguments))
    }

    /// Writes a key in each region with the older program.
    #[track_caller]
    pub(super) fn write(&mut self, step: &str) {
        for prefix in PREFIXES {
            let key = format!("{prefix}{step}");
            // The oldest releases do not repeat a write whose leader has stopped.
            until("a write is acknowledged", TIMEOUT, || {
                let output = run_older(&self.cluster, &["kv", "put", &key, &key]);
                if output.code == 0 { Ok(()) } else { Err(output.stderr) }
            });
            self.written.push(key);
        }
    }

    /// Upgrades the first store, and asserts that it waits with advice while the others serve.
    #[track_caller]
    pub(super) fn upgrade_store_too_early(&mut self) {
        restart(&mut self.cluster.stores[0], &program());
        let cause = format!("the cluster has version {}", self.version);
        let advice = await_log(&self.cluster.stores[0], &cause);
        let raise = format!("cluster_version={FLOOR_VERSION}");
        for fragment in ["all processes", FLOOR_RELEASE, &raise] {
            assert!(advice.contains(fragment), "{advice}");
        }
        self.write("waiting");
        let page = self.cluster.stores[0].page("/ready?local=1").unwrap();
        assert_eq!(page.status, 503, "{}", page.body);
        assert_eq!(self.version_in_older(), self.version);
    }

    /// Asserts that the cluster serves at the floor, and that all replicas have every key.
    pub(super) async fn assert_whole_at_floor(&mut self) {
        assert_eq!(self.cluster.wait_healthy().await.cluster_version, FLOOR_VERSION);
        self.written.sort();
        let expected = String::from_iter(self.written.iter().map(|key| format!("{key}\t{key}\n")));
        let scan = run_cli(&self.cluster, "kv scan --prefix written/ -o plain").with_code(0);
        assert_eq!(scan.stdout, expected);
        assert_consistent(|arguments| self.cluster.quorate(arguments));
    }
}

/// Waits for a line of a process's log that contains `text`, and prints and returns it.
#[track_caller]
pub(super) fn await_log(process: &TestProcess, text: &str) -> String {
    let line = until(&format!("{} logs {text:?}", process.name), TIMEOUT, || {
        let log = process.log_text();
        let line = log.lines().rfind(|line| line.contains(text));
        line.map(str::to_owned).ok_or(log)
    });
    println!("{}: {line}", process.name);
    line
}
