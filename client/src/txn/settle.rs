//! Determines the outcome of a commit after its call has given up.

use futures::future::BoxFuture;
use quorate_proto::Tso;
use tracing::{debug, debug_span};

use super::{TxnError, TxnOutcome, TxnResult};
use crate::{
    base::{error::Error, trace::traced},
    dispatch::{client::Client, undetermined::UndeterminedCommit},
    placement::Timestamp,
};

/// The result of [`Client::settle`]. It is final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the transaction may have been rolled back"]
pub enum CommitOutcome {
    /// All writes are applied, at this commit timestamp.
    Committed(Timestamp),
    /// No write was or will be applied, so the transaction can be run again.
    RolledBack,
}

impl Client {
    /// Finds out whether the commit that failed with the [undetermined](TxnError::is_undetermined)
    /// `error` was applied. If it was not, this call ensures that it never will be. It tries for up
    /// to three times the operation deadline, and can be repeated.
    ///
    /// Call it on the client that ran the transaction or the atomic write, or on a clone. They
    /// remember the deciding keys of their latest undetermined commits, up to 16 MiB.
    ///
    /// ```no_run
    /// # async fn example(client: &quorate_client::Client) -> quorate_client::TxnResult<()> {
    /// use quorate_client::CommitOutcome;
    ///
    /// let is_booked = match client.transaction(|txn| async move { txn.put("seat", "Ada") }).await {
    ///     Ok(()) => true,
    ///     Err(error) if error.is_undetermined() => {
    ///         client.settle(&error).await? != CommitOutcome::RolledBack
    ///     }
    ///     Err(_) => false,
    /// };
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`TxnError::Undetermined`] again while the stores are unavailable. It stays undetermined if
    /// GC or a range deletion has removed the transaction's records, or if this client does not
    /// remember it. [`Error::InvalidArgument`] if `error` is not undetermined.
    pub async fn settle(&self, error: &TxnError) -> TxnResult<CommitOutcome> {
        let TxnError::Undetermined { start, .. } = *error else {
            let reason = format!("only an undetermined commit can be settled, not this: {error}");
            return Err(Error::InvalidArgument(reason).into());
        };
        let outcome = traced(debug_span!("settle", start_ts = %start), self.outcome_of(start));
        outcome.await.map_err(|cause| TxnError::Undetermined { start, cause })
    }

    fn outcome_of(&self, start: Timestamp) -> BoxFuture<'_, Result<CommitOutcome, String>> {
        Box::pin(async move {
            let start = Tso(start.as_u64());
            let UndeterminedCommit { primary, secondaries, known_gap_ts } =
                self.inner.undetermined.get(start).ok_or("this client does not remember it")?;
            let outcome = self.determine_outcome(start, &primary, &secondaries, known_gap_ts).await;
            debug!(?outcome, "checked the outcome");
            match outcome.map_err(|error| error.to_string())? {
                TxnOutcome::Committed(at) => {
                    Ok(CommitOutcome::Committed(Timestamp::from_u64(at.0)))
                }
                TxnOutcome::RolledBack => Ok(CommitOutcome::RolledBack),
                TxnOutcome::Alive { .. } => Err("the transaction still holds its locks".to_owned()),
            }
        })
    }
}
