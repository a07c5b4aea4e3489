//! Leases (`docs/design/etcd.md#leases`).
//!
//! A lease has a *grant record*, which a put reads to attach a key, a *renewal record*, which each
//! keep-alive writes, and an index entry for each key. The two records are separate so that
//! keep-alives do not conflict with puts. No gateway owns a lease: each times all of them.

mod expiry;
mod index;
mod outages;
mod pulse;
mod renewal;
mod revoke;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use std::time::Duration;

use futures::{channel::oneshot, future::try_join_all};
use parking_lot::Mutex;
use quorate_client::{OnBehalf, PageOptions, Snapshot};

use self::renewal::{MAX_TTL, Renewal};
pub(crate) use self::renewal::{live_ttl, new_records};
use self::revoke::Revocation;
use self::timers::Timers;
use super::context::Context;
use super::error::{Code, Error, Result};
use super::layout::{self, StoredKey};
use crate::pb;

/// The most keep-alives of a stream that should share one commit.
pub const MAX_RENEWALS: usize = 512;
/// The shortest TTL in seconds, as in etcd with its default election timeout.
const MIN_TTL: i64 = 2;

/// After this time, a keep-alive fails, so that its client tries another gateway.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the keep-alives of a stream wait for the deletion of an ended lease's keys.
const DELETION_TIMEOUT: Duration = Duration::from_secs(1);

/// The Lease service, and the expiry of leases.
pub struct Leases {
    context: Arc<Context>,
    timers: Mutex<Timers>,
    /// The feed has started anew, so `timers` may lack leases.
    needs_load: AtomicBool,
    expired: AtomicU64,
}

