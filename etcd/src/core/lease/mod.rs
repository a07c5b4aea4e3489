//! Leases (`docs/adr/0100`).
//!
//! A lease has a *grant record*, which a put reads to attach a key, a *renewal record*, which each
//! keep-alive rewrites, and an index entry for each key. The two records are separate so that
//! keep-alives do not conflict with puts. No gateway owns a lease: each times all of them.

mod expiry;
mod renewal;
mod revoke;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::{KeyRange, PageOptions, Snapshot, Versioned};

pub(crate) use self::renewal::new_records;
use self::renewal::{MAX_TTL, Renewal};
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

/// The Lease service, and the expiry of leases.
pub struct Leases {
    context: Arc<Context>,
    timers: Mutex<Timers>,
    /// The feed has started anew, so `timers` may lack leases.
    needs_load: AtomicBool,
    /// Held while a lease with many keys is revoked, to bound memory.
    large_revocation: futures::lock::Mutex<()>,
    expired: AtomicU64,
}

impl Leases {
    /// Creates the service. Leases expire only while [`Self::run`] runs.
    pub fn new(context: Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            context,
            timers: Mutex::default(),
            needs_load: AtomicBool::new(false),
            large_revocation: futures::lock::Mutex::new(()),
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
    pub async fn grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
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
        let granted = context.transact(move |txn| async move {
            if Renewal::read(&txn, id).await?.is_some() {
                return Err(Error::LeaseExists);
            }
            Ok(new_records(id, ttl).into_iter().try_for_each(|(key, value)| txn.put(key, value))?)
        });
        let header = context.header(revisions.revision(granted.await?.1));
        Ok(pb::LeaseGrantResponse { header, id, ttl, error: String::new() })
    }

    /// Deletes a lease and its keys.
    pub async fn revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
        let revisions = self.context.revisions()?;
        let at = self.delete(request.id, Revocation::Requested).await?;
        let revision = revisions.revision(at.ok_or(Error::LeaseNotFound)?);
        Ok(pb::LeaseRevokeResponse { header: self.context.header(revision) })
    }

    /// Renews leases in one commit, and responds in order. A missing lease has a TTL of 0.
    pub async fn keep_alive(&self, ids: Vec<i64>) -> Result<Vec<pb::LeaseKeepAliveResponse>> {
        let revisions = self.context.revisions()?;
        let shared = Arc::new((BTreeSet::from_iter(ids.iter().copied()), OnceLock::new()));
        let renewed = self.context.transact(move |txn| {
            let shared = Arc::clone(&shared);
            async move {
                let (ids, first_start) = (&shared.0, *shared.1.get_or_init(|| txn.start()));
                let keys = ids.iter().copied().map(layout::renewal_key).collect();
                let rows = txn.batch_get_versioned(keys).await?;
                let mut found = BTreeMap::new();
                for (&id, row) in ids.iter().zip(rows) {
                    let Some(renewal) = Renewal::from_row(row)? else { continue };
                    // A renewal that has committed since this request arrived serves it too.
                    if !renewal.has_ended && renewal.commit_ts <= first_start {
                        renewal.write(&txn, id)?;
                    }
                    found.insert(id, renewal);
                }
                Ok(found)
            }
        });
        let (found, at) = renewed.await.inspect_err(|error| {
            let mut timers = self.timers.lock();
            timers.on_outage(self.context.io().now());
            if *error == Error::NoSpace {
                ids.iter().for_each(|id| timers.on_refusal(*id));
            }
        })?;
        let mut responses = Vec::with_capacity(ids.len());
        for id in ids {
            let ttl = match found.get(&id) {
                // As in etcd, the keys are gone before the client learns that its lease is.
                Some(Renewal { has_ended: true, .. }) => {
                    self.delete(id, Revocation::IfEnded).await.map_err(Error::after_commit)?;
                    0
                }
                renewal => renewal.map_or(0, |renewal| renewal.ttl),
            };
            let header = self.context.header(revisions.revision(at));
            responses.push(pb::LeaseKeepAliveResponse { header, id, ttl });
        }
        Ok(responses)
    }

    /// Returns how long a lease will last at least, or -1 if it does not exist.
    pub async fn time_to_live(
        &self,
        pb::LeaseTimeToLiveRequest { id, keys }: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse> {
        let (revisions, snapshot) = (self.context.revisions()?, self.snapshot().await?);
        let header = self.context.header(revisions.revision(snapshot.timestamp()));
        let Some(renewal) =
            Renewal::from_row(snapshot.get_versioned(layout::renewal_key(id)).await?)?
        else {
            return Ok(pb::LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
        };
        let remaining_ms = renewal.remaining_ms(revisions.origin, snapshot.timestamp());
        let ttl = (remaining_ms.saturating_sub(1) / 1_000).cast_signed();
        let keys = if keys { self.keys_at(&snapshot, id).await? } else { Vec::new() };
        Ok(pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: renewal.ttl, keys })
    }

    /// Lists all leases in the order of their expiry.
    pub async fn list(&self) -> Result<pb::LeaseLeasesResponse> {
        let (revisions, snapshot) = (self.context.revisions()?, self.snapshot().await?);
        let (mut found, mut memory) = (Vec::new(), self.context.responses.reservation());
        visit(&snapshot, layout::renewals(), |key, row| {
            if let StoredKey::Renewal(id) = key {
                let renewal = Renewal::decode(&row.value, row.commit_ts)?;
                let remaining_ms = renewal.remaining_ms(revisions.origin, snapshot.timestamp());
                found.push((remaining_ms, row.commit_ts, id));
            }
            memory.grow(64)
        })
        .await?;
        found.sort_unstable();
        Ok(pb::LeaseLeasesResponse {
            header: self.context.header(revisions.revision(snapshot.timestamp())),
            leases: found.into_iter().map(|(.., id)| pb::LeaseStatus { id }).collect(),
        })
    }

    /// Returns the keys that are attached to a lease.
    pub async fn keys(&self, id: i64) -> Result<Vec<Bytes>> {
        self.keys_at(&self.snapshot().await?, id).await
    }

    async fn keys_at(&self, snapshot: &Snapshot, id: i64) -> Result<Vec<Bytes>> {
        let (mut keys, mut memory) = (Vec::new(), self.context.responses.reservation());
        visit(snapshot, layout::index_range(id), |key, _| {
            if let StoredKey::Index(_, key) = key {
                memory.grow(key.len() + 96)?;
                keys.push(key);
            }
            Ok(())
        })
        .await?;
        Ok(keys)
    }

    async fn snapshot(&self) -> Result<Snapshot> {
        Ok(self.context.client.snapshot(self.context.io().timestamp().await?))
    }
}

/// Passes each row of `range` to `visitor`, reading one page at a time.
async fn visit(
    snapshot: &Snapshot,
    range: KeyRange,
    mut visitor: impl FnMut(StoredKey, Versioned) -> Result<()>,
) -> Result<()> {
    let mut rest = Some(range);
    while let Some(range) = rest {
        let page = snapshot.scan_versioned(range, PageOptions::default()).await?;
        for (key, row) in page.rows {
            layout::parse(&key).map_or(Ok(()), |key| visitor(key, row))?;
        }
        rest = page.rest;
    }
    Ok(())
}
