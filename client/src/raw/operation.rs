//! Named writes: a user-chosen idempotency key deduplicates a write across calls and processes.

use std::ops::ControlFlow;
use std::{fmt, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use quorate_proto::KeyRange;
use quorate_proto::limits::MAX_OPERATION_NAME_BYTES;
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::raw::OperationRequest;
use quorate_proto::wire::raw::operation_response::Status;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::single::{Swap, ttl_to_seconds};
use crate::{
    base::{
        bytes::IntoBytes,
        category::ErrorCategory,
        error::{Error, Result},
        limits::check_key,
        options::ReadFrom,
        range::only,
    },
    dispatch::{client::Client, execute::RegionLookup},
    idempotency,
    transport::{
        command::{self, RequestMode, StoreResponse},
        lane::{AttemptDeadline, Outcome},
    },
};

/// A write with a user-chosen idempotency key, such as an order id. If any client repeats it within
/// 20 minutes, it changes nothing and returns the original result. A name identifies one write: a
/// region rejects a different write with a name that it already knows. Each region records names
/// separately, so reusing a name for a key in another region may go undetected.
///
/// The write methods and their errors are the same as those of [`Client`].
#[derive(Clone)]
pub struct Operation {
    client: Client,
    name: String,
}

impl fmt::Debug for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operation").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The progress of an [`Operation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationStatus {
    /// No region has a record of the write: it has not arrived, was rejected, was lost in a leader
    /// change, or is older than 20 minutes.
    Unknown,
    /// The write is in some replica's log, but is not known to be on a quorum.
    Pending,
    /// The write is in the logs of a quorum, but is not applied yet.
    Replicated,
    /// The write was applied without effect: a compare-and-swap found another value, or an
    /// increment overflowed or found a value that is not a decimal integer.
    Failed,
    /// The write was applied.
    Committed,
}

impl Client {
    /// Returns a handle for the write named `name`, which must have 1 to 255 bytes.
    pub fn operation(&self, name: impl Into<String>) -> Operation {
        Operation { client: self.clone(), name: name.into() }
    }
}

impl Operation {
    /// Runs [`Client::put`] at most once for this name.
    pub async fn put<K, V>(&self, key: impl IntoBytes<K>, value: impl IntoBytes<V>) -> Result<()> {
        let key = key.into_owned_bytes();
        let write =
            self.client.inner.put(Some(self.name()?), key.clone(), value.into_owned_bytes(), 0);
        self.qualify(&key, write.await).await
    }

    /// Runs [`Client::put_with_ttl`] at most once for this name.
    pub async fn put_with_ttl<K, V>(
        &self,
        key: impl IntoBytes<K>,
        value: impl IntoBytes<V>,
        ttl: Duration,
    ) -> Result<()> {
        let key = key.into_owned_bytes();
        let write = self.client.inner.put(
            Some(self.name()?),
            key.clone(),
            value.into_owned_bytes(),
            ttl_to_seconds(ttl)?,
        );
        self.qualify(&key, write.await).await
    }

    /// Runs [`Client::delete`] at most once for this name.
    pub async fn delete<K>(&self, key: impl IntoBytes<K>) -> Result<()> {
        self.client.inner.delete(Some(self.name()?), key.into_owned_bytes()).await
    }

    /// Runs [`Client::compare_and_swap`] at most once for this name.
    pub async fn compare_and_swap<K, V>(
        &self,
        key: impl IntoBytes<K>,
        expected: Option<Bytes>,
        value: impl IntoBytes<V>,
    ) -> Result<Swap> {
        self.swap(key.into_owned_bytes(), expected, value.into_owned_bytes(), 0).await
    }

    /// Runs [`Client::compare_and_swap_with_ttl`] at most once for this name.
    pub async fn compare_and_swap_with_ttl<K, V>(
        &self,
        key: impl IntoBytes<K>,
        expected: Option<Bytes>,
        value: impl IntoBytes<V>,
        ttl: Duration,
    ) -> Result<Swap> {
        let (key, value) = (key.into_owned_bytes(), value.into_owned_bytes());
        self.swap(key, expected, value, ttl_to_seconds(ttl)?).await
    }

    async fn swap(
        &self,
        key: Bytes,
        expected: Option<Bytes>,
        value: Bytes,
        ttl: u64,
    ) -> Result<Swap> {
        let write = self.client.inner.swap(Some(self.name()?), key.clone(), expected, value, ttl);
        self.qualify(&key, write.await).await
    }

    /// Runs [`Client::compare_and_delete`] at most once for this name.
    pub async fn compare_and_delete<K, V>(
        &self,
        key: impl IntoBytes<K>,
        expected: impl IntoBytes<V>,
    ) -> Result<Swap> {
        let (key, expected) = (key.into_owned_bytes(), expected.into_owned_bytes());
        self.client.inner.delete_if(Some(self.name()?), key, expected).await
    }

    /// Runs [`Client::increment`] at most once for this name.
    pub async fn increment<K>(&self, key: impl IntoBytes<K>, by: i64) -> Result<i64> {
        self.add(key.into_owned_bytes(), by, 0).await
    }

    /// Runs [`Client::increment_with_ttl`] at most once for this name.
    pub async fn increment_with_ttl<K>(
        &self,
        key: impl IntoBytes<K>,
        by: i64,
        ttl: Duration,
    ) -> Result<i64> {
        self.add(key.into_owned_bytes(), by, ttl_to_seconds(ttl)?).await
    }

