//! Imports a live etcd (`docs/design/etcd.md#import`).
//!
//! The source is first checked against the gateways' limits, and so is every later change.
//!
//! A *pass* reads the source page by page, each at its latest revision. It applies the watched
//! changes up to exactly that revision, and then makes the cluster's keys equal to the page. The
//! first pass thus copies the data, or resumes an interrupted copy, and a later pass that finds no
//! difference verifies it. The epoch stays closed until the source has had no writers during such a
//! pass.

mod check;
mod source;
mod target;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_client::{Client, KeyRange};
use tokio::time::sleep;
use tonic::Code;

use self::check::{Findings, check_pairs, check_source, check_totals};
pub use self::source::Source;
use self::source::{ALL, Changes};
use crate::core::epoch::{Claim, Closure, refusal};
use crate::core::error::{Error, Result};
use crate::core::kv::check_pair;
use crate::core::{layout, lease};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the source may keep failing.
const MAX_OUTAGE: Duration = Duration::from_secs(30);
/// Limits of the changes that one transaction applies.
const BATCH_KEYS: usize = 1_024;
const BATCH_BYTES: usize = 2 << 20;
const CONCURRENT_LEASES: usize = 128;

/// What an import is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It has this many keys left to copy.
    Copying(u64),
    /// It has copied everything, and follows the source until its writers stop.
    Following,
    /// It has this many keys left to compare.
    Verifying(u64),
    /// It repeats some of its work, for this reason.
    Retrying(String),
}

/// The result of [`import`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The source's last revision that the copy includes.
    pub source_revision: i64,
    /// The first revision that gateways serve.
    pub revision: i64,
}

/// Copies `source` into a cluster without keys or leases, and follows its writes. Once
/// `may_cut_over` accepts the time since the last one, it verifies the copy and lets gateways serve.
pub async fn import(
    client: &Client,
    mut source: Source,
    may_cut_over: &dyn Fn(Duration) -> bool,
    report: &dyn Fn(Progress),
) -> Result<Imported> {
    let address = source.address.clone();
    let first = async {
        source.log_in().await?;
        source.count().await?;
        source.header().await
    };
    let header = first.await.map_err(|failure| failure.into_error(&address))?;
    if header.cluster_id == client.cluster_id() {
        return Err(refusal(format!("{address} is a gateway of the target cluster")));
    }
    let checked = async {
        check_source(&mut source).await?;
        source.header().await
    };
    let header = checked.await.map_err(|failure| failure.into_error(&address))?;
    let claim = Claim::new(client);
    let epoch = claim
        .take(source.spacing, &|epoch, has_data| {
            if has_data && !matches!(epoch.closure, Some(Closure::Importing(_))) {
                let text = "the cluster already has etcd keys or leases: import into one without";
                return Err(refusal(text));
            }
            Ok(Closure::Importing(address.clone()))
        })
        .await?;
    let mut job = Job {
        claim: &claim,
        source,
        changes: None,
        applied: header.revision,
        written_at: Instant::now(),
        stage: Stage::Copy(ALL),
        report,
    };
    let done = job.run(may_cut_over).await.map_err(|failure| failure.into_error(&address))?;
    let base = |_: &_, now| epoch.lowest_import_revision(now).max(done.source_revision + 1);
    let revision = claim.open(done.source_revision, &base).await?;
    Ok(Imported { revision, ..done })
}

enum Failure {
    Source(Code, String),
    /// The source no longer has the changes that the watch has yet to read.
    Compacted,
    Target(Error),
}

impl Failure {
    fn into_error(self, address: &str) -> Error {
        match self {
            Self::Source(_, cause) => {
                refusal(format!("cannot read the etcd at {address}: {cause}"))
            }
            Self::Compacted => refusal(format!("{address} has compacted unread changes")),
            Self::Target(error) => error,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Target(error)
    }
}

/// The next step. A pass continues at its key. A write at the source leads back from `Verify` and
/// `Finish` to `Follow`.
#[derive(Clone)]
enum Stage {
    Copy(Bytes),
    Follow,
    Verify(Bytes),
    Finish,
    Restart,
}

struct Job<'a> {
    claim: &'a Claim,
    source: Source,
    changes: Option<Changes>,
    /// The keys that the copy has passed are as at this revision of the source.
    applied: i64,
    /// When the source was last seen to have a writer.
    written_at: Instant,
    stage: Stage,
    report: &'a dyn Fn(Progress),
}

