//! Bulk ingestion: uploads sorted records one region at a time, to be ingested as files.

use std::time::Duration;
use std::{
    fmt,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use prost::Message as _;
use quorate_proto::limits::PAIR_OVERHEAD;
use quorate_proto::metadata::UPLOAD_ID;
use quorate_proto::wire::ingest::ingest_chunk::Part;
use quorate_proto::wire::ingest::ingest_client::IngestClient;
use quorate_proto::wire::ingest::{IngestChunk, IngestHeader, IngestRecord, IngestRecords};
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::{StoreId, memcomparable};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};

use crate::{
    base::{
        error::{Error, Result},
        record::BulkRecord,
    },
    connection::{
        link::Link,
        path::{PathHealth, TICK},
    },
    dispatch::client::Client,
};

const OPERATION: &str = "ingest";
/// Approximate message size. A message of this size stays in the CPU cache while it is copied from
/// buffer to buffer.
const CHUNK_BYTES: usize = 128 * 1024;
/// Timeout of each step of an upload. It exceeds the store's own timeouts.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// Loads many keys at a fraction of the cost of ordinary writes. It is worthwhile if each region
/// receives at least a few MiB.
///
/// It requires the `admin` role, **all** replicas of each region to be available, and no watch on
/// those regions. It is not isolated from transactions, so do not run any on these keys meanwhile.
/// After an error, the keys of some regions may have been written: drop the `Ingestion`, then start
/// again or fall back to ordinary writes. The same holds if the future of [`Self::add`] is dropped,
/// after which all calls fail.
pub struct Ingestion {
    client: Client,
    transactional: bool,
    upload: Option<RegionUpload>,
    /// True while `add` runs. Dropping its future discards the upload, with any earlier records.
    is_adding: bool,
}

impl fmt::Debug for Ingestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ingestion")
            .field("transactional", &self.transactional)
            .finish_non_exhaustive()
    }
}

/// The upload stream to one region's leader.
struct RegionUpload {
    /// The region's end key.
    end: Bytes,
    parts: mpsc::Sender<Part>,
    call: BoxFuture<'static, Result<()>>,
}

impl Ingestion {
    /// Creates an ingestion of raw keys. Each record may have an expiry time.
    pub fn raw(client: &Client) -> Self {
        Self { client: client.clone(), transactional: false, upload: None, is_adding: false }
    }

    /// Creates an ingestion of transactional keys.
    pub fn transactional(client: &Client) -> Self {
        Self { transactional: true, ..Self::raw(client) }
    }

    /// Sends records. Their keys must be ascending and greater than all keys added before.
    ///
    /// # Errors
    /// [`Error::Refused`] with a store's reason; [`Error::Unavailable`]; [`Error::Undetermined`].
    pub async fn add(&mut self, records: Vec<BulkRecord>) -> Result<()> {
        self.check_not_cancelled()?;
        self.is_adding = true;
        let result = self.send(records).await;
        self.is_adding = false;
        result
    }

    async fn send(&mut self, records: Vec<BulkRecord>) -> Result<()> {
        let mut records = records.into_iter();
        while let Some(first) = records.as_slice().first() {
            let mut upload = match self.upload.take() {
                Some(upload) => upload,
                None => self.open(self.routing_key(first)).await?,
            };
            let (rest, mut bytes) = (records.as_slice(), 0);
            let records_in_region = rest
                .partition_point(|it| upload.end.is_empty() || self.routing_key(it) < upload.end);
            if !upload.end.is_empty() && self.routing_key(first) >= upload.end {
                upload.finish().await?;
                continue;
            }
            let fitting = rest[..records_in_region].iter().take_while(|record| {
                bytes += record.size() + PAIR_OVERHEAD;
                bytes <= CHUNK_BYTES
            });
            let count = fitting.count().max(1);
            let wire =
                |BulkRecord { key, value, expires_ms }| IngestRecord { key, value, expires_ms };
            let chunk = IngestRecords { records: records.by_ref().take(count).map(wire).collect() };
            upload.send(Part::Records(chunk.encode_to_vec().into())).await?;
            self.upload = Some(upload);
        }
        Ok(())
    }

