//! Determines where a new watcher starts, and finds ways around history that is gone.

use quorate_client::Timestamp;
use quorate_proto::KeyRange;

use super::{
    feed::start_of_ms,
    hub::Command,
    service::{Source, Watches},
    watcher::Watcher,
};
use crate::{
    core::{
        epoch,
        error::{Error, Result},
        layout,
        record::Record,
        revision::Revisions,
    },
    pb::{self, event::EventType},
};

impl Watches {
    /// Returns the command that creates or refuses the watcher.
    pub(super) async fn prepare(&self, request: &pb::WatchCreateRequest) -> Result<Command> {
        let (context, id) = (&self.context, request.watch_id);
        let Source { revisions, opened, trigger } = self.source()?;
        // The feed lags behind acknowledged writes, so only a fresh timestamp can stand for "now".
        let at = context.io().timestamp().await?;
        let now = context.revision_at(revisions, at);
        let mut watcher = match Watcher::new(request, now) {
            Ok(watcher) if watcher.next <= now => watcher,
            Ok(watcher) => return Ok(Command::Create { id, watcher, compacted: 0 }),
            Err(reason) => return Ok(Command::Refuse { reason, now }),
        };
        if self.stats().resolved < now {
            trigger.request_round();
        }
        // It is better to serve history that a client has compacted than to wait for that region.
        let mut compacted = match self.context.is_unavailable(&layout::compaction_key()) {
            true => 0,
            false => context.compacted(at).await?,
        };
        if watcher.start < revisions.base && !self.reach_epoch(&mut watcher, revisions, at).await? {
            compacted = compacted.max(revisions.base);
        }
        // The first revision has no events.
        watcher.next = watcher.next.max(revisions.base + 1);
        if watcher.next <= opened
            && epoch::is_lost(context, revisions.timestamp(watcher.next)).await?
        {
            compacted = compacted.max(opened + 1);
        }
        let in_ring_from = self.hub.lock().complete_from(&watcher.range);
        if watcher.start >= compacted && watcher.next < in_ring_from {
            self.skip_quiet_history(&mut watcher, revisions, at).await?;
        }
        Ok(Command::Create { id, watcher, compacted })
    }

    /// Returns true if a watcher that starts before the epoch misses nothing by joining it.
    async fn reach_epoch(
        &self,
        watcher: &mut Watcher,
        revisions: Revisions,
        at: Timestamp,
    ) -> Result<bool> {
        let imported = self.context.imported();
        if imported.is_some_and(|last| watcher.start > last) {
            return Ok(true);
        }
        let first = match self.only_key(watcher, revisions, revisions.origin).await {
            Err(error) if error == Error::overtaken_by_gc() => {
                self.only_key(watcher, revisions, at).await?
            }
            first => first?,
        };
        let Some(pair) = first else { return Ok(false) };
        // After a reset, a client that resumes any later may have seen changes that were lost.
        let last = if imported.is_some() { i64::MAX } else { pair.mod_revision + 1 };
        let is_known = (pair.mod_revision..=last).contains(&watcher.start);
        if is_known {
            watcher.skip_to(revisions.base + 1, &[put(pair)]);
        }
        Ok(is_known)
    }

    /// Moves a watcher past revisions whose events are known without the history.
    async fn skip_quiet_history(
        &self,
        watcher: &mut Watcher,
        revisions: Revisions,
        at: Timestamp,
    ) -> Result<()> {
        // A key that exists shows when it last changed. Only the history has its previous value.
        if let Some(pair) = self.only_key(watcher, revisions, at).await? {
            let is_whole = pair.version == 1 || !watcher.options.prev_kv;
            let is_collected = async || {
                let before = start_of_ms(revisions.timestamp(pair.mod_revision - 1).physical_ms);
                let read =
                    self.context.client.snapshot(before).get(layout::data_key(&pair.key)).await;
                read.is_err_and(|error| error.safe_point().is_some())
            };
            if pair.mod_revision < watcher.next
                || (pair.mod_revision == watcher.next && is_whole && is_collected().await)
            {
                watcher.skip_to(watcher.created + 1, &[put(pair)]);
                return Ok(());
            }
        }
        if self.context.is_unavailable(&layout::quiet_records().start) {
            return Ok(());
        }
        let (records, identity) = (self.quiet_records(at).await?, watcher.identity());
        let mut known = Vec::from_iter(records.iter().flat_map(|record| record.of(&identity)));
        // One may begin where another ends.
        known.sort_by_key(|it| it.through);
        for quiet in known {
            if let Some(events) = quiet.events_from(watcher.next) {
                watcher.skip_to(quiet.through + 1, events);
            }
        }
        Ok(())
    }

    /// Returns the pair at `at`, if the watcher has only one key, which exists and is available.
    async fn only_key(
        &self,
        watcher: &Watcher,
        revisions: Revisions,
        at: Timestamp,
    ) -> Result<Option<pb::KeyValue>> {
        let key = &watcher.range.start;
        // Waiting for its region would delay the other watchers of the stream.
        let is_blocked = self.hub.lock().holes.blocks(&watcher.range);
        if is_blocked || watcher.range != KeyRange::inclusive(key.clone(), key) {
            return Ok(None);
        }
        let stored = self.context.client.snapshot(at).get_versioned(layout::data_key(key)).await?;
        let Some(stored) = stored else { return Ok(None) };
        Ok(Some(
            Record::decode(stored.value)?
                .into_key_value(key.clone(), revisions.revision(stored.commit_ts)),
        ))
    }
}

fn put(pair: pb::KeyValue) -> pb::Event {
    pb::Event { r#type: EventType::Put.into(), kv: Some(pair), prev_kv: None }
}
