//! The client of the placement service (TiKV's PD).
//!
//! Any member can report the leader's address, and the leader serves all other calls. The client
//! discovers the leader by sending `GetMembers` to all known addresses, follows the
//! `quorate-leader` hint in a follower's error, and retries with backoff until the call's deadline
//! (see `leader.rs`). It discovers new members within [`MEMBER_REFRESH_INTERVAL`]. Timestamp
//! requests are batched on one stream (see `tso.rs`). If the leader is unreachable, another member
//! relays the calls (see `leader_link.rs`).

use std::{
    fmt,
    num::ParseIntError,
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quorate_proto::{Peer, Region, tls::Dialer};

use crate::base::{
    error::{Error, Result},
    options::{DEFAULT_DEADLINE, MAX_TIMEOUT},
};

mod admin;
mod backups;
mod calls;
mod change;
mod classify;
mod clock;
mod config;
mod discovery;
mod floor;
mod gc_holds;
mod history;
mod keyspaces;
mod leader;
mod leader_link;
mod nodes;
mod passwords;
mod process_call;
mod quotas;
mod recovery;
mod regions;
mod relays;
mod reservations;
mod resilience;
mod roles;
mod tso;

use leader::LeaderClient;
pub use recovery::RecoveryLink;

#[doc(hidden)]
pub use crate::connection::link::Link;

/// Minimum interval between refreshes of the member list.
pub const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(3);

/// The configuration of a [`PlacementClient`]. A duration of more than a year counts as a year.
#[derive(Clone, Debug)]
pub struct PlacementOptions {
    /// Total time allowed for one call, including retries. Default: 10 s.
    pub deadline: Duration,
    /// Timeout for opening a connection. Default: 1 s.
    pub connect_timeout: Duration,
    /// A connection on which a call waits is closed if the server is silent for twice this time.
    /// An idle connection is probed at most once a minute. Default: 2 s.
    pub keepalive: Duration,
}

impl Default for PlacementOptions {
    fn default() -> Self {
        Self {
            deadline: DEFAULT_DEADLINE,
            connect_timeout: Duration::from_secs(1),
            keepalive: Duration::from_secs(2),
        }
    }
}

impl PlacementOptions {
    /// Limits every duration to [`MAX_TIMEOUT`].
    fn clamped(self) -> Self {
        Self {
            deadline: self.deadline.min(MAX_TIMEOUT),
            connect_timeout: self.connect_timeout.min(MAX_TIMEOUT),
            keepalive: self.keepalive.min(MAX_TIMEOUT),
        }
    }
}

/// A region and its leader, as last reported to placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionInfo {
    /// The region's descriptor.
    pub region: Region,
    /// The region's last known leader.
    pub leader: Option<Peer>,
}

/// A timestamp from the timestamp oracle (TSO). Timestamps strictly increase over a cluster's
/// lifetime.
///
/// It prints and parses as its [integer form](Self::as_u64), which the CLI takes, as in `--at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp {
    /// Milliseconds since the Unix epoch.
    pub physical_ms: u64,
    /// A counter within one millisecond, below 2¹⁸.
    pub logical: u64,
}

impl Timestamp {
    /// Returns the order-preserving integer form, `physical_ms << 18 | logical`.
    pub const fn as_u64(self) -> u64 {
        (self.physical_ms << 18) | self.logical
    }

    /// Parses the integer form that [`Self::as_u64`] returns.
    pub const fn from_u64(number: u64) -> Self {
        Self { physical_ms: number >> 18, logical: number & ((1 << 18) - 1) }
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.as_u64(), f)
    }
}

impl FromStr for Timestamp {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self::from_u64)
    }
}

/// A client of the placement service. Cheap to clone; all clones share connections. It must not
/// outlive the tokio runtime on which it was connected.
#[derive(Clone)]
pub struct PlacementClient {
    core: Arc<LeaderClient>,
    tso: tso::TimestampQueue,
    store_list: Arc<Mutex<relays::StoreList>>,
    /// See [`Self::until`].
    end: Option<Instant>,
    _link_task: Arc<leader_link::LinkTask>,
}

impl fmt::Debug for PlacementClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlacementClient")
            .field("cluster_id", &self.cluster_id())
            .finish_non_exhaustive()
    }
}

impl PlacementClient {
    /// Connects to the members at `endpoints` (HOST:PORT each). One reachable member is enough.
    /// Retries until the deadline, so it can be called while the cluster is starting.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the list is empty or an address is invalid,
    /// [`Error::Unavailable`] if no member responds, and [`Error::WrongCluster`] if the members
    /// belong to different clusters.
    pub async fn connect(endpoints: &[String], options: PlacementOptions) -> Result<Self> {
        Self::connect_to(0, endpoints, options).await
    }

