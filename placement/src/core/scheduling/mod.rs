//! Decides which operators to propose. Only the leader starts them.
//!
//! [`checker`]s repair one region at a time, and [`schedulers`] balance the whole cluster. Both
//! plan from a [`view::ClusterView`] and choose stores with [`filter`]. [`split`], [`merge`] and
//! [`replacement`] plan splits, the steps of a merge, and the replacement of a store. [`seats`]
//! chooses the nodes that run a placement member. [`disk`] and [`space`] account for disk space.

pub mod checker;
pub mod disk;
pub mod filter;
pub mod merge;
pub mod replacement;
pub mod schedulers;
pub mod seats;
pub mod space;
pub mod split;
pub mod view;
