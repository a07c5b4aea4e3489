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
//! | [`idempotency`] | the operation ids that make retried writes idempotent |
//! | `transport` | batched streams to stores, and the IO boundary that the simulator replaces |
//! | [`router`] | the route cache, which maps keys to regions and leaders |
//! | [`placement`] | the client of placement (TiKV's PD), with leader discovery |
//! | `connection` | detection of unresponsive servers, and connections through relays |
//! | `base` | errors, options, limits and key ranges |
//!
//! The SDK speaks TiKV's wire protocol and does not depend on the Raft implementation.

mod base;
pub mod bulk;
pub mod change_feed;
#[doc(hidden)]
pub mod connection;
mod dispatch;
#[doc(hidden)]
pub mod history;
pub mod idempotency;
pub mod placement;
mod raw;
mod raw_kv;
pub mod router;
#[doc(hidden)]
pub mod simulation;
mod transport;
mod txn;
pub mod watch;

pub use base::category::ErrorCategory;
pub use base::error::{Error, Result};
pub use base::options::{ClientOptions, Isolation, ReadFrom, ReadOptions};
pub use base::range::{IntoKeyRange, only, prefix};
pub use dispatch::client::{Client, KvPair, RegionRoute};
#[doc(hidden)]
pub use dispatch::client_io::ClientIo;
pub use placement::{PlacementClient, PlacementOptions, RegionInfo, Timestamp};
pub use quorate_proto::tls::{CertificateError, Dialer, TlsFiles};
pub use quorate_proto::{KeyRange, checksum::Checksum};
pub use quorate_wire::alignment::MAX_SEQUENCE_VALUES;
pub use raw::operation::{Operation, OperationStatus};
pub use raw::scan::Scan;
pub use raw::single::{Swap, Ttl};
pub use raw_kv::fake::{Fake, FakeWatch};
pub use raw_kv::{RawKv, WatchStream};
pub use txn::{
    AtomicOutcome, AtomicWrite, KeyVersion, PageOptions, ResolvedTransaction, SequenceOutcome,
    Snapshot, Transaction, TxnError, TxnLock, TxnResult, Versioned, VersionedPage,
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
#[doc = include_str!("../../docs/transactions.md")]
#[doc = include_str!("../../docs/change-feed.md")]
struct Manual;
