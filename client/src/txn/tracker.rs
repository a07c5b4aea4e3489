//! Keeps the progress of a commit outside its future, so that it can be settled after a drop.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_proto::Tso;

use super::{CommitOutcome, TxnError, TxnResult};
use crate::{
    base::error::Error,
    dispatch::{
        client::Client,
        undetermined::{CommitProgress, TrackedCommit, UndeterminedCommit},
    },
    placement::Timestamp,
};

/// Finds out whether a transaction has committed, even if its future was dropped. Created by
/// [`Client::track_commit`], and cheap to clone.
#[derive(Clone, Debug)]
pub struct CommitTracker {
    client: Client,
    state: Arc<Mutex<TrackedCommit>>,
}

impl Client {
    /// Returns a clone for **one** transaction with its retries, or for one atomic, blind or
    /// sequence write, and the tracker of its commit. Once that may have committed or is being
    /// settled, further commits of the clone fail with [`Error::InvalidArgument`].
    ///
    /// ```no_run
    /// # async fn example(client: &quorate_client::Client) -> quorate_client::TxnResult<()> {
    /// # let cancelled = Box::pin(async {});
    /// use futures::future::select;
    ///
    /// let (client, tracker) = client.track_commit();
    /// let booking = client.transaction(|txn| async move { txn.put("seat", "Ada") });
    /// select(Box::pin(booking), cancelled).await;
    /// println!("{:?}", tracker.settle().await?);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn track_commit(&self) -> (Client, CommitTracker) {
        let state = Arc::<Mutex<TrackedCommit>>::default();
        let client = self.clone_with(|inner| inner.tracked_commit = Some(Arc::clone(&state)));
        (client.clone(), CommitTracker { client, state })
    }

    /// Tells the tracker, if any, that the transaction `start` is about to send a prewrite. Fails if
    /// it must not.
    pub(super) fn track_prewrite(
        &self,
        start: Tso,
        record: impl FnOnce() -> UndeterminedCommit,
    ) -> TxnResult<()> {
        let Some(state) = &self.inner.tracked_commit else { return Ok(()) };
        let mut state = state.lock();
        let may_send = match state.progress {
            CommitProgress::NotApplied => !state.is_closed,
            CommitProgress::Sent(sent, _) => sent == start,
            CommitProgress::Committed(_) => false,
        };
        if !may_send {
            let reason = "this client's tracked commit is already sent or settled; call \
                          `track_commit` for each transaction";
            return Err(Error::InvalidArgument(reason.to_owned()).into());
        }
        state.progress = CommitProgress::Sent(start, record());
        Ok(())
    }

    /// Tells the tracker, if any, the commit timestamp of the transaction `start`, or that it has
    /// none.
    pub(super) fn track_result(&self, start: Tso, result: Result<Option<Tso>, &TxnError>) {
        let Some(state) = &self.inner.tracked_commit else { return };
        let mut state = state.lock();
        if matches!(state.progress, CommitProgress::Sent(sent, _) if sent == start) {
            state.progress = match result {
                Ok(Some(at)) => CommitProgress::Committed(at),
                Err(error) if error.is_undetermined() => return,
                Ok(None) | Err(_) => CommitProgress::NotApplied,
            };
        }
    }
}

impl CommitTracker {
    /// Returns false if no request so far can commit the transaction. That is final once its future
    /// has ended or was dropped.
    pub fn may_have_committed(&self) -> bool {
        !matches!(self.state.lock().progress, CommitProgress::NotApplied)
    }

    /// Like [`Client::settle`], at any point of the transaction: unless it has committed, it never
    /// will. A transaction without writes or locks counts as rolled back.
    ///
    /// # Errors
    /// [`TxnError::Undetermined`] while the cluster is unavailable: repeat the call.
    pub async fn settle(&self) -> TxnResult<CommitOutcome> {
        let progress = {
            let mut state = self.state.lock();
            state.is_closed = true;
            state.progress.clone()
        };
        let (start, commit) = match progress {
            CommitProgress::NotApplied => return Ok(CommitOutcome::RolledBack),
            CommitProgress::Committed(at) => {
                return Ok(CommitOutcome::Committed(Timestamp::from_u64(at.0)));
            }
            CommitProgress::Sent(start, commit) => (start, commit),
        };
        let outcome = self.client.for_cleanup().outcome_of(start, commit).await?;
        match outcome {
            CommitOutcome::Committed(at) => {
                self.client.track_result(start, Ok(Some(Tso(at.as_u64()))));
            }
            CommitOutcome::RolledBack => self.client.track_result(start, Ok(None)),
            CommitOutcome::Unknown { .. } => {}
        }
        Ok(outcome)
    }
}