impl Job<'_> {
    async fn run(&mut self, may_cut_over: &dyn Fn(Duration) -> bool) -> Result<Imported, Failure> {
        let mut failing_since = None;
        loop {
            match self.step(may_cut_over).await {
                Ok(Some(done)) => return Ok(done),
                Ok(None) => failing_since = None,
                Err(Failure::Target(error)) => return Err(error.into()),
                Err(failure) => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() > MAX_OUTAGE {
                        return Err(failure);
                    }
                    if matches!(failure, Failure::Compacted) {
                        self.stage = Stage::Restart;
                    }
                    let reason = failure.into_error(&self.source.address).to_string();
                    (self.report)(Progress::Retrying(reason));
                    sleep(RETRY_DELAY).await;
                    // The token may have expired. If this fails, so does the next step.
                    let _ = self.source.log_in().await;
                }
            }
        }
    }

    async fn step(
        &mut self,
        may_cut_over: &dyn Fn(Duration) -> bool,
    ) -> Result<Option<Imported>, Failure> {
        match self.stage.clone() {
            Stage::Restart => {
                self.applied = self.source.header().await?.revision;
                (self.stage, self.changes, self.written_at) =
                    (Stage::Copy(ALL), None, Instant::now());
            }
            Stage::Copy(key) => {
                let (next, _) = self.reconcile_page(key, Progress::Copying).await?;
                self.stage = next.map_or(Stage::Follow, Stage::Copy);
            }
            Stage::Follow => {
                (self.report)(Progress::Following);
                sleep(POLL_INTERVAL).await;
                self.advance(self.source.header().await?.revision).await?;
                if may_cut_over(self.written_at.elapsed()) {
                    self.stage = Stage::Verify(ALL);
                }
            }
            Stage::Verify(key) => {
                let (next, differences) = self.reconcile_page(key, Progress::Verifying).await?;
                if differences > 0 {
                    return Err(mismatch(&format!("{differences} keys differed")));
                } else if matches!(self.stage, Stage::Verify(_)) {
                    self.stage = next.map_or(Stage::Finish, Stage::Verify);
                }
            }
            Stage::Finish => {
                check_totals(&self.source, Findings::new(self.source.limits)).await?;
                return self.finish().await;
            }
        }
        Ok(None)
    }

    /// Returns the start of the next page, and the number of keys that differed.
    async fn reconcile_page(
        &mut self,
        start: Bytes,
        progress: fn(u64) -> Progress,
    ) -> Result<(Option<Bytes>, u64), Failure> {
        let page = self.source.page(&start).await?;
        (self.report)(progress(page.count.unsigned_abs()));
        check_pairs(self.source.limits, &page.kvs)?;
        self.advance(page.header.unwrap_or_default().revision).await?;
        let next =
            page.kvs.last().filter(|_| page.more).map(|kv| quorate_client::only(&kv.key).end);
        let range = KeyRange::new(start, next.clone().unwrap_or_default());
        Ok((next, target::reconcile(self.claim, &range, page.kvs).await?))
    }

    /// Applies the source's changes up to `revision`. After a failure, the next call repeats them.
    async fn advance(&mut self, revision: i64) -> Result<(), Failure> {
        if revision < self.applied {
            return Err(mismatch("the source's revision has decreased"));
        }
        let mut changes = match self.changes.take() {
            Some(changes) => changes,
            None => self.source.changes_after(self.applied).await?,
        };
        loop {
            let (mut batch, mut bytes) = (BTreeMap::new(), 0);
            while batch.len() < BATCH_KEYS
                && bytes < BATCH_BYTES
                && let Some(change) = changes.next_until(revision).await?
            {
                bytes += change.key.len() + change.value.len();
                batch.insert(change.key.clone(), change);
            }
            if batch.is_empty() {
                (self.changes, self.applied) = (Some(changes), revision);
                return Ok(());
            }
            // An unstorable key that has been deleted was never copied.
            batch.retain(|key, change| change.version != 0 || check_pair(key, &[]).is_ok());
            check_pairs(self.source.limits, batch.values())?;
            if target::apply(self.claim, batch).await? {
                self.written_at = Instant::now();
                if matches!(self.stage, Stage::Verify(_) | Stage::Finish) {
                    self.stage = Stage::Follow;
                }
            }
        }
    }

    /// Copies the leases, and returns the result if the source still has no writers. No key can
    /// then have a lease that was granted after they were listed.
    async fn finish(&mut self) -> Result<Option<Imported>, Failure> {
        self.claim.clear(layout::grants()).await?;
        self.claim.clear(layout::renewals()).await?;
        let mut leases = 0;
        for ids in self.source.lease_ids().await?.chunks(CONCURRENT_LEASES) {
            let ttls = try_join_all(ids.iter().map(|id| self.source.granted_ttl(*id))).await?;
            let live = ids.iter().zip(ttls).filter(|(_, ttl)| *ttl > 0).inspect(|_| leases += 1);
            let records = live.flat_map(|(id, ttl)| lease::new_records(*id, ttl));
            self.claim.write(&records.map(|(key, value)| (key, Some(value))).collect()).await?;
        }
        let (source_revision, keys) = self.source.count().await?;
        self.advance(source_revision).await?;
        let stored = target::count(self.claim).await?;
        if stored != (keys, leases) {
            let wanted = (keys, leases);
            return Err(mismatch(&format!("it has {stored:?} keys and leases, not {wanted:?}")));
        }
        let done = Imported { keys, leases, source_revision, revision: source_revision };
        Ok(matches!(self.stage, Stage::Finish).then_some(done))
    }
}

fn mismatch(how: &str) -> Failure {
    refusal(format!("the copy does not match the source: {how}")).into()
}
