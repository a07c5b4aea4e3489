//! One interface to the SDK and to the Go clients in `tests/compat/go/faultclient`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, PipeWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::{Client, Isolation, ReadFrom, Swap, TxnResult};
use quorate_test_support::BackgroundCommand;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

/// Number of log lines printed when the Go client exits.
const SHOWN_LINES: usize = 20;

/// An operation. In requests and replies, an empty value stands for an absent key.
#[derive(Serialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub(crate) enum Request<'a> {
    /// A raw read. Only the SDK reads from followers.
    Get { key: &'a str, follower: bool },
    /// A raw compare-and-swap, which returns the previous value.
    Swap { key: &'a str, expected: &'a str, value: &'a str },
    /// A transaction that reads some keys, and then writes `value` to others.
    Txn { reads: &'a [String], writes: &'a [String], value: &'a str },
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reply {
    id: u64,
    /// The values that were read before any error.
    pub(crate) values: Vec<String>,
    /// Zero if no transaction began.
    pub(crate) start_ts: u64,
    pub(crate) commit_ts: u64,
    pub(crate) error: Option<String>,
    /// Whether the operation may take effect despite the error.
    pub(crate) undetermined: bool,
}

impl Reply {
    pub(crate) fn result(&self) -> Result<(), String> {
        self.error.clone().map_or(Ok(()), Err)
    }
}

pub(crate) async fn call_sdk(client: &Client, request: Request<'_>) -> Reply {
    let mut reply = Reply::default();
    let found = match request {
        Request::Get { key, follower } => {
            let from = if follower { ReadFrom::Follower } else { ReadFrom::Leader };
            client.with_consistency(from).get(key.to_owned()).await
        }
        Request::Swap { key, expected, value } => {
            let expected = (!expected.is_empty()).then(|| Bytes::from(expected.to_owned()));
            let swap = client.compare_and_swap(key.to_owned(), expected.clone(), value.to_owned());
            swap.await.map(|swap| match swap {
                Swap::Swapped => expected,
                Swap::Found(found) => found,
            })
        }
        Request::Txn { reads, writes, value } => {
            if let Err(error) = transact(client, reads, writes, value, &mut reply).await {
                reply.undetermined = error.is_undetermined();
                reply.error = Some(error.to_string());
            }
            return reply;
        }
    };
    match found {
        Ok(value) => reply.values.push(text(value)),
        Err(error) => {
            reply.undetermined = error.is_undetermined();
            reply.error = Some(error.to_string());
        }
    }
    reply
}

async fn transact(
    client: &Client,
    reads: &[String],
    writes: &[String],
    value: &str,
    reply: &mut Reply,
) -> TxnResult<()> {
    let txn = client.with_isolation(Isolation::Snapshot).begin().await?;
    reply.start_ts = txn.start().as_u64();
    for key in reads {
        reply.values.push(text(txn.get(key.clone()).await?));
    }
    for key in writes {
        txn.put(key.clone(), value.to_owned())?;
    }
    reply.commit_ts = txn.commit().await?.as_u64();
    Ok(())
}

fn text(value: Option<Bytes>) -> String {
    String::from_utf8_lossy(&value.unwrap_or_default()).into_owned()
}

/// A Go process that runs concurrent requests through one client.
pub(crate) struct GoClient {
    requests: Mutex<PipeWriter>,
    next_id: AtomicU64,
    waiting: Arc<Mutex<BTreeMap<u64, oneshot::Sender<Reply>>>>,
    log: PathBuf,
    _process: BackgroundCommand,
}

impl GoClient {
    /// Starts the client for `system`, which is `tikv`, `tikv-tls` or `etcd`. It logs into `home`.
    ///
    /// Waits until it has connected, because client-go's `txnkv.NewClient` fails if placement's
    /// leader changes meanwhile.
    pub(crate) fn start(program: &Path, system: &str, arguments: &[String], home: &Path) -> Self {
        let (stdin, requests) = std::io::pipe().unwrap();
        let (replies, stdout) = std::io::pipe().unwrap();
        let log = home.join("go-client.log");
        let stderr = File::create(&log).unwrap();
        let mut command = Command::new(program);
        command.env_clear().arg(system).args(arguments).stdin(stdin).stdout(stdout).stderr(stderr);
        let client = Self {
            requests: Mutex::new(requests),
            next_id: AtomicU64::new(0),
            waiting: Arc::default(),
            log,
            _process: BackgroundCommand::start(command),
        };
        let mut replies = BufReader::new(replies).lines();
        assert_eq!(replies.next().unwrap_or_else(|| client.report_exit()).unwrap(), "connected");
        let waiting = Arc::clone(&client.waiting);
        std::thread::spawn(move || {
            for line in replies {
                let reply: Reply = serde_json::from_str(&line.unwrap()).unwrap();
                // The caller may have been cancelled.
                let _ = waiting.lock().remove(&reply.id).unwrap().send(reply);
            }
            waiting.lock().clear();
        });
        client
    }

    pub(crate) async fn call(&self, request: impl Serialize) -> Reply {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();
        self.waiting.lock().insert(id, sender);
        let mut request = serde_json::to_value(request).unwrap();
        request["id"] = id.into();
        let line = format!("{request}\n");
        self.requests.lock().write_all(line.as_bytes()).unwrap_or_else(|_| self.report_exit());
        reply.await.unwrap_or_else(|_| self.report_exit())
    }

    /// Panics with the client's own crash message, or else with the end of its log.
    fn report_exit(&self) -> ! {
        let log = std::fs::read(&self.log).unwrap();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let is_crash = |line: &&str| line.starts_with("panic:") || line.starts_with("fatal error:");
        let first =
            lines.iter().position(is_crash).unwrap_or(lines.len().saturating_sub(SHOWN_LINES));
        let shown = &lines[first..lines.len().min(first + SHOWN_LINES)];
        panic!("the Go client has exited:\n{}", shown.join("\n"))
    }
}
