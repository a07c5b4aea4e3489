//! Tracks the successes of *probes*, which are tasks that repeat one operation on fixed keys.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_tests::etcd::Activity;
use tokio::task::JoinSet;

/// Timeout for anything that must happen without a fault.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Sdk,
    Go,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read(Caller),
    Write(Caller),
    Txn(Caller),
    Feed,
    Admin,
    /// A merge or the move of a replica, from its request to its end.
    Operator,
    Gateway(Activity),
}

impl Kind {
    /// Returns the pause after each operation, which is also the smallest possible gap.
    fn pause(self) -> Duration {
        Duration::from_millis(match self {
            Self::Read(_) | Self::Write(_) | Self::Feed => 200,
            Self::Txn(_) | Self::Operator => 500,
            Self::Admin => 1000,
            Self::Gateway(_) => 0,
        })
    }
}

pub(crate) struct Probe {
    kind: Kind,
    name: String,
    is_stopped: AtomicBool,
    successes: Mutex<Vec<Range<Instant>>>,
    /// The latest error since the latest success.
    error: Mutex<Option<String>>,
}

impl Probe {
    pub(crate) fn is_running(&self) -> bool {
        !self.is_stopped.load(Ordering::Relaxed)
    }

    /// Runs an operation, records its result, and pauses.
    pub(crate) async fn attempt(&self, operation: impl Future<Output = Result<(), String>>) {
        let began = Instant::now();
        let result = operation.await;
        if result.is_ok() {
            self.successes.lock().push(began..Instant::now());
        }
        *self.error.lock() = result.err();
        tokio::time::sleep(self.kind.pause()).await;
    }

    fn longest_gap(&self, window: &Range<Instant>) -> Duration {
        let mut times = vec![window.start];
        times
            .extend(self.successes.lock().iter().map(|it| it.end).filter(|at| window.contains(at)));
        times.push(window.end);
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }
}

#[derive(Default)]
pub(crate) struct Probes {
    probes: Vec<Arc<Probe>>,
    tasks: JoinSet<()>,
}

impl Probes {
    pub(crate) fn spawn<F>(&mut self, kind: Kind, name: &str, task: impl FnOnce(Arc<Probe>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let probe = Arc::new(Probe {
            kind,
            name: format!("{kind:?} {name}"),
            is_stopped: AtomicBool::new(false),
            successes: Mutex::default(),
            error: Mutex::default(),
        });
        self.probes.push(Arc::clone(&probe));
        self.tasks.spawn(task(probe));
    }

    /// Waits until each selected probe has completed an operation that began after this call.
    /// Returns a description of each one that has not by the timeout.
    pub(crate) async fn stalled(
        &self,
        select: impl Fn(Kind) -> bool,
        timeout: Duration,
    ) -> Vec<String> {
        let since = Instant::now();
        let mut waiting: Vec<_> = self.probes.iter().filter(|it| select(it.kind)).collect();
        while !waiting.is_empty() && since.elapsed() < timeout {
            tokio::time::sleep(Duration::from_millis(20)).await;
            waiting.retain(|it| it.successes.lock().last().is_none_or(|last| last.start < since));
        }
        let describe = |probe: &Arc<Probe>| {
            format!("{}: {}", probe.name, probe.error.lock().as_deref().unwrap_or("no response"))
        };
        waiting.into_iter().map(describe).collect()
    }

    /// Asserts that every probe makes progress.
    pub(crate) async fn settle(&self) {
        let stalled = self.stalled(|_| true, SETTLE_TIMEOUT).await;
        assert!(stalled.is_empty(), "no progress although there is no fault: {stalled:#?}");
    }

    /// Formats the longest time within `window` for which a probe of these kinds had no success.
    pub(crate) fn gap(&self, kinds: &[Kind], window: &Range<Instant>) -> String {
        let probes = self.probes.iter().filter(|probe| kinds.contains(&probe.kind));
        format!("{:.1}", probes.map(|it| it.longest_gap(window)).max().unwrap().as_secs_f64())
    }

    /// Lets every probe finish its operation.
    pub(crate) async fn stop(self) {
        self.probes.iter().for_each(|probe| probe.is_stopped.store(true, Ordering::Relaxed));
        tokio::time::timeout(SETTLE_TIMEOUT, self.tasks.join_all()).await.expect("a probe hangs");
    }
}
