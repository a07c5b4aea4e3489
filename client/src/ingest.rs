//! Sorted records into a cluster as files, region after region.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use prost::Message as _;
use quorate_proto::wire::ingest::{
    IngestChunk, IngestHeader, IngestRecord, IngestRecords, ingest_chunk::Part,
    ingest_client::IngestClient,
};
use quorate_proto::{limits::PAIR_OVERHEAD, memcomparable, wire::kvrpcpb::Context};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::{Client, Error, Result, bulk::BulkRecord};

const OPERATION: &str = "ingest";
/// About how many bytes a message has: it stays in the processor's cache from one copy to the next.
const CHUNK_BYTES: usize = 128 * 1024;
/// For each step; longer than a store waits for its own.
const PATIENCE: Duration = Duration::from_secs(90);

/// Sets many keys at a fraction of what writes cost. Worth it from some MiB for each region on.
///
/// It takes the role `admin`, **all** replicas of each region, and regions that nobody watches. It is not
/// isolated from transactions: keep them away from these keys meanwhile. After an error, the keys of some
/// regions may be set: drop it, and begin anew or fall back on writes.
pub struct Ingestion {
    client: Client,
    transactional: bool,
    upload: Option<RegionUpload>,
}

/// The stream to one region's leader.
struct RegionUpload {
    /// Of the region.
    end: Bytes,
    parts: mpsc::Sender<Part>,
    call: BoxFuture<'static, Result<()>>,
}

impl Ingestion {
    /// Of raw keys, with their expiry.
    pub fn raw(client: &Client) -> Self {
        Self { client: client.clone(), transactional: false, upload: None }
    }

    /// Of transactional keys.
    pub fn transactional(client: &Client) -> Self {
        Self { transactional: true, ..Self::raw(client) }
    }

    /// Sends records whose keys ascend, and lie above all that were added before.
    ///
    /// # Errors
    /// [`Error::Refused`] with a store's reason; [`Error::Unavailable`]; [`Error::Undetermined`].
    pub async fn add(&mut self, records: Vec<BulkRecord>) -> Result<()> {
        let mut records = records.into_iter();
        while let Some(first) = records.as_slice().first() {
            let mut upload = match self.upload.take() {
                Some(upload) => upload,
                None => self.open(self.stored(first)).await?,
            };
            let (rest, mut bytes) = (records.as_slice(), 0);
            let inside =
                rest.partition_point(|it| upload.end.is_empty() || self.stored(it) < upload.end);
            if !upload.end.is_empty() && self.stored(first) >= upload.end {
                upload.finish().await?;
                continue;
            }
            let fitting = rest[..inside].iter().take_while(|record| {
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

    /// Returns once all that was added is applied.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub async fn finish(self) -> Result<()> {
        match self.upload {
            Some(upload) => upload.finish().await,
            None => Ok(()),
        }
    }

    /// The key as regions know it.
    fn stored(&self, record: &BulkRecord) -> Bytes {
        match self.transactional {
            true => memcomparable::encode(&record.key).into(),
            false => record.key.clone(),
        }
    }

    async fn open(&mut self, key: Bytes) -> Result<RegionUpload> {
        // Not from the cache: each upload changes the epoch.
        let found = self.client.placement().get_region(key).await?;
        let (leader, region) = (found.leader()?, found.region);
        let channel = self.client.inner.stores.directory().dial(leader.store).await;
        let (channel, _) =
            channel.map_err(|last| Error::Unavailable { what: leader.store.to_string(), last })?;
        let (parts, queued) = mpsc::channel(2);
        let chunks = ReceiverStream::new(queued).map(|part| IngestChunk { part: Some(part) });
        let call =
            async move { IngestClient::new(channel).load(chunks).await.map(drop).map_err(failed) };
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
                            ended = &mut self.call => ended.and(Err(unanswered())),
            }
        };
        timeout(PATIENCE, sent).await.map_err(|_| unanswered())?
    }

    async fn finish(mut self) -> Result<()> {
        self.send(Part::End(true)).await?;
        drop(self.parts);
        timeout(PATIENCE, self.call).await.map_err(|_| unanswered())?
    }
}

fn unanswered() -> Error {
    failed(Status::unknown("the store does not answer"))
}

fn failed(status: Status) -> Error {
    let words = status.message().to_owned();
    match status.code() {
        Code::FailedPrecondition
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented => Error::Refused { operation: OPERATION, reason: words },
        _ => Error::Undetermined { operation: OPERATION, cause: words },
    }
}
