//! The data model of the cluster, which all other layers use.
//!
//! * Regions: the region [`tree`], their [`load`], and the [`heat`] map of keys.
//! * Stores: their records and liveness ([`stores`]), [`labels`] and [`hosts`], heartbeats
//!   ([`report`]), the history of their [`performance`], and the lists of [`slow_stores`] and of
//!   [`nodes`].
//! * The state of the links between stores ([`store_links`]).
//! * The scheduling [`policy`] and its placement [`rule`]s.
//! * [`keyspaces`], GC [`safe_points`] and the log of [`events`].

pub mod events;
pub mod heat;
pub mod hosts;
pub mod keyspaces;
pub mod labels;
pub mod load;
pub mod nodes;
pub mod performance;
pub mod policy;
pub mod report;
pub mod rule;
pub mod safe_points;
pub mod slow_stores;
pub mod store_links;
pub mod stores;
pub mod tree;
mod tree_index;
