//! Reads a revision that was too large to keep from the stores again, for one watcher.
//!
//! A first feed over the watcher's keys measures its events and finds their [pages](super::paging).
//! If there are several, each gets a feed of its own once the client is ready for it. No feed
//! therefore waits for a client.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt, TryFutureExt,
    channel::oneshot,
    future::{Either, select},
    stream,
};
use prost::Message as _;
use quorate_client::change_feed::FeedEvent;
use quorate_proto::KeyRange;
use tracing::debug;

use super::{
    feed::{End, FOREIGN_WRITE, start_before, with_markers},
    holes::overlaps,
    log::{event_of, memory},
    paging::{Extent, Placed, Runs, Survey, encoded_len, in_order},
    service::{RETRY_DELAY, Responses, TICK, Watches},
    watcher::{Reread, StreamId},
};
use crate::{
    core::{
        error::{Error, Result},
        layout::{self, StoredKey},
        limits::Reservation,
        revision::Revisions,
    },
    pb,
};

/// Maximum concurrent feeds.
pub(super) const REREADS: usize = 4;
/// How long a page may keep failing. The other watchers of its stream wait meanwhile.
const MAX_OUTAGE: Duration = Duration::from_secs(10);

/// Some or all events of a response. The pages of one response are adjacent in their stream.
pub struct EventPage {
    /// The response, with only this page's events.
    pub response: pb::WatchResponse,
    /// In the first page, the encoded length of the whole response.
    pub whole_len: Option<usize>,
    /// Whether the response ends with this page.
    pub is_last: bool,
    _memory: Reservation,
}

/// The events of a page, and their memory.
type Events = (Vec<pb::Event>, Reservation);

struct Reader {
    watches: Arc<Watches>,
    wanted: Reread,
    revisions: Revisions,
}

impl Watches {
    /// Returns the wanted events, and advances their watcher. If they cannot be measured, it returns
    /// none, and the hub serves the stream's other watchers before it asks again.
    pub(super) fn reread(
        self: &Arc<Self>,
        stream: StreamId,
        wanted: Reread,
    ) -> Result<Responses<EventPage>> {
        let revisions = self.context.revisions()?;
        let reader = Arc::new(Reader { watches: Arc::clone(self), wanted, revisions });
        let pages = async move {
            let Reader { watches, wanted, .. } = &*reader;
            let id = (stream, wanted.response.watch_id);
            match reader.read(None).await? {
                Ok((extents, kept)) => {
                    let events = extents.iter().map(|it| it.events).sum();
                    watches.hub.lock().on_reread(id, wanted.revision, events);
                    return Ok(reader.pages(extents, kept));
                }
                Err(End::TooOld(_)) => {
                    watches.hub.lock().cancel_as_compacted(id, wanted.revision + 1)
                }
                Err(end) => reader.back_off(end).await,
            }
            Ok::<_, Error>(stream::empty().boxed())
        };
        Ok(pages.try_flatten_stream().boxed())
    }
}

impl Reader {
    /// Yields a fragment for each extent if the watcher allows that, and otherwise one response.
    fn pages(self: Arc<Self>, extents: Vec<Extent>, kept: Events) -> Responses<EventPage> {
        let events_len: usize = extents.iter().map(|it| it.encoded_len).sum();
        let (count, mut kept) = (extents.len(), (extents.len() == 1).then_some(kept));
        let pages = stream::iter(extents).enumerate().then(move |(number, extent)| {
            let (reader, kept) = (Arc::clone(&self), kept.take());
            async move {
                let (events, _memory) = match kept {
                    Some(kept) => kept,
                    None => reader.page(extent).await?,
                };
                let Reread { response: empty, options, .. } = &reader.wanted;
                let is_last = number + 1 == count;
                let fragment = options.fragment && !is_last;
                let response = pb::WatchResponse { events, fragment, ..empty.clone() };
                let whole_len = match options.fragment {
                    true => Some(response.encoded_len()),
                    false => (number == 0).then(|| empty.encoded_len() + events_len),
                };
                Ok(EventPage { response, whole_len, is_last: is_last || fragment, _memory })
            }
        });
        pages.boxed()
    }

