//! Background work. [`driver`] runs the core's agent, and [`raft_callbacks`] feeds it the events of
//! the Raft workers. The other tasks monitor the disk, the machine and damaged data.

pub(crate) mod conditions;
pub(crate) mod damage;
pub(crate) mod disk_probe;
mod disk_usage;
pub(crate) mod driver;
pub(crate) mod raft_callbacks;
