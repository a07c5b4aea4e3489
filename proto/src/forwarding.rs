//! The gRPC metadata with which Quorate's own callers reach one server through another
//! (`docs/design/routing.md#relays`).

/// Request metadata: the address of the store or placement member that is to serve the call.
pub const FORWARD_TO: &str = "quorate-forward-to";
/// Marks a request that has passed through a relay, and a response from the server that
/// [`FORWARD_TO`] names. A response without it is the relay's own.
pub const FORWARDED: &str = "quorate-forwarded";
/// Request metadata that the server copies to its response, so that a health check tests large
/// packets in both directions.
pub const PADDING: &str = "quorate-padding";
