//! Wire messages of Quorate, and the domain types parsed from them.
//!
//! What clients speak ([`wire::pdpb`], [`wire::tikvpb`], [`wire::kvrpcpb`]…) is
//! wire-compatible with TiKV: names and numbers are theirs, and only what we
//! serve is defined. What our own processes say to each other
//! ([`wire::peer`], [`wire::placement`], [`wire::command`]) is ours.
//!
//! Wire messages are parsed once, at the edge, into the types of [`region`] and
//! [`ids`]; inside, nothing is an `Option` that "cannot be None".

pub mod access;
pub mod checksum;
pub mod codec;
pub mod ids;
pub mod key;
pub mod keyspace;
pub mod limits;
pub mod memcomparable;
mod recovery;
pub mod region;
pub mod timestamp;
pub mod tls;
pub mod wire;

pub use ids::{LogIndex, NodeId, PeerId, RegionId, StoreId, Term};
pub use region::{Epoch, InvalidRegion, KeyRange, Peer, Region, Role};
pub use timestamp::Tso;

/// How the SDK names itself. Placement gives it exact borders of regions: it has raw and transactional
/// callers on one connection, and rounds borders itself.
pub const USER_AGENT: &str = "quorate-client";
