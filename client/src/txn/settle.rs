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

/// The result of [`Client::settle`]. `Committed` and `RolledBack` are final.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the transaction may have been rolled back"]
pub enum CommitOutcome {
    /// All writes are applied, at this commit timestamp. For a sequence, it is the first value's.
    Committed(Timestamp),
    /// No write was or will be applied, so the transaction can be run again.
    RolledBack,
    /// This client cannot find out: GC or a range deletion has removed the transaction's records,
    /// or the client does not remember it or may not read it.
    Unknown {
        /// The cause, for a log.
        reason: String,
    },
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
    /// let result = client.transaction(|txn| async move { txn.put("seat", "Ada") }).await;
    /// if let Err(error) = &result
    ///     && error.is_undetermined()
    /// {
    ///     match client.settle(error).await? {
    ///         CommitOutcome::Committed(at) => println!("booked at {at}"),
    ///         CommitOutcome::RolledBack => println!("not booked"),
    ///         CommitOutcome::Unknown { reason } => println!("check the seat: {reason}"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`TxnError::Undetermined`] again while the cluster is unavailable: repeat the call.
    /// [`Error::InvalidArgument`] if `error` is not undetermined.
    pub async fn settle(&self, error: &TxnError) -> TxnResult<CommitOutcome> {
        let TxnError::Undetermined { start, .. } = *error else {
            let reason = format!("only an undetermined commit can be settled, not this: {error}");
            return Err(Error::InvalidArgument(reason).into());
        };
        let start = Tso(start.as_u64());
        let Some(commit) = self.inner.undetermined.get(start) else {
            let reason = "this client does not remember the transaction".to_owned();
            return Ok(CommitOutcome::Unknown { reason });
        };
        self.outcome_of(start, commit).await
    }

    /// Settles a commit. Fails as undetermined if a later call may succeed.
    pub(super) fn outcome_of(
        &self,
        start: Tso,
        UndeterminedCommit { primary, secondaries, known_gap_ts }: UndeterminedCommit,
    ) -> BoxFuture<'_, TxnResult<CommitOutcome>> {
        let undetermined =
            move |cause| TxnError::Undetermined { start: Timestamp::from_u64(start.0), cause };
        let settle = Box::pin(async move {
            let outcome = self.determine_outcome(start, &primary, &secondaries, known_gap_ts).await;
            debug!(?outcome, "checked the outcome");
            match outcome {
                Ok(TxnOutcome::Committed(at)) => {
                    Ok(CommitOutcome::Committed(Timestamp::from_u64(at.0)))
                }
                Ok(TxnOutcome::RolledBack) => Ok(CommitOutcome::RolledBack),
                Ok(TxnOutcome::Alive { .. }) => {
                    Err(undetermined("the transaction still holds its locks".to_owned()))
                }
                Err(error) if error.is_retryable() || error.is_undetermined() => {
                    Err(undetermined(error.to_string()))
                }
                Err(error) => Ok(CommitOutcome::Unknown { reason: error.to_string() }),
            }
        });
        traced(debug_span!("settle", start_ts = start.0), settle)
    }
}
