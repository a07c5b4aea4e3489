//! How a transactional request that may change something goes through a store, step by step.
//!
//! As in [`serving`](super::serving), a request is a value: what happened comes in, what is to be done
//! next comes out. Any time may pass between two steps, and anything may happen.
//!
//! ```text
//! advance ─┬─► Wait (somebody else has its keys) ── advance
//!          ├─► Stamp ── dated ─┐
//!          ├─► Propose ◄───────┘ ── ended ─┬─► Answer
//!          ├─► Confirm ── confirmed ───────┴─► Again (the next page, or a closed table) ── advance
//!          └─► End (somebody whose client is gone) ── advance
//! ```
//!
//! What it decides is replicated as a command that counts only in the term and at the version of the
//! region under which it had the latches of all its keys ([`scheduler`]). So nobody has to be asked whether
//! this store still leads before something is proposed; a leader of before proposes in vain.
//!
//! Whoever waits for a lock is called when that key changes, those who came first ahead of the others, and waits
//! for a second at most. Where somebody has held it for a moment, placement's leader is asked whether the two wait
//! for each other: it hears of such waits from all stores.

mod abandoned;
mod ask;
mod chores;
mod lock_pages;
mod published;
mod scheduler;
mod task;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_consensus::engine::Engine;
use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_wire::kvrpcpb::LockInfo;

pub(super) use self::ask::{Locked, TxnCommand};
pub(super) use self::chores::found;
pub use self::chores::{Chore, LOCK_BATCH};
pub use self::published::Published;
pub use self::scheduler::Leadership;
use self::scheduler::TxnScheduler;
pub use self::task::TxnTask;
use super::directory::RegionDirectory;
use super::serving::RequestResult;
use super::txn::Wait;

/// What transactional requests share. `W` is how a request that waits is called: see [`TxnStep::Wait`].
pub struct Transactions<W> {
    directory: Arc<RegionDirectory>,
    engine: Arc<dyn Engine>,
    published: Arc<Published>,
    scheduler: Mutex<TxnScheduler<W>>,
}

/// What is to be done next about a request.
#[derive(Debug)]
pub enum TxnStep {
    /// [`TxnTask::advance`] once more.
    Again,
    /// The same, in a thread that may wait for the disk.
    Elsewhere,
    /// The same, once its `W` is called. It may be called in vain.
    Wait,
    /// The same, and at that moment in any case. Meanwhile placement is to be asked whether the wait is part of a
    /// circle, if one is named: [`TxnTask::deadlocked`].
    WaitUntil(Instant, Option<Wait>),
    /// Ask placement for a timestamp, and for none that was asked for before: [`TxnTask::dated`].
    Stamp,
    /// Renew the lease of the region, if one is named, and read the clock: [`TxnTask::confirmed`].
    Confirm(Option<RegionId>),
    /// Into the log of the region. What becomes of it: [`TxnTask::ended`].
    Propose(RegionId, Bytes),
    /// Find out what became of the transaction with this lock of its primary, and release all of its locks.
    /// Then [`TxnTask::advance`], whether that worked or not.
    End(Box<LockInfo>),
    /// Tell the client.
    Answer(RequestResult),
}

impl<W: Clone> Transactions<W> {
    /// Of a store. `published` is what its reads look at.
    pub fn new(
        directory: Arc<RegionDirectory>,
        engine: Arc<dyn Engine>,
        published: Arc<Published>,
    ) -> Self {
        let scheduler = Mutex::new(TxnScheduler::new(Arc::clone(&published)));
        Self { directory, engine, published, scheduler }
    }

    /// `called` hears of the next change in the region. A read that has met something waits so; it looks
    /// once more after this. False where nobody is at work there: what it has met is left of a command of
    /// which nobody knows what became. [`Chore::Open`] finds that out.
    pub fn watch(&self, region: RegionId, called: W) -> bool {
        self.scheduler.lock().watch(region, called)
    }
}
