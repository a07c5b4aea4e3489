//! Checks the events of a change feed against all versions that the stores have committed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_client::change_feed::FeedEvent;
use quorate_proto::KeyRange;

use crate::snapshot_isolation::Version;

/// A commit timestamp, a key, its new value, and its previous value with its commit timestamp.
pub type Change = (u64, Bytes, Option<Bytes>, Option<(Bytes, u64)>);

/// What the consumer of one feed has received, over all of its restarts.
#[derive(Debug)]
pub struct FeedLog {
    /// The keys that the feed follows.
    pub range: KeyRange,
    /// The timestamp after which the feed started.
    after: u64,
    /// The timestamp up to which the feed claims to be complete.
    pub position: u64,
    /// The delivered changes.
    pub changes: Vec<Change>,
}

impl FeedLog {
    /// Creates the log of a feed of `range` that starts after the timestamp `after`.
    pub fn new(range: KeyRange, after: u64) -> Self {
        Self { range, after, position: after, changes: Vec::new() }
    }

    /// Records an event, and checks that it does not contradict earlier ones.
    pub fn record(&mut self, event: FeedEvent) -> Result<(), String> {
        match event {
            FeedEvent::Resolved(at) if at.as_u64() >= self.position => self.position = at.as_u64(),
            FeedEvent::Commit(commit) if commit.commit_ts.as_u64() > self.position => {
                let (at, changes) = (commit.commit_ts.as_u64(), commit.changes.into_iter());
                self.changes.extend(changes.map(|it| {
                    let previous_ts = it.previous_commit_ts.map_or(0, |ts| ts.as_u64());
                    (at, it.key, it.value, it.previous.zip(Some(previous_ts)))
                }));
                if !commit.is_partial {
                    self.position = at;
                }
            }
            _ => return Err(format!("a feed resolved to {} sent stale {event:?}", self.position)),
        }
        Ok(())
    }

    /// Drops the parts of an incomplete commit, which a resumed feed sends again.
    pub fn discard_partial_commit(&mut self) {
        self.changes.retain(|(commit_ts, ..)| *commit_ts <= self.position);
    }

    /// Checks that the feed has delivered exactly the versions up to its position, in order.
    pub fn check(&self, versions: &BTreeSet<Version>) -> Result<(), String> {
        let (mut expected, mut newest) = (BTreeSet::new(), BTreeMap::new());
        for Version { key, commit_ts, value } in versions {
            let value = value.clone().map(Bytes::from);
            let previous = newest.insert(key, value.clone().zip(Some(*commit_ts))).flatten();
            if self.range.contains(key) && (self.after + 1..=self.position).contains(commit_ts) {
                expected.insert((*commit_ts, Bytes::from(key.clone()), value, previous));
            }
        }
        let (mut delivered, mut expected) = (self.changes.iter(), expected.iter());
        loop {
            match (delivered.next(), expected.next()) {
                (None, None) => return Ok(()),
                (got, wanted) if got == wanted => {}
                (got, wanted) => {
                    return Err(format!("a feed delivered {got:?} instead of {wanted:?}"));
                }
            }
        }
    }
}
