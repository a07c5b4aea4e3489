//! The Rust client SDK for Quorate, with routing, batching and retries.
//!
//! ```no_run
//! # async fn example() -> quorate_client::Result<()> {
//! use quorate_client::{Client, ClientOptions};
//!
//! let placement = ["127.0.0.1:2379".to_owned()];
//! let client = Client::connect(&placement, ClientOptions::default()).await?;
//! client.put("hello", "world").await?;
//! assert_eq!(client.get("hello").await?.as_deref(), Some(&b"world"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! Use a transaction to read several keys from one snapshot and write them atomically:
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::TxnResult<()> {
//! client
//!     .transaction(|txn| async move {
//!         let visits = txn.get("visits").await?.map_or(0, |visits| visits.len());
//!         txn.put("visits", vec![b'|'; visits + 1])?;
//!         txn.put("last", "Ada")
//!     })
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! From the public API down to the transport:
//! - [`Client`]: raw operations on one key (`single`), many keys (`batch`) and ranges (`scan`);
//! - [`RawKv`]: the same operations as a trait, which [`Fake`] implements for application tests;
//! - [`Transaction`]: Percolator transactions with snapshot isolation (`txn`);
//! - [`Operation`]: a write with a user-chosen idempotency key;
//! - [`Watcher`]: a stream of changes to raw keys ([`watch`]);
//! - [`change_feed`]: the commits of transactional keys, in timestamp order;
//! - [`bulk`]: export and import, for backup and restore;
//! - [`idempotency`]: the operation ids that make retried writes idempotent;
//! - `execute`, `retry`: the retry loop of one operation on one region;
//! - [`router`]: the route cache, which maps keys to regions and leaders;
//! - `io`: the clock, randomness, tasks and requests, which the simulator replaces;
//! - `stores`, `lane`: connections to stores, each with one `BatchCommands` stream;
//! - `link`, `path`: detection of unresponsive servers, and connections through relays;
//! - [`placement`]: the client of placement (TiKV's PD), with leader discovery.
//!
//! The SDK speaks TiKV's wire protocol and does not depend on the Raft implementation.

mod backoff;
mod batch;
pub mod bulk;
pub mod change_feed;
mod checksum;
mod client;
mod command;
mod error;
mod execute;
mod expired_locks;
mod fake;
#[doc(hidden)]
pub mod history;
pub mod idempotency;
mod ingest;
mod io;
mod lane;
#[doc(hidden)]
pub mod link;
mod operation;
mod options;
mod parts;
#[doc(hidden)]
pub mod path;
pub mod placement;
mod range;
mod raw_kv;
mod region_error;
mod replica_selector;
mod retry;
pub mod router;
mod routers;
mod scan;
#[doc(hidden)]
pub mod simulation;
mod single;
mod stores;
mod txn;
pub mod watch;

pub use client::{Client, KvPair, RegionRoute};
pub use error::{Error, Result};
pub use fake::{Fake, FakeWatch};
pub use operation::{Operation, OperationStatus};
pub use options::{ClientOptions, ReadFrom, ReadOptions};
pub use placement::{PlacementClient, PlacementOptions, RegionInfo, Timestamp};
pub use quorate_proto::tls::{CertificateError, Dialer, TlsFiles};
pub use quorate_proto::{KeyRange, checksum::Checksum};
pub use range::{IntoKeyRange, only, prefix};
pub use raw_kv::{RawKv, WatchStream};
pub use scan::Scan;
pub use single::{Swap, Ttl};
pub use txn::{
    KeyVersion, ResolvedTransaction, Snapshot, Transaction, TxnError, TxnLock, TxnResult,
};
pub use watch::{Revision, WatchEvent, Watcher};

/// The former name of [`watch`].
#[deprecated(since = "0.1.1", note = "renamed to `watch`")]
pub mod feed {
    pub use crate::watch::{Cursors, Revision, WatchEvent, Watcher};
}

/// The former name of [`idempotency`].
#[deprecated(since = "0.1.1", note = "renamed to `idempotency`")]
pub mod once {
    pub use crate::idempotency::{WriteSession, named, wrap};
}

/// Runs the code in the manual as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/client.md")]
#[doc = include_str!("../../docs/change-feed.md")]
struct Manual;
