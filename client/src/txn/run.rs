//! Transactions that are run until they succeed.

use std::{
    pin::pin,
    task::Poll,
    time::{Duration, Instant},
};

use quorate_proto::Tso;

use super::{PATIENCE, RESERVED, Transaction, TxnError, TxnResult};
use crate::{
    Client,
    backoff::{Backoff, BackoffKind},
};

impl Client {
    /// Runs `body` in a transaction and commits it. After a conflict, or another failure that left nothing
    /// behind and may pass ([`TxnError::is_retryable`]), it begins again from the start, for up to three
    /// deadlines ([`ClientOptions::deadline`](crate::ClientOptions::deadline)). So `body` may run several
    /// times, and should do nothing but work with its transaction. The commit takes effect at some moment
    /// within this call; where `body` only writes, that saves a round trip to placement.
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
    /// What `body` returned, or its commit. Where [`TxnError::is_undetermined`] is true the transaction may
    /// be committed, and was not run again; else nothing of it is applied.
    pub async fn transaction<T, F>(&self, body: impl Fn(Transaction) -> F) -> TxnResult<T>
    where
        F: Future<Output = TxnResult<T>>,
    {
        let begun = Instant::now();
        let allowed = self.inner.options.deadline.saturating_mul(PATIENCE);
        let mut backoff = Backoff::new(rand::random());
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
        let reserved = Tso(transaction.start().as_u64() + u64::from(RESERVED));
        let mut body = pin!(body(transaction.clone()));
        // Whoever waits may do so for another transaction, and would be surprised to commit before that.
        let (value, offer) = match futures::poll!(&mut body) {
            Poll::Ready(value) => (value?, Some(reserved)),
            Poll::Pending => (body.await?, None),
        };
        match transaction.commit_offering(offer).await {
            // The body has committed it, or rolled it back, itself.
            Ok(_) | Err(TxnError::Ended) => Ok(value),
            Err(error) => Err(error),
        }
    }
}
