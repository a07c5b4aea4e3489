//! Recovery: the leader's service, and the folders of a group that is rebuilt.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_consensus::engine::{Cf, Engine, RocksEngine, WriteBatch};
use quorate_proto::limits::MAX_RECOVERY_BYTES;
use quorate_proto::wire::recovery::placement_recovery_server::{
    PlacementRecovery, PlacementRecoveryServer,
};
use quorate_proto::wire::recovery::{
    AnnounceRequest, FenceRequest, PrepareRequest, PrepareResponse, RecoveryDone,
};
use tonic::Request;

use super::cluster::ServiceContext;
use super::{GrpcResult, disk};
use crate::config::PlacementConfig;
use crate::core::founding::Folders;
use crate::core::recovery::rebuild::{PlacementRemains, RebuiltPlacement};
use crate::error::PlacementError;

/// In [`Cf::Meta`] of a folder that a new group was rebuilt from.
const SUPERSEDED: &[u8] = b"superseded";

/// The service.
pub(crate) struct PlacementRecoveryService(Arc<ServiceContext>);

pub(super) fn server(
    cluster: &Arc<ServiceContext>,
) -> PlacementRecoveryServer<PlacementRecoveryService> {
    PlacementRecoveryServer::new(PlacementRecoveryService(Arc::clone(cluster)))
        .max_decoding_message_size(MAX_RECOVERY_BYTES)
}

#[tonic::async_trait]
impl PlacementRecovery for PlacementRecoveryService {
    async fn prepare(&self, request: Request<PrepareRequest>) -> GrpcResult<PrepareResponse> {
        self.0.answer(request).await
    }

    async fn fence(&self, request: Request<FenceRequest>) -> GrpcResult<RecoveryDone> {
        self.0.answer(request).await
    }

    async fn announce(&self, request: Request<AnnounceRequest>) -> GrpcResult<RecoveryDone> {
        self.0.answer(request).await
    }
}

/// The folder of a member that does not run, and cannot start meanwhile.
pub struct MemberFolder {
    engine: RocksEngine,
    path: PathBuf,
}

impl MemberFolder {
    fn open(path: &Path) -> Result<Self, PlacementError> {
        let engine = RocksEngine::open(path, &PlacementConfig::default().engine.options())?;
        Ok(Self { engine, path: path.to_owned() })
    }

    /// That of a former member, with what it has; `None` where it has no cluster's state.
    ///
    /// # Errors
    /// The member runs, or the folder cannot be read.
    pub fn former(path: &Path) -> Result<Option<(Self, PlacementRemains)>, PlacementError> {
        // Opening would create it.
        if !path.join("db").is_dir() {
            return Ok(None);
        }
        let folder = Self::open(path)?;
        if disk::identity(&folder.engine, path)?.is_none() {
            return Ok(None);
        }
        Ok(PlacementRemains::read(&folder.engine)?.map(|remains| (folder, remains)))
    }

    /// One for the new group; `None` where something lives there.
    ///
    /// # Errors
    /// It cannot be created.
    pub fn empty(path: &Path) -> Result<Option<Self>, PlacementError> {
        let folder = Self::open(path)?;
        Ok(disk::is_empty(&folder.engine)?.then_some(folder))
    }

    /// Its member never starts again. It can still be rebuilt from.
    ///
    /// # Errors
    /// The engine failed.
    pub fn supersede(&self) -> Result<(), PlacementError> {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Meta, SUPERSEDED, Vec::new());
        Ok(self.engine.write_synced(batch)?)
    }

    /// Founds the new group, in one write. The folder's number makes it a stranger to former members.
    ///
    /// # Errors
    /// The engine failed.
    pub fn found(&self, rebuilt: RebuiltPlacement) -> Result<(), PlacementError> {
        let RebuiltPlacement { member, mut batch, .. } = rebuilt;
        let folders = Folders::from([(member.id, disk::waiting(&self.engine, &self.path)?)]);
        batch.append(disk::beginning(member.id, &[member], &folders));
        Ok(self.engine.write_synced(batch)?)
    }
}

/// Refuses a folder that a new group was rebuilt from: with one more former member it had a majority.
pub(super) fn check_not_superseded(engine: &dyn Engine, path: &Path) -> Result<(), PlacementError> {
    match engine.get(Cf::Meta, SUPERSEDED)? {
        None => Ok(()),
        Some(_) => Err(PlacementError::Left(format!(
            "placement was rebuilt from the data folder {}, whose group is over: start the folder that \
             `quorate recover placement` wrote, or join with an empty one",
            path.display()
        ))),
    }
}