    /// Reads one of several pages. Its errors make clients resume their watches on a new stream.
    async fn page(self: &Arc<Self>, extent: Extent) -> Result<Events> {
        let (io, mut deadline) = (self.watches.context.io(), None);
        loop {
            match self.read(Some(extent.clone())).await? {
                Ok((_, events)) if encoded_len(&events.0) == extent.encoded_len => {
                    return Ok(events);
                }
                Ok(_) => return Err(Error::Timeout("a revision's events have changed".to_owned())),
                Err(End::TooOld(_)) => return Err(Error::overtaken_by_gc()),
                Err(end) => self.back_off(end).await,
            }
            if io.now() >= *deadline.get_or_insert(io.now() + MAX_OUTAGE) {
                return Err(Error::NoLeader);
            }
        }
    }

    async fn back_off(&self, end: End) {
        let context = &self.watches.context;
        if let End::Broken(reason) = &end {
            context.invalidate(self.revisions, reason);
        }
        debug!(?end, "cannot read a large revision again");
        context.io().sleep(RETRY_DELAY).await;
    }

    /// Surveys one page, or else all events. It has its own task, which ends with the call.
    async fn read(
        self: &Arc<Self>,
        page: Option<Extent>,
    ) -> Result<Result<(Vec<Extent>, Events), End>> {
        let (reader, (mut caller, result)) = (Arc::clone(self), oneshot::channel());
        self.watches.context.io().spawn(async move {
            let surveyed = match select(reader.survey(page).boxed(), caller.cancellation()).await {
                Either::Left((surveyed, _)) => surveyed,
                Either::Right(_) => return,
            };
            let _ = caller.send(surveyed);
        });
        result.await.map_err(|_| Error::Stopped)
    }

    async fn survey(&self, page: Option<Extent>) -> Result<(Vec<Extent>, Events), End> {
        let (context, limits) = (&self.watches.context, self.watches.context.limits);
        let _permit = self.watches.rereads.acquire().await;
        while context.responses.used() > context.responses.capacity() / 2 {
            context.io().sleep(RETRY_DELAY).await;
        }
        let (stored, page_bytes) = match &page {
            Some(page) => (page.stored.clone(), usize::MAX),
            None => (
                with_markers(self.wanted.range.clone()),
                (limits.ring_bytes / 8).min(limits.request.message_bytes()),
            ),
        };
        let (mut survey, skipped) = (Survey::new(page_bytes), context.unavailable());
        let outdated = async {
            while context.unavailable() == skipped
                && !overlaps(&layout::client_ranges(&skipped.all), &self.wanted.range)
            {
                context.io().sleep(TICK / 2).await;
            }
            Err(End::Interrupted("a region is or was unavailable".to_owned()))
        };
        let scan = self.scan(stored, &skipped.all, |placed| {
            if page.as_ref().is_none_or(|it| it.positions.contains(&placed.position)) {
                survey.add(placed);
            }
        });
        select(pin!(outdated), pin!(scan)).await.factor_first().0?;
        let (extents, kept) = survey.finish();
        let (events, mut reservation) = (in_order(kept), context.responses.reservation());
        reservation.set(events.iter().map(memory).sum());
        Ok((extents, (events, reservation)))
    }

    /// Emits the watcher's events among the `stored` keys.
    async fn scan(
        &self,
        stored: KeyRange,
        skipped: &[KeyRange],
        mut emit: impl FnMut(Placed),
    ) -> Result<(), End> {
        let Self { watches, wanted: Reread { revision, range, options, .. }, revisions } = self;
        let (at, after) = (revisions.timestamp(*revision), start_before(*revisions, *revision));
        let bytes = watches.context.limits.feed_bytes / 4 / REREADS;
        let mut feed = watches.open_feed(stored, skipped, after, bytes).await?;
        let mut runs = Runs::default();
        while feed.position() < at {
            let ended = || End::Interrupted("the change feed has ended".to_owned());
            let commit = match feed.next().await.ok_or_else(ended)?? {
                FeedEvent::Commit(commit) if commit.commit_ts == at => commit,
                FeedEvent::Commit(commit) if commit.commit_ts > at => break,
                _ => continue,
            };
            for change in &commit.changes {
                let Some(StoredKey::Data(key)) = layout::parse(&change.key) else { continue };
                let event = event_of(&key, change, *revision, *revisions)
                    .map_err(|_| End::Broken(FOREIGN_WRITE.to_owned()))?
                    .filter(|event| range.contains(&key) && options.admits(event))
                    .map(|it| pb::Event { prev_kv: it.prev_kv.filter(|_| options.prev_kv), ..it });
                runs.push(&change.key, event, &mut emit);
            }
        }
        runs.finish(emit);
        Ok(())
    }
}
