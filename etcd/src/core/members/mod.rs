//! The list of gateways, which clients see as etcd's members.
//!
//! Each gateway keeps rewriting a record of itself. Clients replace their endpoints with the list,
//! and some do so only once. So a stopped gateway stays listed, as a member of etcd does.

mod roster;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use quorate_client::{AtomicWrite, Timestamp};
use quorate_proto::wire::metapb::StoreState;
use quorate_proto::{StoreId, Tso};

pub use self::roster::Member;
use self::roster::{ABSENT_MS, Roster, encode};
use super::context::{Context, RAFT_TERM};
use super::error::{Error, Result};
use super::layout;
use crate::pb;

/// The version that clients see. They choose features by it, such as `RangeStream`.
pub const ETCD_VERSION: &str = "3.7.0";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a gateway that does not serve checks whether it may register.
const IDLE_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which a request that needs no quorum in etcd is answered without the cluster.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Far more than the records of a day, even if gateways keep starting at new addresses.
const MAX_RECORDS: usize = 65_536;

/// Returns the store of a gateway's node, if it is part of one that has joined its cluster.
pub type NodeStore = Box<dyn Fn() -> Option<StoreId> + Send + Sync>;

/// One gateway's view of all gateways.
pub struct Members {
    context: Arc<Context>,
    url: String,
    store: NodeStore,
    /// The other gateways at the last read, by member id.
    known: Mutex<BTreeMap<u64, Member>>,
    has_started: AtomicBool,
}

/// Returns the id of the gateway at an address. It is never 0, and a JSON number holds it exactly.
pub fn member_id(address: &str) -> u64 {
    (blake3::hash(address.as_bytes()).as_bytes().as_slice().get_u64() >> 11).max(1)
}

/// Returns the listed gateways of a cluster, by member id. None of them need run.
pub async fn all(context: &Context) -> Result<BTreeMap<u64, Member>> {
    Ok(read(context).await?.2.members)
}

/// Removes a gateway from the list. If it runs, it returns with its next renewal.
pub async fn remove(context: &Context, id: u64) -> Result<()> {
    let keys = [layout::member_key(id), layout::member_store_key(id)];
    // The data may still have layout 1, in which an unaligned commit counts as a foreign write.
    context.client.write_blind(&keys.map(|key| (key, None))).await?;
    Ok(())
}

/// Returns the time of the read, the records, and their meaning.
async fn read(context: &Context) -> Result<(Timestamp, BTreeMap<Bytes, Bytes>, Roster)> {
    let (snapshot, range) = (context.snapshot().await?, layout::members());
    let records = BTreeMap::from_iter(snapshot.scan(range.start, range.end, MAX_RECORDS).await?);
    let now = snapshot.timestamp();
    let roster = Roster::new(&records, context.identity.cluster_id, now.physical_ms);
    Ok((now, records, roster))
}

impl Members {
    /// Creates the view of the gateway that clients reach at `url`.
    pub fn new(context: Arc<Context>, url: String, store: NodeStore) -> Self {
        Self { context, url, store, known: Mutex::default(), has_started: AtomicBool::new(false) }
    }

    /// Keeps the gateway in the list while it serves. Never returns.
    pub async fn run(&self) {
        loop {
            while self.context.revisions().is_err() {
                self.context.io().sleep(IDLE_INTERVAL).await;
            }
            // The gateway must also start while the region of these records is unavailable.
            let io = self.context.io();
            let renewed = io.timeout_at(io.now() + READ_TIMEOUT, self.renew()).await;
            if let Err(error) = renewed.unwrap_or(Err(Error::NoLeader)) {
                tracing::debug!(?error, "cannot renew the gateway's member record");
            }
            self.has_started.store(true, Relaxed);
            self.context.io().sleep(RENEWAL_INTERVAL).await;
        }
    }

    /// Returns true once the first attempt to register has ended.
    pub fn has_started(&self) -> bool {
        self.has_started.load(Relaxed)
    }

    /// Marks the gateway as absent.
    pub async fn leave(&self) -> Result<()> {
        self.context.revisions()?;
        self.write_records(ABSENT_MS).await
    }

