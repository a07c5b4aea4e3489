//! Limits the memory of changes that the gateway has read and its clients have not.
//!
//! Each page is charged when it arrives, until its last change has been written to the socket. A
//! page that does not fit is dropped, and read again once there is memory. Meanwhile the
//! connections that hold memory without reading are closed.
//!
//! A feed needs a page from every store to advance, so feeds could wait for each other's memory
//! forever. One feed at a time may therefore exceed the limit: it has the *overdraft*.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use quorate_budgets::{Budget, Reservation};
use quorate_client::change_feed::PageBudget;
use quorate_proto::wire::change_feed::Page;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::shell::in_flight::budget::share_name;
use crate::shell::in_flight::outbox::{MemoryHolder, MemoryHolders, Outbox};

/// Approximate memory of a change, apart from its key and values.
const CHANGE_BYTES: usize = 256;
/// Interval at which a waiting feed checks for free memory and for stalled connections.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The memory that all feeds of a gateway share.
pub(super) struct ReadAheadMemory {
    bytes: Budget,
    overdraft: Arc<Semaphore>,
    holders: Arc<MemoryHolders>,
}

/// One feed's access to the [`ReadAheadMemory`].
pub(super) struct FeedBudget {
    memory: Arc<ReadAheadMemory>,
    outbox: Arc<Outbox>,
    caller: Option<String>,
    state: Mutex<BudgetState>,
}

#[derive(Default)]
struct BudgetState {
    /// The size of the largest page that was dropped since the last wait.
    missing_bytes: usize,
    /// The result of the last wait, which is held until the next page arrives.
    awaited: Option<Charge>,
    /// Alive as long as a page of this feed uses the overdraft.
    overdraft: Weak<OwnedSemaphorePermit>,
}

enum Charge {
    Bytes { _claim: Reservation },
    Overdraft { _permit: Arc<OwnedSemaphorePermit> },
}

/// The key of a change, which keeps its page's memory reserved. It may outlive the call in the
/// transport, so it also keeps the outbox, which detects a client that does not read.
struct ChargedKey {
    key: Vec<u8>,
    _charge: Arc<(Charge, MemoryHolder, Arc<Outbox>)>,
}

impl AsRef<[u8]> for ChargedKey {
    fn as_ref(&self) -> &[u8] {
        &self.key
    }
}

impl ReadAheadMemory {
    pub(super) fn new(bytes: usize) -> Arc<Self> {
        let overdraft = Arc::new(Semaphore::new(1));
        Arc::new(Self { bytes: Budget::halving(bytes), overdraft, holders: Arc::default() })
    }

    /// Returns the budget for the call with this outbox.
    pub(super) fn budget(self: &Arc<Self>, outbox: Arc<Outbox>) -> Arc<FeedBudget> {
        let caller = share_name(outbox.caller());
        Arc::new(FeedBudget { memory: Arc::clone(self), outbox, caller, state: Mutex::default() })
    }
}

impl BudgetState {
    fn use_overdraft(&mut self, permit: Arc<OwnedSemaphorePermit>) -> Charge {
        self.overdraft = Arc::downgrade(&permit);
        Charge::Overdraft { _permit: permit }
    }
}

impl FeedBudget {
    fn claim(&self, bytes: usize) -> Option<Charge> {
        Some(Charge::Bytes {
            _claim: self.memory.bytes.share_of(self.caller.as_deref()).try_acquire(bytes)?,
        })
    }

    fn reserve(&self, bytes: usize) -> Option<Charge> {
        let mut state = self.state.lock();
        let held = state.overdraft.upgrade();
        // An awaited overdraft passes to this page even if the page would fit, because a larger
        // page of another store may follow.
        let has_awaited_overdraft = matches!(state.awaited.take(), Some(Charge::Overdraft { .. }));
        if !has_awaited_overdraft && let Some(reservation) = self.claim(bytes) {
            return Some(reservation);
        }
        let acquire = || Arc::clone(&self.memory.overdraft).try_acquire_owned().ok().map(Arc::new);
        let Some(permit) = held.or_else(acquire) else {
            state.missing_bytes = state.missing_bytes.max(bytes);
            return None;
        };
        Some(state.use_overdraft(permit))
    }
}

impl PageBudget for FeedBudget {
    fn admit(&self, page: &mut Page) -> bool {
        if page.entries.is_empty() {
            return true;
        }
        // A change is in memory twice: in its page, and in an encoded response.
        let bytes = 2 * page.encoded_len() + page.entries.len() * CHANGE_BYTES;
        let Some(reservation) = self.reserve(bytes) else { return false };
        let holder = self.memory.holders.add(&self.outbox);
        let charge = Arc::new((reservation, holder, Arc::clone(&self.outbox)));
        for change in page.entries.iter_mut().filter_map(|entry| entry.change.as_mut()) {
            let key = ChargedKey { key: change.key.to_vec(), _charge: Arc::clone(&charge) };
            change.key = Bytes::from_owner(key);
        }
        true
    }

    fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let bytes = std::mem::take(&mut self.state.lock().missing_bytes);
            if bytes == 0 || self.state.lock().overdraft.strong_count() > 0 {
                return;
            }
            let claimed = async {
                loop {
                    if let Some(reservation) = self.claim(bytes) {
                        break reservation;
                    }
                    self.memory.holders.evict_stalled();
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            };
            let reservation = tokio::select! {
                reservation = claimed => reservation,
                Ok(permit) = Arc::clone(&self.memory.overdraft).acquire_owned() => {
                    self.state.lock().use_overdraft(Arc::new(permit))
                }
            };
            self.state.lock().awaited = Some(reservation);
        })
    }
}
