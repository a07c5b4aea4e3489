//! Spreads a server's connections over several runtimes.
//!
//! A runtime polls all its sockets on one thread at a time, and wakes the thread that slept last, so
//! a few of its threads do most of the work however many it has. Each group is a small runtime that
//! polls its own sockets.

#[cfg(test)]
#[path = "thread_groups_tests.rs"]
mod tests;

use std::time::{Duration, Instant};
use std::{io, panic, thread};

use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};

use super::incoming::{Connection, Incoming};

/// Number of threads in a group. The second takes the tasks that are queued behind a long one.
const GROUP_THREADS: usize = 2;
/// Maximum number of groups. Each takes four of the descriptors that a process reserves for itself.
const MAX_GROUPS: usize = 32;
/// How long a drop waits for blocking tasks, which may hang on a failed disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections of one group.
type GroupConnections = BoxStream<'static, io::Result<Connection>>;

/// The groups of threads that serve connections. If there are none, the caller's runtime does.
///
/// A drop ends the tasks of the groups, including those that handlers have spawned.
#[derive(Default)]
pub struct ThreadGroups {
    runtimes: Vec<Runtime>,
}

impl ThreadGroups {
    /// Starts `count` groups, within a limit. One would be of no use, so it is not started.
    ///
    /// # Errors
    /// A runtime cannot be started.
    pub fn start(name: &str, count: usize) -> io::Result<Self> {
        let mut groups = Self::default();
        if count < 2 {
            return Ok(groups);
        }
        for _ in 0..count.min(MAX_GROUPS) {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(GROUP_THREADS).thread_name(name).enable_all();
            groups.runtimes.push(builder.build()?);
        }
        Ok(groups)
    }

    /// Runs a `server` in each group, and gives them the connections in turn, until all have ended.
    /// The listener is closed as soon as the servers drop their streams of connections.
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
        let mut servers = JoinSet::new();
        let mut groups = Vec::new();
        for runtime in &runtimes {
            // The listener's limit on connections bounds this queue.
            let (sender, mut connections) = mpsc::unbounded_channel();
            let connections = stream::poll_fn(move |cx| connections.poll_recv(cx));
            servers.spawn_on(server(connections.map(Ok).boxed()), runtime);
            groups.push((runtime, sender));
        }
        let accept = async move {
            for (runtime, sender) in groups.iter().cycle() {
                tokio::select! {
                    // If the server has just stopped, this closes the connection.
                    connection = incoming.next_for(runtime) => drop(sender.send(connection)),
                    () = sender.closed() => break,
                }
            }
            Ok(())
        };
        let join = async {
            while let Some(ended) = servers.join_next().await {
                match ended.map_err(JoinError::try_into_panic) {
                    Ok(result) => result?,
                    Err(Ok(payload)) => panic::resume_unwind(payload),
                    // The caller's runtime is shutting down.
                    Err(Err(_)) => break,
                }
            }
            Ok(())
        };
        tokio::try_join!(accept, join).map(drop)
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
