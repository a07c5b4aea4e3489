//! Spreads a server's connections over several runtimes.
//!
//! A runtime polls all its sockets on one thread at a time, and wakes the thread that slept last, so
//! a few of its threads do most of the work however many it has. Each group is a small runtime that
//! polls its own sockets.

#[cfg(test)]
#[path = "thread_groups_tests.rs"]
mod tests;

use std::cell::Cell;
use std::time::{Duration, Instant};
use std::{io, panic, thread};

use futures::channel::mpsc;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{JoinSet, block_in_place};

use super::incoming::{Connection, Incoming};

/// Number of threads in a group. The second takes the tasks that are queued behind a long one.
const GROUP_THREADS: usize = 2;
/// How long a drop waits for blocking tasks, which may hang on a failed disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections of one group.
type GroupConnections = mpsc::UnboundedReceiver<io::Result<Connection>>;

thread_local! {
    static IS_IN_GROUP: Cell<bool> = const { Cell::new(false) };
}

/// The groups of threads that serve connections. If there are none, the caller's runtime does.
///
/// A drop ends the tasks of the groups, including those that handlers have spawned.
#[derive(Default)]
pub struct ThreadGroups {
    runtimes: Vec<Runtime>,
}

impl ThreadGroups {
    /// Starts `count` groups, or none if that is fewer than two.
    ///
    /// # Errors
    /// A runtime cannot be started.
    pub fn start(name: &str, count: usize) -> io::Result<Self> {
        let mut groups = Self::default();
        while count > 1 && groups.runtimes.len() < count {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(GROUP_THREADS).thread_name(name).enable_all();
            groups.runtimes.push(builder.on_thread_start(|| IS_IN_GROUP.set(true)).build()?);
        }
        Ok(groups)
    }

    /// Calls `wait`, which blocks. In a group, another thread serves the connections meanwhile.
    pub fn hand_over_during<R>(wait: impl FnOnce() -> R) -> R {
        // Other runtimes may not support this.
        if IS_IN_GROUP.get() { block_in_place(wait) } else { wait() }
    }

    /// Runs a `server` in each group, and gives them the connections in turn, until all have ended.
    ///
    /// # Errors
    /// The first error of a server, which also ends the others.
    pub async fn serve<F, E>(
        &self,
        mut incoming: Incoming,
        server: impl Fn(GroupConnections) -> F,
    ) -> Result<(), E>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Send + 'static,
    {
        let mut runtimes: Vec<_> = self.runtimes.iter().map(|it| it.handle().clone()).collect();
        if runtimes.is_empty() {
            runtimes.push(Handle::current());
        }
        let (mut servers, mut groups) = (JoinSet::new(), Vec::new());
        for runtime in &runtimes {
            // The listener's limit on connections bounds this queue.
            let (sender, connections) = mpsc::unbounded();
            servers.spawn_on(server(connections), runtime);
            groups.push((runtime, sender));
        }
        let mut turn = 0;
        loop {
            let (runtime, sender) = &groups[turn];
            tokio::select! {
                connection = incoming.next_for(runtime) => {
                    // A server that is stopping takes no connection, which closes it.
                    let _ = sender.unbounded_send(Ok(connection));
                    turn = (turn + 1) % groups.len();
                }
                ended = servers.join_next() => match ended {
                    Some(Ok(result)) => result?,
                    Some(Err(error)) if error.is_panic() => panic::resume_unwind(error.into_panic()),
                    // Only the shutdown of the caller's runtime cancels a server.
                    Some(Err(_)) | None => return Ok(()),
                },
            }
        }
    }
}

impl Drop for ThreadGroups {
    fn drop(&mut self) {
        if self.runtimes.is_empty() {
            return;
        }
        let end = Instant::now() + STOP_TIMEOUT;
        let stop = || {
            for runtime in self.runtimes.drain(..) {
                runtime.shutdown_timeout(end.saturating_duration_since(Instant::now()));
            }
        };
        // Tokio forbids waiting for a runtime within another one.
        thread::scope(|scope| drop(thread::Builder::new().spawn_scoped(scope, stop)));
        // Any that are left, because that thread could not start.
        self.runtimes.drain(..).for_each(Runtime::shutdown_background);
    }
}
