//! The list of live gateways, which clients see as etcd's members.
//!
//! Each gateway rewrites a record of its cluster, placement's time and its URL. Clients replace
//! their endpoints with the list, so it omits records that are old or come from another cluster's
//! backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use quorate_client::AtomicWrite;
use quorate_proto::Tso;

use super::context::{Context, RAFT_TERM};
use super::error::{Error, Result};
use super::layout::{self, Layout, StoredKey};
use crate::pb;

/// The version that clients see. They choose features by it, such as `RangeStream`.
pub const ETCD_VERSION: &str = "3.7.0";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The age at which a record is no longer listed, and is deleted.
const EXPIRY_MS: u64 = 30_000;
/// Interval at which a gateway that does not serve checks whether it may register.
const IDLE_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which a request that needs no quorum in etcd is answered without the cluster.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RECORDS: usize = 2_048;

/// One gateway's view of all gateways.
pub struct Members {
    context: Arc<Context>,
    url: String,
    /// The URLs at the last read, by member id. They include this gateway's.
    live: Mutex<BTreeMap<u64, String>>,
    has_started: AtomicBool,
}

/// Returns the id of the gateway at an address. It is never 0, and a JSON number holds it exactly.
pub fn member_id(address: &str) -> u64 {
    (blake3::hash(address.as_bytes()).as_bytes().as_slice().get_u64() >> 11).max(1)
}

/// Returns true if there are live gateways, and none is of a release that lacks layout 2.
pub(super) async fn all_support_layout_2(context: &Context) -> Result<bool> {
    let (snapshot, range) = (context.snapshot().await?, layout::members());
    let records = BTreeMap::from_iter(snapshot.scan(range.start, range.end, MAX_RECORDS).await?);
    let (cluster_id, now_ms) = (context.identity.cluster_id, snapshot.timestamp().physical_ms);
    let ready = records.iter().filter_map(|(key, record)| match layout::parse(key) {
        Some(StoredKey::Member(id)) if live_url(record, cluster_id, now_ms).is_some() => {
            Some(records.get(&layout::readiness_key(id)) == Some(record))
        }
        _ => None,
    });
    Ok(ready.reduce(|all, one| all && one).unwrap_or(false))
}

impl Members {
    /// Creates the view of the gateway that clients reach at `url`.
    pub fn new(context: Arc<Context>, url: String) -> Self {
        let live = Mutex::new([(context.identity.member_id, url.clone())].into());
        Self { context, url, live, has_started: AtomicBool::new(false) }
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

    /// Removes the gateway from the list.
    pub async fn leave(&self) -> Result<()> {
        self.context.revisions()?;
        let _ = self.context.bookkeeper().write_atomic(AtomicWrite::delete(self.own_key())).await?;
        Ok(())
    }

    /// Serves `MemberList`. Unless it is linearizable, it falls back to the last known list.
    pub async fn list(&self, request: pb::MemberListRequest) -> Result<pb::MemberListResponse> {
        if request.linearizable {
            self.read().await?;
        } else {
            self.read_promptly().await.ok();
        }
        let member = |(id, url): (&u64, &String)| pb::Member {
            id: *id,
            name: url.rsplit('/').next().unwrap_or_default().to_owned(),
            // Gateways have no peers, but tools expect every member to have such a URL.
            peer_ur_ls: vec![url.clone()],
            client_ur_ls: vec![url.clone()],
            is_learner: false,
        };
        let members = self.live.lock().iter().map(member).collect();
        Ok(pb::MemberListResponse { header: self.context.header(0), members })
    }

    /// Serves `Status`, apart from the sizes. Health checks look for a leader, so the member with
    /// the lowest id is reported as one.
    pub async fn status(&self) -> pb::StatusResponse {
        let (revision, leader, errors) = match self.read_promptly().await {
            Ok(revision) => (revision, self.live.lock().keys().next().copied(), Vec::new()),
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

    fn own_key(&self) -> Bytes {
        layout::member_key(self.context.identity.member_id)
    }

    async fn renew(&self) -> Result<()> {
        let now_ms = Tso(self.context.io().timestamp().await?.as_u64()).physical_ms();
        let record = encode(self.context.identity.cluster_id, now_ms, &self.url);
        let mut writes = vec![(self.own_key(), Some(Bytes::from(record)))];
        if self.context.layout() == Layout::One {
            let key = layout::readiness_key(self.context.identity.member_id);
            writes.push((key, writes[0].1.clone()));
        }
        self.context.bookkeeper().write_blind(&writes).await?;
        for deletion in self.read().await?.1 {
            let _ = self.context.bookkeeper().write_atomic(deletion).await?;
        }
        Ok(())
    }

    async fn read_promptly(&self) -> Result<i64> {
        let io = self.context.io();
        Ok(io.timeout_at(io.now() + READ_TIMEOUT, self.read()).await.ok_or(Error::NoLeader)??.0)
    }

    /// Updates the list. Returns its revision, and the deletions of the expired records.
    async fn read(&self) -> Result<(i64, Vec<AtomicWrite>)> {
        let Context { client, identity, .. } = &*self.context;
        let (revisions, range) = (self.context.revisions()?, layout::members());
        let now = client.io().timestamp().await?;
        let (mut live, mut expired) = (BTreeMap::new(), Vec::new());
        for (key, record) in client.snapshot(now).scan(range.start, range.end, MAX_RECORDS).await? {
            match (layout::parse(&key), live_url(&record, identity.cluster_id, now.physical_ms)) {
                (Some(StoredKey::Member(id)), Some(url)) => _ = live.insert(id, url),
                (Some(_), None) => expired.push(AtomicWrite::delete(key).if_value(record)),
                _ => {}
            }
        }
        live.insert(identity.member_id, self.url.clone());
        *self.live.lock() = live;
        Ok((self.context.revision_at(revisions, now), expired))
    }
}

fn encode(cluster_id: u64, now_ms: u64, url: &str) -> Vec<u8> {
    [&cluster_id.to_be_bytes(), &now_ms.to_be_bytes(), url.as_bytes()].concat()
}

fn live_url(mut record: &[u8], cluster_id: u64, now_ms: u64) -> Option<String> {
    let (cluster, written_ms) = (record.try_get_u64().ok()?, record.try_get_u64().ok()?);
    (cluster == cluster_id && now_ms.abs_diff(written_ms) < EXPIRY_MS)
        .then(|| String::from_utf8_lossy(record).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_records_of_this_cluster_are_live() {
        let record = encode(7, 100, "http://a:1");
        assert_eq!(live_url(&record, 7, 99 + EXPIRY_MS).as_deref(), Some("http://a:1"));
        assert_eq!(live_url(&record, 7, 100 + EXPIRY_MS), None);
        assert_eq!(live_url(&record, 8, 100), None);
        assert_eq!(live_url(&record[..15], 7, 100), None);
    }
}
