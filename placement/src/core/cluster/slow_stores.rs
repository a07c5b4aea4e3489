//! The stores that must not lead regions because they have slow disks or keep failing.
//!
//! The list is replicated, so that a new placement leader does not move leaders back to them.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use quorate_proto::StoreId;

/// All slow stores.
pub type SlowStores = BTreeMap<StoreId, SlowStore>;

/// A store that has lost its leaders until it recovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowStore {
    /// Why it may not lead.
    pub cause: SlowCause,
    /// How many times in a row it was marked again soon after a recovery.
    pub relapses: u32,
}

/// Why a store may not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowCause {
    /// Its disk is much slower than its peers'.
    Disk {
        /// Its fsync latency when it was found to be slow.
        fsync_latency: Duration,
        /// The fsync latency that a majority of the stores stayed within at that time.
        peers_fsync: Duration,
    },
    /// It has this fault much more often than its peers.
    Failing(Fault),
}

/// A way in which a store can fail, from the most specific to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Its process restarted without a graceful shutdown.
    Crash,
    /// Its process restarted after a graceful shutdown.
    Restart,
    /// Its process did not run for a while.
    Freeze,
    /// Heartbeats between it and other stores were lost or delayed.
    Network,
    /// Placement, or most of its neighbours, lost contact with it.
    Outage,
    /// Another store took over one of its regions without an operator.
    LostLeadership,
    /// A leader transfer to it timed out.
    FailedTransfer,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 7] = [
        Self::Crash,
        Self::Restart,
        Self::Freeze,
        Self::Network,
        Self::Outage,
        Self::LostLeadership,
        Self::FailedTransfer,
    ];
}

impl SlowStore {
    /// Returns whether the cause is a repeated fault, as opposed to a slow disk.
    pub fn is_failing(&self) -> bool {
        matches!(self.cause, SlowCause::Failing(_))
    }
}

/// Formats a description that follows the store's name.
impl fmt::Display for SlowStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            SlowCause::Disk { fsync_latency, peers_fsync } => {
                let [own, peers] = [fsync_latency, peers_fsync].map(|it| it.as_secs_f64() * 1e3);
                write!(f, "has a slow disk (fsync took {own:.0} ms, {peers:.1} ms on other stores)")
            }
            SlowCause::Failing(fault) => {
                let what = match fault {
                    Fault::Crash => "crashes",
                    Fault::Restart => "restarts",
                    Fault::Freeze => "freezes",
                    Fault::Network => "lost or delayed messages",
                    Fault::Outage => "outages",
                    Fault::LostLeadership => "lost leaderships",
                    Fault::FailedTransfer => "failed leader transfers",
                };
                write!(f, "keeps failing ({what})")
            }
        }
    }
}
