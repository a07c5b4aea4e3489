//! Connects a client's requests and responses to the hub.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{self, Poll, ready},
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{AbortHandle, abortable},
    stream::BoxStream,
};
use parking_lot::Mutex;
use quorate_client::change_feed::FeedTrigger;
use quorate_proto::KeyRange;

use super::{
    hub::{Command, Hub, WatchStats},
    watcher::{StreamId, Watcher},
};
use crate::{
    core::{
        context::Context,
        epoch,
        error::{Error, Result},
        layout,
        revision::Revisions,
    },
    pb::{self, watch_request::RequestUnion},
};

/// The period of the hub's ticks.
pub(super) const TICK: Duration = Duration::from_millis(500);
/// The pause after a failed request to the cluster.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// etcd's reason for refusing a watcher without permission.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// The responses of a streaming call, which end after an error. Dropping them ends the call.
pub type Responses<T> = BoxStream<'static, Result<T>>;

/// The Watch service.
pub struct Watches {
    pub(super) context: Arc<Context>,
    pub(super) hub: Mutex<Hub>,
    pub(super) source: Mutex<Option<Source>>,
}

/// The feed that fills the hub's ring.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) revisions: Revisions,
    /// The current revision when the feed was first opened.
    pub(super) opened: i64,
    pub(super) trigger: FeedTrigger,
}

impl Watches {
    /// Creates the service, which works only while [`Self::run`] is polled.
    pub fn new(context: Arc<Context>) -> Arc<Self> {
        let hub = Hub::new(context.header(0).unwrap_or_default(), context.limits);
        Arc::new(Self { context, hub: Mutex::new(hub), source: Mutex::new(None) })
    }

    /// Opens a stream. Its responses continue after the end of `requests`. An
    /// [`Error::PermissionDenied`] among the requests refuses one watcher, and any other error ends
    /// the stream. With `require_leader`, it also ends if the gateway [is cut off](Self::is_cut_off).
    pub fn open(
        self: &Arc<Self>,
        requests: impl Stream<Item = Result<pb::WatchRequest>> + Send + 'static,
        require_leader: bool,
    ) -> Result<Responses<pb::WatchResponse>> {
        self.context.revisions()?;
        let id = self.hub.lock().open(require_leader)?;
        // Requests have their own task, because a slow client must not suspend a call of the SDK.
        let (task, abort) = abortable(Arc::clone(self).receive(id, requests));
        self.context.io().spawn(task.map(drop));
        Ok(Box::pin(OpenStream { watches: Arc::clone(self), id, abort, has_failed: false }))
    }

    /// Returns true if the feed has not advanced for several seconds.
    pub fn is_cut_off(&self) -> bool {
        self.hub.lock().is_cut_off()
    }

    /// Waits until the gateway [is cut off](Self::is_cut_off).
    pub async fn cut_off(&self) {
        while !self.is_cut_off() {
            self.context.io().sleep(TICK).await;
        }
    }

    /// Returns the current figures.
    pub fn stats(&self) -> WatchStats {
        self.hub.lock().stats()
    }

    async fn receive(
        self: Arc<Self>,
        id: StreamId,
        requests: impl Stream<Item = Result<pb::WatchRequest>>,
    ) {
        let mut requests = pin!(requests);
        while let Some(request) = requests.next().await {
            // Boxed, so that an idle stream takes little memory.
            while let Err(error) = self.handle(id, &request).boxed().await {
                // Other watchers share the stream, so it outlasts an outage.
                if request.is_err() || !matches!(error, Error::Timeout(_) | Error::NoLeader) {
                    return self.hub.lock().fail(id, &error);
                }
                self.context.io().sleep(RETRY_DELAY).await;
            }
            drop(request);
            poll_fn(|cx| self.hub.lock().poll_room(id, cx.waker())).await;
        }
    }

    async fn handle(&self, id: StreamId, request: &Result<pb::WatchRequest>) -> Result<()> {
        let command = match request.as_ref().map(|request| &request.request_union) {
            Ok(Some(RequestUnion::CreateRequest(request))) => self.prepare(request).await?,
            Ok(Some(RequestUnion::CancelRequest(request))) => {
                Command::Cancel { id: request.watch_id }
            }
            Ok(Some(RequestUnion::ProgressRequest(_))) => {
                let now = self.context.current_revision().await?;
                self.source()?.trigger.request_round();
                Command::Progress { now }
            }
            Ok(None) => return Ok(()),
            Err(Error::PermissionDenied) => Command::Refuse {
                now: self.context.current_revision().await?,
                reason: DENIED.into(),
            },
            Err(error) => return Err(error.clone()),
        };
        self.hub.lock().apply(id, command);
        Ok(())
    }

    /// Determines where a new watcher starts.
    async fn prepare(&self, request: &pb::WatchCreateRequest) -> Result<Command> {
        let (context, id) = (&self.context, request.watch_id);
        let Source { revisions, opened, trigger } = self.source()?;
        // The feed lags behind acknowledged writes, so only a fresh timestamp can stand for "now".
        let at = context.io().timestamp().await?;
        let now = revisions.revision(at);
        let mut watcher = match Watcher::new(request, now) {
            Ok(watcher) if watcher.next <= now => watcher,
            Ok(watcher) => return Ok(Command::Create { id, watcher, compacted: 0 }),
            Err(reason) => return Ok(Command::Refuse { reason, now }),
        };
        if self.stats().resolved < now {
            trigger.request_round();
        }
        let mut compacted = context.compacted(at).await?;
        // Revision 1 never has events. Those of any other base have been lost.
        if revisions.base > 1 {
            compacted = compacted.max(revisions.base + 1);
        }
        watcher.next = watcher.next.max(revisions.base + 1);
        if watcher.next <= opened
            && epoch::is_lost(context, revisions.timestamp(watcher.next)).await?
        {
            compacted = compacted.max(opened + 1);
        }
        // A key that exists shows when it last changed, even if GC has removed the history.
        let key = &watcher.range.start;
        let is_behind = watcher.next < self.hub.lock().ring.first;
        if is_behind && watcher.range == KeyRange::inclusive(key.clone(), key) {
            let stored = context.client.snapshot(at).get_versioned(layout::data_key(key)).await?;
            if stored.is_some_and(|stored| revisions.revision(stored.commit_ts) < watcher.next) {
                watcher.next = now + 1;
            }
        }
        Ok(Command::Create { id, watcher, compacted })
    }

    /// Returns the feed of the current epoch, once it is open.
    fn source(&self) -> Result<Source> {
        let revisions = self.context.revisions()?;
        self.source.lock().clone().filter(|it| it.revisions == revisions).ok_or(Error::NoLeader)
    }
}

struct OpenStream {
    watches: Arc<Watches>,
    id: StreamId,
    abort: AbortHandle,
    has_failed: bool,
}

impl Stream for OpenStream {
    type Item = Result<pb::WatchResponse>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let response = ready!(self.watches.hub.lock().poll(self.id, cx.waker()));
        self.has_failed = response.is_err();
        Poll::Ready(Some(response))
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.abort.abort();
        self.watches.hub.lock().close(self.id);
    }
}
