//! What a request holds between its arrival and its response.
//!
//! * [`budget`]: its share of the store's limits on requests and response memory.
//! * [`write_gate`]: its place in the queue in front of Raft.
//! * [`origin`]: its client and its deadline.
//! * [`token`]: returns its result to its stream or call.
//! * [`timeline`]: its time by stage.
//! * [`outbox`]: passes a large response to the HTTP body.
//! * [`response_accounting`]: classifies its response for metrics, and accounts for its memory.

pub(crate) mod budget;
pub(crate) mod origin;
pub(crate) mod outbox;
pub(crate) mod response_accounting;
pub(crate) mod timeline;
pub(crate) mod token;
pub(crate) mod write_gate;
