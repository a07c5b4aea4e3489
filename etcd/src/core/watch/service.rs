//! Connects a client's requests and responses to the hub.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{self, Poll, ready},
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt, TryStreamExt,
    future::{self, AbortHandle, abortable},
    stream::BoxStream,
};
use parking_lot::Mutex;
use quorate_client::change_feed::FeedTrigger;

use super::{
    hub::{Command, Hub, Next, WatchStats},
    reread::{EventPage, REREADS},
    upkeep::QuietRecords,
    watcher::StreamId,
};
use crate::{
    Semaphore,
    core::{
        context::Context,
        error::{Error, Result},
        limits::Budget,
        revision::Revisions,
    },
    pb::{self, watch_request::RequestUnion},
};

/// The period of the hub's ticks.
pub(super) const TICK: Duration = Duration::from_millis(500);
/// The pause after a failed request to the cluster.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The responses of a streaming call, which end after an error. Dropping them ends the call.
pub type Responses<T> = BoxStream<'static, Result<T>>;

/// An item of a watch stream.
pub enum WatchOutput {
    /// A response.
    Whole(pb::WatchResponse),
    /// A page of a response that may be too large for memory.
    Page(Box<EventPage>),
}

/// The Watch service.
pub struct Watches {
    /// The gateway's limit on watchers, of which each client should get a share.
    pub budget: Budget,
    pub(super) context: Arc<Context>,
    pub(super) hub: Mutex<Hub>,
    pub(super) source: Mutex<Option<Source>>,
    pub(super) quiet_records: futures::lock::Mutex<Option<QuietRecords>>,
    pub(super) rereads: Semaphore,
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
        let (source, quiet_records) = Default::default();
        let budget = Budget::tiered(context.limits.watchers);
        let rereads = Semaphore::new(REREADS);
        Arc::new(Self { budget, context, hub: Mutex::new(hub), source, quiet_records, rereads })
    }

    /// Like [`Self::open_paged`], but joins the pages of each response in memory.
    pub fn open(
        self: &Arc<Self>,
        requests: impl Stream<Item = Result<pb::WatchRequest>> + Send + 'static,
        require_leader: bool,
        budget: &Budget,
    ) -> Result<Responses<pb::WatchResponse>> {
        let mut events = Vec::new();
        let join = move |output| {
            future::ok(match output {
                WatchOutput::Whole(response) => Some(response),
                WatchOutput::Page(page) => {
                    let EventPage { mut response, is_last, .. } = *page;
                    events.append(&mut response.events);
                    is_last.then(|| pb::WatchResponse {
                        events: std::mem::take(&mut events),
                        ..response
                    })
                }
            })
        };
        Ok(self.open_paged(requests, require_leader, budget)?.try_filter_map(join).boxed())
    }

    /// Opens a stream. Its responses continue after the end of `requests`. An
    /// [`Error::PermissionDenied`] among the requests refuses one watcher, and any other error ends
    /// the stream. With `require_leader`, it also ends if the feed [is stalled](Self::is_stalled).
    /// Its watchers count toward `budget`, which is [`Self::budget`] or a share of it.
    pub fn open_paged(
        self: &Arc<Self>,
        requests: impl Stream<Item = Result<pb::WatchRequest>> + Send + 'static,
        require_leader: bool,
        budget: &Budget,
    ) -> Result<Responses<WatchOutput>> {
        self.context.revisions()?;
        let id = self.hub.lock().open(require_leader, budget.clone())?;
        // Requests have their own task, because a slow client must not suspend a call of the SDK.
        let (task, abort) = abortable(Arc::clone(self).receive(id, requests));
        self.context.io().spawn(task.map(drop));
        let watches = Arc::clone(self);
        Ok(Box::pin(OpenStream { watches, id, abort, pages: None, has_failed: false }))
    }

    /// Returns true if placement or all regions have been out of reach for several seconds.
    pub fn is_cut_off(&self) -> bool {
        self.hub.lock().is_cut_off()
    }

    /// Returns true if the gateway is cut off, or its feed has not advanced for even longer.
    pub fn is_stalled(&self) -> bool {
        self.hub.lock().is_stalled()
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
            Err(error @ (Error::PermissionDenied | Error::UserEmpty)) => Command::Refuse {
                now: self.context.current_revision().await?,
                reason: error.cancel_reason(),
            },
            Err(error) => return Err(error.clone()),
        };
        self.hub.lock().apply(id, command);
        Ok(())
    }

    /// Returns the feed of the current epoch, once it is open.
    pub(super) fn source(&self) -> Result<Source> {
        let revisions = self.context.revisions()?;
        self.source.lock().clone().filter(|it| it.revisions == revisions).ok_or(Error::NoLeader)
    }
}

struct OpenStream {
    watches: Arc<Watches>,
    id: StreamId,
    abort: AbortHandle,
    /// The events that are being read again. They precede all else that the hub has for the stream.
    pages: Option<Responses<EventPage>>,
    has_failed: bool,
}

impl OpenStream {
    fn poll_output(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<WatchOutput>> {
        loop {
            if let Some(pages) = &mut self.pages {
                self.watches.hub.lock().check(self.id, cx.waker())?;
                if let Some(page) = ready!(pages.poll_next_unpin(cx)) {
                    return Poll::Ready(Ok(WatchOutput::Page(Box::new(page?))));
                }
                self.pages = None;
            }
            let next = ready!(self.watches.hub.lock().poll(self.id, cx.waker()))?;
            match next {
                Next::Send(response) => return Poll::Ready(Ok(WatchOutput::Whole(response))),
                Next::Reread(wanted) => self.pages = Some(self.watches.reread(self.id, *wanted)?),
            }
        }
    }
}

impl Stream for OpenStream {
    type Item = Result<WatchOutput>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let response = ready!(self.poll_output(cx));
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
