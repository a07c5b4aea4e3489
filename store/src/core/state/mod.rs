//! The state that requests, the applier and background work share.
//!
//! * [`directory`]: the regions on this store. Network threads validate requests against it; only
//!   the applier changes initialized regions.
//! * [`disputes`]: the keys whose replicas are known to differ.
//! * [`floor`]: the wait for the lowest cluster version at which a store serves.
//! * [`journal`]: the deduplication table and the recorded changes of watched raw keys.
//! * `feed_cache`, `history_gaps`: the unread commits of change feeds, and the changes that they
//!   cannot report.
//! * `commit_log`: the keys of recent commits, by timestamp.
//! * `shares`: divides the limits of watches and change feeds among callers.
//! * [`size`]: each replica's size.
//! * `key_sampler`: the keys of recent requests, for splits by load.
//! * [`cluster_cache`], [`placement_time`]: store addresses, the cluster version and placement's
//!   clock.

pub mod cluster_cache;
pub mod commit_log;
pub mod directory;
pub mod disputes;
pub(crate) mod feed_cache;
pub mod floor;
pub(crate) mod history_gaps;
pub mod journal;
pub(crate) mod key_sampler;
pub mod placement_time;
pub mod quotas;
pub mod size;
