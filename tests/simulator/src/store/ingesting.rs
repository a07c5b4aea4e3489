//! Carries out some puts by SST ingestion. This is invisible to clients, so the history must still
//! be linearizable.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::wire::command::IngestFiles;
use quorate_proto::wire::ingest::{IngestHeader, IngestRecord, IngestRecords};
use quorate_proto::wire::kvrpcpb::RawPutRequest;
use quorate_proto::{NodeId, RegionId};
use quorate_store::core::RegionError;
use quorate_store::core::replica::ingest::{self, IngestPlan};

use super::StoreRole;
use super::serving::{ServingJob, SimCaller};
use crate::event_queue::MS;
use crate::process::role::Host;
use crate::random::StreamId;

/// An ingestion whose SST files all replicas must *stage* (write to disk) before the leader
/// proposes it.
pub(crate) struct SimIngestion {
    pub(crate) leader: NodeId,
    pub(crate) plan: IngestPlan,
    pub(crate) records: Bytes,
    region: RegionId,
    caller: SimCaller,
}

impl StoreRole {
    /// Randomly turns a put into an ingestion. Returns false if it takes the normal write path.
    pub(super) fn begin_ingestion(
        &mut self,
        caller: SimCaller,
        request: &RawPutRequest,
        host: &mut Host<'_>,
    ) -> bool {
        let (cx, leader) = (&mut *host.cx, host.node);
        let RawPutRequest { context: Some(context), key, value, .. } = request else {
            return false;
        };
        if !(cx.settings.ingestion
            && context.api_version == 0
            && cx.net.faulty
            && cx.random_bool(StreamId::Services(leader), 0.1))
        {
            return false;
        }
        let header = IngestHeader {
            context: Some(*context),
            // Names the files. Unique among proposed ingestions, like a timestamp from placement.
            start_ts: cx.ingested + 1,
            ..IngestHeader::default()
        };
        let Ok(plan) = IngestPlan::new(&self.directory, header) else { return false };
        let records =
            vec![IngestRecord { key: key.clone(), value: value.clone(), expires_ms: None }];
        let (records, region) =
            (IngestRecords { records }.encode_to_vec().into(), RegionId(context.region_id));
        cx.ingestion = Some(Box::new(SimIngestion { leader, plan, records, region, caller }));
        true
    }

    /// Proposes the staged `files` after a random delay, or fails the put if staging failed.
    pub(crate) fn on_files_staged(
        &mut self,
        ingestion: &SimIngestion,
        files: Option<IngestFiles>,
        host: &mut Host<'_>,
    ) {
        let &SimIngestion { caller, region, .. } = ingestion;
        let Some(files) = files else {
            return self.fail(caller, RegionError::Busy("cannot stage SST files").into(), host);
        };
        host.cx.ingested += 1;
        let command = ingestion.plan.command(files, self.time_ms(host.now));
        let after = host.cx.random_in(StreamId::Services(host.node), (0, 50 * MS));
        self.schedule_after(after, ServingJob::Ingest(caller, region, command), host);
    }

    /// Removes stale staged files far more often than in production, to check that this cleanup
    /// never removes files that a Raft log still references.
    pub(super) fn sweep_files(&mut self, host: &mut Host<'_>) {
        if host.cx.settings.ingestion {
            // The error can be ignored: a disk that has failed stops the process at its next write.
            let _ = ingest::remove_stale_files(host.disk);
        }
    }
}
