//! The client of the placement service.
//!
//! Any member answers who the leader is; everything else is the leader's. The client finds it by
//! `GetMembers` over all addresses it knows, follows the hint `quorate-leader` that a member sends
//! with its refusal, and tries again, with pauses, until the call's deadline ([`leader`]). Members
//! that join later are learnt within [`LEARN_EVERY`].
//! Timestamps of many callers share one stream ([`tso`]).

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use quorate_proto::{Peer, Region};

use crate::{Dialer, Error, Result, client::DEFAULT_DEADLINE, options::LONGEST};

mod calls;
mod config;
mod discovery;
mod judge;
mod keyspaces;
mod leader;
mod manage;
mod recovery;
mod regions;
mod resilience;
mod roles;
mod tso;

use leader::Core;
pub use recovery::RecoveryLink;

/// How often the leader is asked who the members are.
pub const LEARN_EVERY: Duration = Duration::from_secs(3);

/// How a [`PlacementClient`] behaves. A duration of more than a year counts as a year.
#[derive(Clone, Debug)]
pub struct PlacementOptions {
    /// How long one call may take in all, with its retries. Default: 10 s.
    pub deadline: Duration,
    /// How long a connection may take to open. Default: 1 s.
    pub connect_timeout: Duration,
    /// How long a connection may be silent before it is probed; a probe not answered for as long
    /// again closes it. Default: 2 s.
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
    /// Limits every duration to [`LONGEST`].
    fn clamped(self) -> Self {
        Self {
            deadline: self.deadline.min(LONGEST),
            connect_timeout: self.connect_timeout.min(LONGEST),
            keepalive: self.keepalive.min(LONGEST),
        }
    }
}

/// A region as placement knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionInfo {
    /// Its description.
    pub region: Region,
    /// Its last known leader.
    pub leader: Option<Peer>,
}

/// A moment, strictly increasing over the cluster's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp {
    /// Milliseconds since the Unix epoch.
    pub physical_ms: u64,
    /// Counts within one millisecond; below 2¹⁸.
    pub logical: u64,
}

impl Timestamp {
    /// As one number, in the same order: `physical_ms << 18 | logical`.
    pub const fn as_u64(self) -> u64 {
        (self.physical_ms << 18) | self.logical
    }

    /// Back from [`Self::as_u64`].
    pub const fn from_u64(number: u64) -> Self {
        Self { physical_ms: number >> 18, logical: number & ((1 << 18) - 1) }
    }
}

/// See the module. Cheap to clone; all clones share connections. It belongs to the tokio runtime
/// it was connected on.
#[derive(Clone)]
pub struct PlacementClient {
    core: Arc<Core>,
    tso: tso::TimestampQueue,
}

impl PlacementClient {
    /// Connects to the members at `endpoints` (HOST:PORT each); one that answers is enough. Keeps
    /// trying until the deadline, so that a cluster that is just starting is waited for.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for no address, or one that is none; [`Error::Unavailable`] where
    /// nobody answers; [`Error::WrongCluster`] where two answer for different clusters.
    pub async fn connect(endpoints: &[String], options: PlacementOptions) -> Result<Self> {
        Self::connect_to(0, endpoints, options).await
    }

    /// [`Self::connect`] for whoever knows the cluster already: members of another one that answer at
    /// an address that was one of ours are passed over. 0 is any cluster.
    ///
    /// # Errors
    /// As [`Self::connect`]; [`Error::WrongCluster`] where only others answer.
    pub async fn connect_to(
        cluster_id: u64,
        endpoints: &[String],
        options: PlacementOptions,
    ) -> Result<Self> {
        Self::connect_with(Dialer::default(), cluster_id, endpoints, options).await
    }

    /// [`Self::connect_to`] through a dialer, which a [`Client`](crate::Client) on top uses for the stores.
    ///
    /// # Errors
    /// As there; [`Error::Refused`], at once, where one side does not accept the other's certificate.
    pub async fn connect_with(
        dialer: Dialer,
        cluster_id: u64,
        endpoints: &[String],
        options: PlacementOptions,
    ) -> Result<Self> {
        let wants_tls = endpoints.iter().find(|address| address.trim().starts_with("https://"));
        if let (Some(address), None) = (wants_tls, dialer.certificates()) {
            return Err(Error::InvalidArgument(format!(
                "{address} asks for TLS; give an authority as well, or write HOST:PORT"
            )));
        }
        if endpoints.is_empty() {
            return Err(Error::InvalidArgument(
                "no placement address; give HOST:PORT of at least one placement member".to_owned(),
            ));
        }
        let options = options.clamped();
        let deadline = Instant::now() + options.deadline;
        let core = Arc::new(Core::new(endpoints, options, dialer)?.of_cluster(cluster_id));
        core.greet(deadline).await?;
        let tso = tso::TimestampQueue::start(Arc::downgrade(&core));
        core.runtime().spawn(learn(Arc::downgrade(&core)));
        Ok(Self { core, tso })
    }

    /// How it reaches the cluster's processes.
    pub fn dialer(&self) -> &Dialer {
        &self.core.dialer
    }

    /// The cluster's id; 0 until the cluster has one.
    pub fn cluster_id(&self) -> u64 {
        self.core.cluster_id()
    }

    /// HOST:PORT of every member known: those given, and those learnt from the members.
    pub fn endpoints(&self) -> Vec<String> {
        self.core.endpoints()
    }

    /// HOST:PORT of the members as one of them named them last, without those that have left since.
    /// For whoever wants to find placement again after a restart. Empty until one has answered.
    pub fn known_members(&self) -> Vec<String> {
        self.core.members()
    }

    /// HOST:PORT of the member that is believed to lead.
    pub fn leader_address(&self) -> Option<String> {
        self.core.leader().map(|leader| leader.to_string())
    }

    /// A timestamp greater than every one that was returned before this call began, anywhere.
    ///
    /// # Errors
    /// [`Error::Timeout`] where placement gave none within the deadline.
    pub async fn timestamp(&self) -> Result<Timestamp> {
        self.timestamps(1, self.core.options().deadline).await
    }

    /// The first of so many timestamps in a row, which nobody else gets.
    pub(crate) async fn timestamps(&self, count: u8, allowed: Duration) -> Result<Timestamp> {
        self.tso.next(count, allowed).await
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.core.options().deadline
    }
}

/// Learns of members that join, for as long as a client is there.
async fn learn(core: Weak<Core>) {
    loop {
        tokio::time::sleep(LEARN_EVERY).await;
        let Some(core) = core.upgrade() else { return };
        core.learn().await;
    }
}
