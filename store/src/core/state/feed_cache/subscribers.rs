//! Passes a region's applied writes to the change feeds that read it. Each feed keeps an in-memory
//! index of its unread commits and locks.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_engine::Cf;
use quorate_proto::Region;

use super::CachedFeed;
use crate::core::mvcc::history::HistoryUpdate;

/// The column family, key and value of an engine write. A delete has no value.
pub(in crate::core) type AppliedWrite = (Cf, Bytes, Option<Bytes>);

/// The feeds that read from one replica.
#[derive(Debug, Default)]
pub(in crate::core) struct FeedSubscribers(Mutex<Vec<Weak<CachedFeed>>>);

impl FeedSubscribers {
    /// Subscribes a feed. It gets at least the writes that are not in the engine yet.
    pub(in crate::core) fn add(&self, feed: &Arc<CachedFeed>) {
        let (mut feeds, added) = (self.0.lock(), Arc::downgrade(feed));
        feeds.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&added));
        feeds.push(added);
    }

    /// Returns true if a feed has read from the replica recently.
    pub(in crate::core) fn has_any(&self) -> bool {
        self.0.lock().iter().any(|feed| feed.strong_count() > 0)
    }

    /// Updates the indexes. Must be called after `writes` are in the engine, so that a feed that
    /// subscribes too late for this call finds them by scanning. Must be called before their
    /// requests release their memory locks or get a response, or a feed could advance past a commit
    /// that its index lacks.
    pub(in crate::core) fn publish(&self, region: &Region, writes: Vec<AppliedWrite>) {
        let mut feeds = self.0.lock();
        if feeds.is_empty() {
            return;
        }
        let parse = |(cf, key, value): AppliedWrite| HistoryUpdate::parse(cf, &key, value);
        let updates: Result<Vec<_>, _> =
            writes.into_iter().filter_map(|write| parse(write).transpose()).collect();
        feeds.retain(|feed| {
            let Some(feed) = feed.upgrade() else { return false };
            let mut index = feed.index.lock();
            match &updates {
                Ok(updates) => {
                    index.update(region, updates.iter().filter(|it| feed.range.contains(it.key())))
                }
                // The next read scans the region, and reports the unreadable record.
                Err(_) => {
                    index.invalidate(region.id);
                    false
                }
            }
        });
    }
}