impl Leases {
    /// Creates the service. Leases expire only while [`Self::run`] runs.
    pub fn new(context: Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            context,
            timers: Mutex::default(),
            needs_load: AtomicBool::new(false),
            expired: AtomicU64::new(0),
        })
    }

    /// Returns the number of leases that this gateway knows.
    pub fn count(&self) -> usize {
        self.timers.lock().len()
    }

    /// Returns the number of leases that this gateway has expired.
    pub fn expired_total(&self) -> u64 {
        self.expired.load(Relaxed)
    }

    /// Creates a lease, with a random id if the request has none.
    pub async fn grant(
        &self,
        request: pb::LeaseGrantRequest,
        client: &OnBehalf,
    ) -> Result<pb::LeaseGrantResponse> {
        let (context, ttl) = (&self.context, request.ttl.max(MIN_TTL));
        let revisions = context.revisions()?;
        if ttl > MAX_TTL {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.count() >= context.limits.leases {
            let limit = context.limits.leases;
            let text = format!("too many leases: the gateway's memory budget allows {limit}");
            return Err(Error::Other(Code::ResourceExhausted, text));
        }
        let id = match request.id {
            // Like etcd's, these ids are positive and have 16 hexadecimal digits.
            0 => (context.io().random() >> 2 | 1 << 62).cast_signed(),
            id => id,
        };
        let writer = context.bookkeeper().on_behalf_of(client.clone());
        let client = writer.clone();
        let granted = context.transact_with(writer, move |txn| {
            let snapshot = client.snapshot(txn.start());
            async move {
                if request.id != 0 && Renewal::read(&snapshot, id).await?.is_some() {
                    return Err(Error::LeaseExists);
                }
                let [(grant_key, grant), _] = new_records(id, ttl);
                txn.put(grant_key, grant)?;
                Ok(snapshot.timestamp())
            }
        });
        let header = context.header(context.revision_at(revisions, granted.await?.0));
        Ok(pb::LeaseGrantResponse { header, id, ttl, error: String::new() })
    }

    /// Deletes a lease and its keys. As in etcd, that continues if the call is dropped.
    pub async fn revoke(
        self: &Arc<Self>,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse> {
        let revisions = self.context.revisions()?;
        let kind = Revocation::RequestedAt(self.context.io().timestamp().await?);
        let (leases, (caller, deleted)) = (Arc::clone(self), oneshot::channel());
        self.context.io().spawn(Box::pin(async move {
            let _ = caller.send(leases.delete(request.id, kind).await);
        }));
        let at = deleted.await.map_err(|_| Error::Stopped.after_commit())??;
        let at = at.ok_or(Error::LeaseNotFound)?;
        // The store may have chosen the commit timestamp, which this gateway has then not fetched.
        let now =
            self.context.io().timestamp().await.map_err(|it| Error::from(it).after_commit())?;
        let revision = self.context.revision_at(revisions, at.min(now));
        Ok(pb::LeaseRevokeResponse { header: self.context.header(revision) })
    }

    /// Renews leases in one commit, and responds in order. A missing lease has a TTL of 0.
    pub async fn keep_alive(
        &self,
        ids: Vec<i64>,
        client: &OnBehalf,
    ) -> Result<Vec<pb::LeaseKeepAliveResponse>> {
        let (revisions, io) = (self.context.revisions()?, self.context.io());
        let unique = BTreeSet::from_iter(ids.iter().copied());
        let renewer = self.context.renewer(client);
        let shared = Arc::new((renewer.clone(), unique, OnceLock::new()));
        let renewed = self.context.transact_with(renewer, move |txn| {
            let shared = Arc::clone(&shared);
            async move {
                let (client, ids, first_start) = &*shared;
                let first_start = *first_start.get_or_init(|| txn.start());
                let snapshot = client.snapshot(txn.start());
                let reads = Vec::from_iter(ids.iter().map(|id| Renewal::read(&snapshot, *id)));
                let mut found = BTreeMap::new();
                for (&id, renewal) in ids.iter().zip(try_join_all(reads).await?) {
                    let Some(renewal) = renewal else { continue };
                    // A renewal that has committed since this request arrived serves it too.
                    if !renewal.has_ended && renewal.commit_ts <= first_start {
                        renewal.write(&txn, id)?;
                    }
                    found.insert(id, renewal);
                }
                Ok((found, snapshot.timestamp()))
            }
        });
        let renewed = io.timeout_at(io.now() + RENEWAL_TIMEOUT, renewed).await;
        let ((found, at), _) = renewed.ok_or(Error::NoLeader)??;
        let (mut responses, deadline) =
            (Vec::with_capacity(ids.len()), io.now() + DELETION_TIMEOUT);
        for id in ids {
            let ttl = match found.get(&id) {
                // As in etcd, the keys are gone before the client learns that its lease is.
                Some(Renewal { has_ended: true, .. }) => {
                    let deleted = io.timeout_at(deadline, self.delete(id, Revocation::IfEnded));
                    deleted.await.transpose().map_err(Error::after_commit)?;
                    0
                }
                renewal => renewal.map_or(0, |renewal| renewal.ttl),
            };
            let header = self.context.header(self.context.revision_at(revisions, at));
            responses.push(pb::LeaseKeepAliveResponse { header, id, ttl });
        }
        Ok(responses)
    }

    /// Returns how long a lease will last without a renewal, or -1 if it does not exist.
    pub async fn time_to_live(
        &self,
        pb::LeaseTimeToLiveRequest { id, keys }: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse> {
        let (revisions, snapshot) = (self.context.revisions()?, self.context.snapshot().await?);
        let header = self.context.header(self.context.revision_at(revisions, snapshot.timestamp()));
        let Some(renewal) = Renewal::read(&snapshot, id).await? else {
            return Ok(pb::LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
        };
        let remaining_ms = renewal.remaining_ms(revisions.origin, &pulse::read(&snapshot).await?);
        let ttl = (remaining_ms.saturating_sub(1) / 1_000).cast_signed();
        let keys = if keys { self.keys(&snapshot, id).await? } else { Vec::new() };
        Ok(pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: renewal.ttl, keys })
    }

    /// Lists all leases in the order of their expiry.
    pub async fn list(&self) -> Result<pb::LeaseLeasesResponse> {
        let (revisions, snapshot) = (self.context.revisions()?, self.context.snapshot().await?);
        let mut memory = self.context.responses.reservation();
        memory.grow(96 * self.count())?;
        let outages = pulse::read(&snapshot).await?;
        let mut found = Vec::from_iter(read_all(&snapshot).await?);
        found.sort_by_key(|(_, it)| (it.remaining_ms(revisions.origin, &outages), it.commit_ts));
        Ok(pb::LeaseLeasesResponse {
            header: self.context.header(self.context.revision_at(revisions, snapshot.timestamp())),
            leases: found.into_iter().map(|(id, _)| pb::LeaseStatus { id }).collect(),
        })
    }
}

/// Returns the state of every readable lease.
async fn read_all(snapshot: &Snapshot) -> Result<BTreeMap<i64, Renewal>> {
    let mut leases = BTreeMap::new();
    for range in [layout::grants(), layout::renewals()] {
        let mut rest = Some(range);
        while let Some(range) = rest {
            let page = snapshot.scan_versioned(range, PageOptions::default()).await?;
            for (key, row) in page.rows {
                if let Some(StoredKey::Grant(id) | StoredKey::Renewal(id)) = layout::parse(&key)
                    && let Ok(renewal) = Renewal::decode(&row.value, row.commit_ts)
                {
                    leases.insert(id, renewal);
                }
            }
            rest = page.rest;
        }
    }
    Ok(leases)
}