    /// Like [`Self::connect`], for a known cluster id. Members of other clusters that now use one
    /// of the addresses are ignored. An id of 0 accepts any cluster.
    ///
    /// # Errors
    /// As [`Self::connect`], and [`Error::WrongCluster`] if only members of other clusters respond.
    pub async fn connect_to(
        cluster_id: u64,
        endpoints: &[String],
        options: PlacementOptions,
    ) -> Result<Self> {
        Self::connect_with(Dialer::default(), cluster_id, endpoints, options).await
    }

    /// Like [`Self::connect_to`], with a dialer. A [`Client`](crate::Client) built on this client
    /// uses the same dialer for stores.
    ///
    /// # Errors
    /// As [`Self::connect_to`], and [`Error::Refused`] immediately if either side rejects the
    /// other's certificate.
    pub async fn connect_with(
        dialer: Dialer,
        cluster_id: u64,
        endpoints: &[String],
        options: PlacementOptions,
    ) -> Result<Self> {
        let wants_tls = endpoints.iter().find(|address| address.trim().starts_with("https://"));
        if let (Some(address), None) = (wants_tls, dialer.certificates()) {
            return Err(Error::InvalidArgument(format!(
                "{address} requires TLS; provide a CA certificate, or use HOST:PORT without a scheme"
            )));
        }
        if endpoints.is_empty() {
            return Err(Error::InvalidArgument(
                "no placement address; give HOST:PORT of at least one placement member".to_owned(),
            ));
        }
        let options = options.clamped();
        let deadline = Instant::now() + options.deadline;
        let core =
            Arc::new(LeaderClient::new(endpoints, options, dialer)?.with_cluster_id(cluster_id));
        core.discover_initially(deadline).await?;
        let tso = tso::TimestampQueue::start(Arc::downgrade(&core));
        let link_task = Arc::new(leader_link::LinkTask::start(&core));
        Ok(Self { core, tso, store_list: Arc::default(), end: None, _link_task: link_task })
    }

    /// Returns the dialer that connects to the cluster's processes.
    pub fn dialer(&self) -> &Dialer {
        &self.core.dialer
    }

    /// Returns the cluster id, which is 0 until the cluster is bootstrapped.
    pub fn cluster_id(&self) -> u64 {
        self.core.cluster_id()
    }

    /// Returns HOST:PORT of all known members, both configured and discovered.
    pub fn endpoints(&self) -> Vec<String> {
        self.core.endpoints()
    }

    /// Returns HOST:PORT of the most recently reported members, without former ones. Persist them
    /// to find placement after a restart. The list is empty until a member has responded.
    pub fn known_members(&self) -> Vec<String> {
        self.core.members()
    }

    /// Returns HOST:PORT of the last known leader.
    pub fn leader_address(&self) -> Option<String> {
        self.core.leader().map(|leader| leader.to_string())
    }

    /// Returns a timestamp greater than any that any client received before this call began.
    ///
    /// # Errors
    /// [`Error::Timeout`] if placement does not allocate one within the deadline.
    pub async fn timestamp(&self) -> Result<Timestamp> {
        self.timestamp_block(1).await
    }

    /// Like [`Self::timestamp`], but returns the first of `count`. This is not a stable API.
    #[doc(hidden)]
    pub async fn timestamp_block(&self, count: u32) -> Result<Timestamp> {
        self.timestamps(count, false, self.core.options().deadline).await
    }

    /// Like [`Self::timestamp_block`], for aligned commits. This is not a stable API.
    #[doc(hidden)]
    pub async fn aligned_timestamp_block(&self, count: u32) -> Result<Timestamp> {
        self.timestamps(count, true, self.core.options().deadline).await
    }

    /// See [`ClientIo::last_block`](crate::ClientIo::last_block).
    pub(crate) fn last_block(&self) -> u64 {
        self.tso.last_block()
    }

    /// Allocates `count` consecutive timestamps and returns the first.
    pub(crate) async fn timestamps(
        &self,
        count: u32,
        is_block: bool,
        timeout: Duration,
    ) -> Result<Timestamp> {
        let left = self.end.map_or(timeout, |end| end.saturating_duration_since(Instant::now()));
        self.tso.next(count, is_block, timeout.min(left)).await
    }

    /// Returns a clone whose calls all time out at `end` at the latest. This is not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn until(&self, end: Option<Instant>) -> Self {
        Self { end, ..self.clone() }
    }

    /// Returns the deadline of a call that starts now. This is not a stable API.
    #[doc(hidden)]
    pub fn deadline(&self) -> Instant {
        let deadline = Instant::now() + self.core.options().deadline;
        self.end.map_or(deadline, |end| end.min(deadline))
    }
}
