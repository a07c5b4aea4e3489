//! Wire messages of Quorate, and the domain types parsed from them. This crate is not a stable
//! API: applications use what `quorate-client` exports.
//!
//! The client protocol ([`wire::pdpb`], [`wire::tikvpb`], [`wire::kvrpcpb`]…) is wire-compatible
//! with TiKV. It uses TiKV's names and field numbers, and defines only the subset that Quorate
//! serves. The protocols between servers ([`wire::peer`], [`wire::placement`], [`wire::command`])
//! are Quorate's own.
//!
//! Wire messages are validated once, on receipt, into the types of [`region`] and [`ids`], so that
//! other code need not handle missing fields.

pub mod access;
pub mod alignment;
pub mod backoff;
pub mod change_id;
pub mod checksum;
pub mod clock_offset;
pub mod codec;
pub mod footprint;
pub mod forwarding;
pub mod generation;
pub mod history;
pub mod identity;
pub mod ids;
pub mod key;
pub mod keys;
pub mod keyspace;
pub mod limits;
pub mod memcomparable;
pub mod metadata;
pub mod old_encodings;
pub mod phrase;
pub mod quota;
pub mod range_set;
pub mod rate_limit;
pub mod reason;
mod recovery;
pub mod region;
pub mod route;
pub mod store_state;
pub mod text;
pub mod tikv_checksum;
pub mod timestamp;
pub mod tls;
pub mod version;
pub mod wire;

pub use ids::{LogIndex, NodeId, PeerId, RegionId, StoreId, Term};
pub use range_set::RangeSet;
pub use region::{Epoch, InvalidRegion, KeyRange, Peer, Region, Role};
pub use timestamp::Tso;

/// The SDK's user agent. Placement returns exact region boundaries to the SDK instead of inferring
/// a key encoding for the connection, because the SDK sends raw and transactional lookups on one
/// connection. The SDK itself rounds boundaries up to valid memcomparable keys.
pub const USER_AGENT: &str = "quorate-client";

/// Returns true if the value of a `user-agent` header belongs to Quorate's own SDK.
pub fn is_sdk_user_agent(value: &[u8]) -> bool {
    value.starts_with(USER_AGENT.as_bytes())
}
