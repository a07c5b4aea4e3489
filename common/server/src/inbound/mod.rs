//! Limits on the memory that request messages take, for every RPC (`docs/design/overload.md`).
//!
//! The bytes of a request pass through an inspector before tonic sees them. It measures each message
//! as it arrives, and ends the call if the message is too large on the wire, decompressed or
//! decoded, or if its caller has too many large messages in memory. tonic decodes only complete
//! messages, so a refused one is never decoded.
//!
//! A call is refused, not delayed: the unread data of delayed calls would fill the connection's flow
//! control window, and block the calls that they wait for.

mod body;
mod inspector;
mod shares;

pub(crate) use body::InspectedBody;
pub use body::RequestStream;
pub(crate) use inspector::Inspector;
pub(crate) use shares::MemoryShares;