    /// Serves `MemberList`. Unless it is linearizable, it falls back to the last known list.
    pub async fn list(&self, request: pb::MemberListRequest) -> Result<pb::MemberListResponse> {
        if request.linearizable {
            self.update().await?;
        } else {
            self.read_promptly().await.ok();
        }
        let member = |(id, Member { url, .. })| pb::Member {
            id,
            name: url.rsplit('/').next().unwrap_or_default().to_owned(),
            // Gateways have no peers, but tools expect every member to have such a URL.
            peer_ur_ls: vec![url.clone()],
            client_ur_ls: vec![url.clone()],
            is_learner: false,
        };
        let members = self.members().into_iter().map(member).collect();
        Ok(pb::MemberListResponse { header: self.context.header(0), members })
    }

    /// Serves `Status`, apart from the sizes. Health checks look for a leader, so the running
    /// member with the lowest id is reported as one.
    pub async fn status(&self) -> pb::StatusResponse {
        let leader = || self.members().into_iter().find(|(_, it)| it.is_running).map(|(id, _)| id);
        let (revision, leader, errors) = match self.read_promptly().await {
            Ok(revision) => (revision, leader(), Vec::new()),
            Err(error) => (0, None, vec![error.to_string()]),
        };
        pb::StatusResponse {
            header: self.context.header(revision),
            version: ETCD_VERSION.to_owned(),
            storage_version: ETCD_VERSION.to_owned(),
            leader: leader.unwrap_or(0),
            raft_term: RAFT_TERM,
            raft_index: revision.unsigned_abs(),
            raft_applied_index: revision.unsigned_abs(),
            errors,
            downgrade_info: Some(pb::DowngradeInfo::default()),
            ..pb::StatusResponse::default()
        }
    }

    /// Returns the last known list, which always has this gateway.
    fn members(&self) -> BTreeMap<u64, Member> {
        let own = Member { url: self.url.clone(), is_running: true, store: (self.store)() };
        let mut members = self.known.lock().clone();
        members.insert(self.context.identity.member_id, own);
        members
    }

    /// Writes the gateway's records as if they had this age.
    async fn write_records(&self, age_ms: u64) -> Result<()> {
        let (id, now) = (self.context.identity.member_id, self.context.io().timestamp().await?);
        let written_ms = Tso(now.as_u64()).physical_ms().saturating_sub(age_ms);
        let record =
            |payload: &[u8]| Some(encode(self.context.identity.cluster_id, written_ms, payload));
        let store = Vec::from_iter((self.store)().into_iter().flat_map(|it| it.0.to_be_bytes()));
        let writes = [
            (layout::member_key(id), record(self.url.as_bytes())),
            (layout::member_store_key(id), record(&store)),
        ];
        self.context.bookkeeper().write_blind(&writes).await?;
        Ok(())
    }

    /// Renews the gateway's records, and deletes those that are outdated or of removed nodes.
    async fn renew(&self) -> Result<()> {
        self.write_records(0).await?;
        let (_, mut records, Roster { members, mut outdated }) = read(&self.context).await?;
        self.known.lock().clone_from(&members);
        let absent = members.iter().filter(|(_, member)| !member.is_running);
        let absent = Vec::from_iter(absent.filter_map(|(id, member)| Some((*id, member.store?))));
        if !absent.is_empty() {
            let mut removed = self.context.client.placement().get_all_stores().await?;
            removed.retain(|store| store.state == StoreState::Tombstone as i32);
            for (id, _) in absent.iter().filter(|it| removed.iter().any(|store| store.id == it.1.0))
            {
                outdated.extend(records.remove_entry(&layout::member_key(*id)));
            }
        }
        for (key, record) in outdated {
            let deletion = AtomicWrite::delete(key).if_value(record);
            let _ = self.context.bookkeeper().write_atomic(deletion).await?;
        }
        Ok(())
    }

    async fn read_promptly(&self) -> Result<i64> {
        let io = self.context.io();
        io.timeout_at(io.now() + READ_TIMEOUT, self.update()).await.ok_or(Error::NoLeader)?
    }

    /// Updates the list, and returns its revision.
    async fn update(&self) -> Result<i64> {
        let revisions = self.context.revisions()?;
        let (now, _, roster) = read(&self.context).await?;
        *self.known.lock() = roster.members;
        Ok(self.context.revision_at(revisions, now))
    }
}
