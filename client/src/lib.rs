//! The Rust client SDK for Quorate, with routing, batching and retries.
//!
//! # A short tour
//!
//! Start a cluster with `quorate up`, and connect a [`Client`]. Its **raw** calls read and write
//! single keys and ranges. Keys and values are strings or bytes, owned or [borrowed](IntoBytes).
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
//! A [`Transaction`] reads from one snapshot, sees its own writes, and commits them atomically. It
//! is [serializable](Isolation) by default, and its keys are separate from the raw ones.
//! [`Client::transaction`] runs a closure again after a conflict. [`Transaction::range`] is a
//! stream, like [`Client::range`] and [`Snapshot::range`].
//!
//! ```no_run
//! use futures::TryStreamExt;
//! use quorate_client::{Client, TxnResult, prefix};
//!
//! /// Adds a message, and keeps only the ten newest.
//! async fn post(client: &Client, key: &str, text: &str) -> TxnResult<()> {
//!     client
//!         .transaction(|txn| async move {
//!             txn.put(&key, &text)?;
//!             let keys: Vec<_> = txn.range(prefix("message/")).rev().keys().try_collect().await?;
//!             keys.iter().skip(10).try_for_each(|old| txn.delete(old))
//!         })
//!         .await
//! }
//! ```
//!
//! | To | Use |
//! |---|---|
//! | return your own error type from a transaction | [`Client::try_transaction`] |
//! | limit the time or the attempts | [`Client::with_deadline`], [`Client::with_max_attempts`] |
//! | find out whether an [undetermined](TxnError::is_undetermined) commit was applied | [`Client::settle`], or [`Client::track_commit`] if its future may be dropped |
//! | update a hot key | [`Client::write_atomic`], or [`Transaction::get_for_update`] as the first read |
//! | read as of a past [`Timestamp`] | [`Client::snapshot`] |
//! | follow changes | [`Client::watch`] for raw keys, [`Client::change_feed`] for transactional ones |
//! | test raw calls without a cluster | [`RawKv`] and [`Fake`] |
//! | see retries, conflicts and commits | a `tracing` subscriber with `quorate_client=debug` |
//!
//! # Modules
//!
//! The modules are layers, from the public API down. Each imports only from those after it.
//!
//! | Module | Contents |
//! |---|---|
//! | `simulation` | the entry points for the simulator |
//! | `raw_kv` | [`RawKv`], the raw operations as a trait, and [`Fake`] for application tests |
//! | [`bulk`] | export and import, for backup and restore |
//! | [`change_feed`] | the commits of transactional keys, in timestamp order |
//! | [`watch`] | [`Watcher`], a stream of changes to raw keys |
//! | `history` | detects that the cluster's history has forked |
//! | `txn` | [`Transaction`]: Percolator transactions, at either level of [`Isolation`] |
//! | `raw` | operations on raw keys, and [`Operation`], a write with a user-chosen idempotency key |
//! | `dispatch` | [`Client`], and the retry loop of one operation on one region |
//! | `idempotency` | the operation ids that make retried writes idempotent |
//! | `transport` | batched streams to stores, and the IO boundary that the simulator replaces |
//! | `router` | the route cache, which maps keys to regions and leaders |
//! | [`placement`] | the client of placement (TiKV's PD), with leader discovery |
//! | `connection` | detection of unresponsive servers, and connections through relays |
//! | `base` | errors, options, limits and key ranges |
//!
//! The SDK speaks TiKV's wire protocol and does not depend on the Raft implementation.

#![warn(missing_debug_implementations)]

mod base;
pub mod bulk;
pub mod change_feed;
#[doc(hidden)]
pub mod connection;
mod dispatch;
#[doc(hidden)]
pub mod history;
#[doc(hidden)]
pub mod idempotency;
pub mod placement;
mod raw;
mod raw_kv;
#[doc(hidden)]
pub mod router;
#[doc(hidden)]
pub mod simulation;
mod transport;
mod txn;
pub mod watch;

pub use base::bytes::IntoBytes;
pub use base::category::ErrorCategory;
#[doc(hidden)]
pub use base::deletion::sparing_etcd;
pub use base::error::{Error, Result};
#[doc(hidden)]
pub use base::on_behalf::OnBehalf;
pub use base::options::{ClientOptions, Isolation, ReadFrom};
pub use base::range::{IntoKeyRange, only, prefix};
pub use dispatch::client::{Client, KvPair, RegionRoute};
#[doc(hidden)]
pub use dispatch::client_io::ClientIo;
pub use placement::{PlacementClient, PlacementOptions, RegionInfo, Timestamp};
pub use quorate_proto::KeyRange;
pub use quorate_proto::alignment::MAX_SEQUENCE_VALUES;
pub use quorate_proto::checksum::Checksum;
pub use quorate_proto::tls::{CertificateError, Dialer, TlsFiles};
pub use raw::operation::{Operation, OperationStatus};
pub use raw::scan::Scan;
pub use raw::single::{Swap, Ttl};
pub use raw_kv::fake::{Fake, FakeWatch};
pub use raw_kv::{RawKv, WatchStream};
pub use txn::{
    AtomicOutcome, AtomicWrite, CommitOutcome, CommitTracker, KeyVersion, PageOptions,
    ResolvedTransaction, SequenceOutcome, Snapshot, Transaction, TxnError, TxnLock, TxnResult,
    TxnScan, Versioned, VersionedPage,
};
#[doc(hidden)]
pub use txn::{PreparedTxn, Secondary};
pub use watch::{Revision, WatchEvent, Watcher};

/// Runs the code in the manual as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/client.md")]
#[doc = include_str!("../../docs/transactions.md")]
#[doc = include_str!("../../docs/change-feed.md")]
struct Manual;
