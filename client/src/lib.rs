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
//! - [`Client`]: the operations on one key, on many (`batch`), on ranges (`scan`);
//! - [`Transaction`]: any keys, read at one moment and written at one (`txn`);
//! - `execute`, `correct`: one operation on one region until it is answered; what may be tried
//!   again;
//! - `router`: which region holds a key, and whom to ask; a plain value;
//! - `stores`, `lane`: the connections, one batched stream each; `lane::core` is a plain value;
//!   `watch`: stores that stand still behind an open connection;
//! - [`placement`]: the client of the placement service, which finds its leader by itself.
//!
//! It speaks TiKV's wire protocol and knows nothing of Raft. Absent on purpose: a second attempt of a
//! raw write whose first one may have been applied (see [`Client`]), and TLS.

mod backoff;
mod batch;
mod client;
mod command;
mod correct;
mod error;
mod execute;
mod lane;
mod nearby;
mod options;
mod parts;
pub mod placement;
mod refusal;
pub mod router;
mod routers;
mod scan;
mod stores;
mod txn;
mod watch;

pub use client::{Client, KvPair, RegionRoute};
pub use error::{Error, Result};
pub use options::{ClientOptions, ReadFrom, ReadOptions};
pub use placement::{PlacementClient, PlacementOptions, RegionInfo, Timestamp};
pub use txn::{KeyVersion, Transaction, TxnError, TxnLock, TxnResult};
