//! The SDK of Quorate: routing, batching, retries.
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
//! Several keys at once, read at one moment and written at another, are a transaction:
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
//! From the outside in:
//! - [`Client`]: the operations on one key (`single`), on many (`batch`), on ranges (`scan`);
//! - [`RawKv`]: those as a trait, which [`Fake`] has too, for the tests of applications;
//! - [`Transaction`]: any keys, read at one moment and written at one (`txn`);
//! - [`Operation`]: a write under a name; [`Watcher`]: changes as they come ([`feed`]);
//! - [`bulk`]: all that is stored, out of a cluster and into one, for backups;
//! - [`once`]: the ids by which a write that is sent again is applied once;
//! - `execute`, `correct`: one operation on one region until it is answered; what may be tried
//!   again;
//! - `router`: which region holds a key, and whom to ask; a plain value;
//! - `stores`, `lane`: the connections, one batched stream each; `lane::core` is a plain value;
//!   `standstill`: stores that stand still behind an open connection;
//! - [`placement`]: the client of the placement service, which finds its leader by itself.
//!
//! It speaks TiKV's wire protocol and knows nothing of Raft.

mod backoff;
mod batch;
pub mod bulk;
mod checksum;
mod client;
mod command;
mod correct;
mod error;
mod execute;
mod fake;
pub mod feed;
mod ingest;
mod lane;
mod nearby;
pub mod once;
mod operation;
mod options;
mod parts;
pub mod placement;
mod range;
mod raw_kv;
mod refusal;
pub mod router;
mod routers;
mod scan;
mod single;
mod standstill;
mod stores;
mod stream;
mod txn;

pub use client::{Client, KvPair, RegionRoute};
pub use error::{Error, Result};
pub use fake::{Fake, FakeWatch};
pub use feed::{Revision, WatchEvent, Watcher};
pub use operation::{Operation, OperationStatus};
pub use options::{ClientOptions, ReadFrom, ReadOptions};
pub use placement::{PlacementClient, PlacementOptions, RegionInfo, Timestamp};
pub use quorate_proto::tls::{CertificateError, Dialer, TlsFiles};
pub use quorate_proto::{KeyRange, checksum::Checksum};
pub use range::{IntoKeyRange, only, prefix};
pub use raw_kv::{RawKv, WatchStream};
pub use single::{Swap, Ttl};
pub use stream::Scan;
pub use txn::{KeyVersion, ResolvedTransaction, Transaction, TxnError, TxnLock, TxnResult};

/// The code of the manual is tested with that of the comments.
#[cfg(doctest)]
#[doc = include_str!("../../docs/client.md")]
struct Manual;
