//! The retry loop for whole transactions.

use std::{
    pin::pin,
    task::Poll,
    time::{Duration, Instant},
};

use quorate_proto::Tso;

use super::{DEADLINE_MULTIPLIER, RESERVED_TIMESTAMPS, Transaction, TxnError, TxnResult};
use crate::{
    Client,
    backoff::{BackoffKind, RetryDelays},
};

impl Client {
    /// Runs `body` in a transaction and commits it. After a conflict or another retryable error
    /// ([`TxnError::is_retryable`]), it runs `body` again in a new transaction, for up to three
    /// deadlines ([`ClientOptions::deadline`](crate::ClientOptions::deadline)). `body` should
    /// therefore have no side effects outside its transaction. The commit takes effect at some
    /// point during this call, which saves a round trip to placement if `body` only writes.
    ///
    /// ```no_run
    /// # async fn example(client: &quorate_client::Client) -> quorate_client::TxnResult<()> {
    /// use quorate_client::TxnError;
    ///
    /// let seat = "hall/row 7/seat 12";
    /// client
    ///     .transaction(|txn| async move {
    ///         if txn.get(seat).await?.is_some() {
    ///             return Err(TxnError::stop("the seat is taken"));
    ///         }
    ///         txn.put(seat, "Ada")
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of `body` or of the commit. If [`TxnError::is_undetermined`] is true, the
    /// transaction may have committed and was not retried. Otherwise none of its writes are
    /// applied.
    pub async fn transaction<T, F>(&self, body: impl Fn(Transaction) -> F) -> TxnResult<T>
    where
        F: Future<Output = TxnResult<T>>,
    {
        let begun = Instant::now();
        let allowed = self.inner.options.deadline.saturating_mul(DEADLINE_MULTIPLIER);
        let mut backoff = RetryDelays::new(rand::random());
        loop {
            let error = match self.run_once(&body).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let wait = backoff.next(BackoffKind::Ordinary, Duration::ZERO);
            if !error.is_retryable() || begun.elapsed() + wait >= allowed {
                return Err(error);
            }
            tokio::time::sleep(wait).await;
        }
    }

    async fn run_once<T, F>(&self, body: &impl Fn(Transaction) -> F) -> TxnResult<T>
    where
        F: Future<Output = TxnResult<T>>,
    {
        let transaction = self.begin().await?;
        let reserved = Tso(transaction.start().as_u64() + u64::from(RESERVED_TIMESTAMPS));
        let mut body = pin!(body(transaction.clone()));
        // A body that suspends may be waiting for another transaction and must commit after it, so
        // it cannot use the reserved timestamp.
        let (value, offer) = match futures::poll!(&mut body) {
            Poll::Ready(value) => (value?, Some(reserved)),
            Poll::Pending => (body.await?, None),
        };
        match transaction.commit_offering(offer).await {
            // `Ended` means that the body itself committed or rolled back.
            Ok(_) | Err(TxnError::Ended) => Ok(value),
            Err(error) => Err(error),
        }
    }
}
