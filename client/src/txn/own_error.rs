//! Transactions whose body returns the application's own error type.
//!
//! The SDK cannot look into such an error. Instead, a transaction remembers whether one of its
//! calls has failed in a way that another attempt may avoid.

use parking_lot::Mutex;

use super::{Transaction, TxnError, TxnResult, TxnShared};
use crate::dispatch::client::Client;

impl Client {
    /// Like [`Self::transaction`], for a `body` with the application's own error type, which can be
    /// any type that `?` converts a [`TxnError`] to.
    ///
    /// An error of `body` rolls the transaction back and is returned as it is. But if it follows a
    /// [retryable](TxnError::is_retryable) failure of a call on the transaction, such as a
    /// conflict, `body` runs again. The failure of any other call, such as a raw read, is not
    /// retried.
    ///
    /// ```no_run
    /// use quorate_client::{Client, TxnError};
    ///
    /// #[derive(Debug, thiserror::Error)]
    /// enum BookingError {
    ///     #[error("the seat is taken")]
    ///     Taken,
    ///     #[error(transparent)]
    ///     Database(#[from] TxnError),
    /// }
    ///
    /// async fn book(client: &Client, seat: &str) -> Result<(), BookingError> {
    ///     client
    ///         .try_transaction(|txn| async move {
    ///             if txn.get(&seat).await?.is_some() {
    ///                 return Err(BookingError::Taken);
    ///             }
    ///             Ok(txn.put(&seat, "Ada")?)
    ///         })
    ///         .await
    /// }
    /// ```
    ///
    /// # Errors
    /// The error of `body` in the last attempt, or else the converted error of
    /// [`Self::transaction`].
    pub async fn try_transaction<T, E, F>(&self, body: impl Fn(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<TxnError>,
    {
        let last_error = &Mutex::new(None);
        let attempt = |txn: Transaction| {
            let result = body(txn.clone());
            async move {
                result.await.map_err(|error| {
                    *last_error.lock() = Some(error);
                    let cause = txn.shared.retry_cause.lock().take();
                    cause.unwrap_or_else(|| TxnError::stop("the closure returned an error"))
                })
            }
        };
        let result = self.run_attempts(attempt, || drop(last_error.lock().take())).await;
        result
            .map(|(value, _)| value)
            .map_err(|error| last_error.lock().take().unwrap_or_else(|| error.into()))
    }
}

impl TxnShared {
    /// Remembers the failure of a read. Once a commit has begun, only its own result counts.
    pub(super) fn observe<T>(&self, result: TxnResult<T>) -> TxnResult<T> {
        if let Err(error) = &result
            && let Some(_open) = &*self.open.lock()
        {
            self.remember(error);
        }
        result
    }

    /// Remembers the failure of a commit that the body has started itself.
    pub(super) fn observe_commit<T>(&self, result: TxnResult<T>) -> TxnResult<T> {
        result.inspect_err(|error| self.remember(error))
    }

    fn remember(&self, error: &TxnError) {
        if error.is_retryable() {
            *self.retry_cause.lock() = Some(error.clone());
        }
    }
}