    /// Waits until all added records are applied.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub async fn finish(self) -> Result<()> {
        self.check_not_cancelled()?;
        match self.upload {
            Some(upload) => upload.finish().await,
            None => Ok(()),
        }
    }

    fn check_not_cancelled(&self) -> Result<()> {
        if self.is_adding {
            let cause = "an earlier call was cancelled; start a new ingestion".to_owned();
            return Err(Error::Undetermined { operation: OPERATION, cause });
        }
        Ok(())
    }

    /// Returns the key in the encoding of region boundaries.
    fn routing_key(&self, record: &BulkRecord) -> Bytes {
        match self.transactional {
            true => memcomparable::encode(&record.key).into(),
            false => record.key.clone(),
        }
    }

    async fn open(&mut self, key: Bytes) -> Result<RegionUpload> {
        // An upload that starts at the same key repeats this one.
        let id = BuildHasherDefault::<DefaultHasher>::default().hash_one(&key);
        // Bypass the route cache, because each upload changes the region's epoch.
        let found = self.client.placement().get_region(key).await?;
        let (leader, region) = (found.leader()?, found.region);
        let channel = self.client.inner.io.directory().dial(leader.store).await;
        let channel =
            channel.map_err(|last| Error::Unavailable { what: leader.store.to_string(), last })?;
        let (parts, queued) = mpsc::channel(2);
        let chunks = ReceiverStream::new(queued).map(|part| IngestChunk { part: Some(part) });
        let mut request = Request::new(chunks);
        request.metadata_mut().insert(UPLOAD_ID, id.into());
        let client = self.client.clone();
        let call = async move {
            let mut service = IngestClient::new(channel.clone());
            tokio::select! {
                biased;
                loaded = service.load(request) => loaded.map(drop).map_err(status_to_error),
                () = until_cut(&client, leader.store, &channel) => Err(no_response()),
            }
        };
        let mut upload = RegionUpload { end: region.range.end.clone(), parts, call: call.boxed() };
        let context = Some(Context {
            region_id: region.id.0,
            region_epoch: Some(region.epoch.into()),
            peer: Some(leader.into()),
            ..Context::default()
        });
        let header =
            IngestHeader { context, transactional: self.transactional, ..IngestHeader::default() };
        upload.send(Part::Header(Box::new(header))).await?;
        Ok(upload)
    }
}

impl RegionUpload {
    async fn send(&mut self, part: Part) -> Result<()> {
        let sent = async {
            tokio::select! {
                Ok(()) = self.parts.send(part) => Ok(()),
                ended = &mut self.call => ended.and(Err(no_response())),
            }
        };
        timeout(STEP_TIMEOUT, sent).await.map_err(|_| no_response())?
    }

    async fn finish(mut self) -> Result<()> {
        self.send(Part::End(true)).await?;
        drop(self.parts);
        timeout(STEP_TIMEOUT, self.call).await.map_err(|_| no_response())?
    }
}

/// Waits until `store` is silent on `link` but responds on another path, and closes the link.
async fn until_cut(client: &Client, store: StoreId, link: &Link) {
    let is_silent = || link.state().health == PathHealth::Silent;
    loop {
        tokio::time::sleep(TICK).await;
        if is_silent()
            && let Ok(other) = client.inner.io.directory().dial(store).await
        {
            if other.relay() != link.relay() && is_silent() {
                return link.retire();
            }
            // The store or the link is only slow.
            link.until(|state| state.health != PathHealth::Silent).await;
        }
    }
}

fn no_response() -> Error {
    status_to_error(Status::unknown("no response from the store"))
}

fn status_to_error(status: Status) -> Error {
    let message = status.message().to_owned();
    match status.code() {
        Code::FailedPrecondition
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented => Error::Refused { operation: OPERATION, reason: message },
        _ => Error::Undetermined { operation: OPERATION, cause: message },
    }
}