    async fn add(&self, key: Bytes, by: i64, ttl: u64) -> Result<i64> {
        let write = self.client.inner.increment(Some(self.name()?), key.clone(), by, ttl);
        self.qualify(&key, write.await).await
    }

    /// Returns the status by querying every region. [`Self::status_at`] is cheaper if the key is
    /// known.
    ///
    /// # Errors
    /// As [`Client::get`], if no replica has the write and some region has no responsive leader.
    pub async fn status(&self) -> Result<OperationStatus> {
        self.status_in(KeyRange::default()).await
    }

    /// Returns the status by querying only the region of the written key.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn status_at(&self, key: impl AsRef<[u8]>) -> Result<OperationStatus> {
        check_key(key.as_ref())?;
        self.status_in(only(key)).await
    }

    /// Replaces a refusal for lack of space if an earlier call may have been applied. A store refuses
    /// before it looks for the name.
    async fn qualify<T>(&self, key: &[u8], result: Result<T>) -> Result<T> {
        let Err(error) = result else { return result };
        let lacks_space =
            matches!(error.category(), ErrorCategory::DiskFull | ErrorCategory::QuotaExceeded);
        if !lacks_space || matches!(self.status_at(key).await, Ok(OperationStatus::Unknown)) {
            return Err(error);
        }
        let cause = format!("an earlier call with this name may have been applied; {error}");
        Err(Error::Undetermined { operation: "named write", cause })
    }

    async fn status_in(&self, keys: KeyRange) -> Result<OperationStatus> {
        // The id of a named operation carries the name in its `client` field.
        let client = idempotency::named(self.name()?, 0).client;
        let make_request = |context| {
            RequestCmd::Operation(OperationRequest {
                context: Some(context),
                client: client.clone(),
                sequence: 0,
            })
        };
        let mut status = self.query_replicas(&keys, &make_request).await?;
        if status == OperationStatus::Unknown {
            // Only leaders can confirm that the write does not exist.
            let on_response = |response: &StoreResponse| {
                status = status.max(parse(response)?);
                Some(ControlFlow::Continue(()))
            };
            self.client
                .inner
                .read_regions(
                    "status",
                    ReadFrom::Leader,
                    &keys,
                    |_, context| make_request(context),
                    on_response,
                )
                .await?;
        }
        Ok(status)
    }

    /// Returns the most advanced status on any replica. This needs no quorum, which matters because
    /// operations stay pending when the quorum is lost.
    async fn query_replicas(
        &self,
        keys: &KeyRange,
        make_request: &(dyn Fn(Context) -> RequestCmd + Sync),
    ) -> Result<OperationStatus> {
        let inner = &self.client.inner;
        let routes = stream::try_unfold(Some(keys.start.clone()), |from| async move {
            let Some(from) = from else { return Ok(None) };
            let mut attempt = inner.read_retry_state("status", ReadFrom::Leader);
            let route = inner.route(&mut attempt, &RegionLookup::At(from)).await?;
            let end = Some(route.region.range.end.clone()).filter(|end| keys.can_split_at(end));
            Ok::<_, Error>(Some((route, end)))
        });
        let region_statuses = routes.boxed().map_ok(|route| async move {
            let wait =
                inner.options.read_attempt.min(inner.options.deadline).min(Duration::from_secs(1));
            let responses = route.region.peers.iter().map(|peer| {
                let request =
                    make_request(command::context(&route, *peer, RequestMode::Stale(wait)));
                async move {
                    let (bytes, end) = (command::size(&request), inner.io.now() + wait);
                    let deadline = AttemptDeadline { attempt: end, operation: end };
                    let sent = inner.io.send(peer.store, request, bytes, deadline);
                    let Outcome::Response(response) = sent.await else { return None };
                    parse(&response)
                }
            });
            Ok(join_all(responses)
                .await
                .into_iter()
                .flatten()
                .fold(OperationStatus::Unknown, Ord::max))
        });
        // Unless the stream is boxed, the compiler cannot prove that the caller's future is `Send`.
        let mut region_statuses =
            region_statuses.try_buffer_unordered(inner.options.batch_concurrency.max(1)).boxed();
        let mut max = OperationStatus::Unknown;
        while max < OperationStatus::Failed
            && let Some(status) = region_statuses.next().await
        {
            max = max.max(status?);
        }
        Ok(max)
    }

    fn name(&self) -> Result<&str> {
        match self.name.len() {
            1..=MAX_OPERATION_NAME_BYTES => Ok(&self.name),
            bytes => Err(Error::InvalidArgument(format!(
                "the operation name has {bytes} bytes; it must have 1 to {MAX_OPERATION_NAME_BYTES}"
            ))),
        }
    }
}

fn parse(response: &StoreResponse) -> Option<OperationStatus> {
    let ResponseCmd::Operation(response) = response.other()? else { return None };
    Some(match response.status() {
        Status::Unknown => OperationStatus::Unknown,
        Status::Pending => OperationStatus::Pending,
        Status::Replicated => OperationStatus::Replicated,
        Status::Committed => OperationStatus::Committed,
        Status::Failed => OperationStatus::Failed,
    })
}
