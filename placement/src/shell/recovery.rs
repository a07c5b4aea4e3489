//! Unsafe recovery: the placement leader's gRPC service, and offline access to data directories to
//! rebuild placement's Raft group.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_engine::{Cf, Engine, RocksEngine, WriteBatch};
use quorate_proto::limits::MAX_RECOVERY_BYTES;
use quorate_proto::wire::recovery::placement_recovery_server::{
    PlacementRecovery, PlacementRecoveryServer,
};
use quorate_proto::wire::recovery::{
    AnnounceRequest, FenceRequest, PrepareRequest, PrepareResponse, RecoveryDone,
};
use tonic::Request;

use super::context::ServiceContext;
use super::{GrpcResult, disk};
use crate::config::PlacementConfig;
use crate::core::driver::bootstrap::DataDirIds;
use crate::core::driver::recovery::rebuild::{RebuiltPlacement, SurvivingState};
use crate::error::PlacementError;

/// Key in [`Cf::Meta`] that marks a data directory from which a new group was rebuilt.
const SUPERSEDED: &[u8] = b"superseded";

/// Implements the `PlacementRecovery` gRPC service.
pub(crate) struct PlacementRecoveryService(Arc<ServiceContext>);

pub(super) fn server(
    context: &Arc<ServiceContext>,
) -> PlacementRecoveryServer<PlacementRecoveryService> {
    PlacementRecoveryServer::new(PlacementRecoveryService(Arc::clone(context)))
        .max_decoding_message_size(MAX_RECOVERY_BYTES)
}

#[tonic::async_trait]
impl PlacementRecovery for PlacementRecoveryService {
    async fn prepare(&self, request: Request<PrepareRequest>) -> GrpcResult<PrepareResponse> {
        self.0.handle(request).await
    }

    async fn fence(&self, request: Request<FenceRequest>) -> GrpcResult<RecoveryDone> {
        self.0.handle(request).await
    }

    async fn announce(&self, request: Request<AnnounceRequest>) -> GrpcResult<RecoveryDone> {
        self.0.handle(request).await
    }
}

/// The data directory of a stopped member. It is locked, so the member cannot start meanwhile.
pub struct MemberDataDir {
    engine: RocksEngine,
    path: PathBuf,
}

impl MemberDataDir {
    fn open(path: &Path) -> Result<Self, PlacementError> {
        let engine = RocksEngine::open(path, &PlacementConfig::default().engine.options())?;
        Ok(Self { engine, path: path.to_owned() })
    }

    /// Opens a former member's directory and reads its state. Returns `None` if it has no cluster
    /// state.
    ///
    /// # Errors
    /// Fails if the member is running or the directory cannot be read.
    pub fn open_former(path: &Path) -> Result<Option<(Self, SurvivingState)>, PlacementError> {
        // Check first, because opening would create the database.
        if !path.join("db").is_dir() {
            return Ok(None);
        }
        let dir = Self::open(path)?;
        if disk::read_identity(&dir.engine, path)?.is_none() {
            return Ok(None);
        }
        Ok(SurvivingState::read(&dir.engine)?.map(|state| (dir, state)))
    }

    /// Opens a directory for the new group. Returns `None` if it is not empty.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn open_empty(path: &Path) -> Result<Option<Self>, PlacementError> {
        let dir = Self::open(path)?;
        Ok(disk::is_empty(&dir.engine)?.then_some(dir))
    }

    /// Marks the directory so that its member never starts again. It remains usable for a rebuild.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn supersede(&self) -> Result<(), PlacementError> {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Meta, SUPERSEDED, Vec::new());
        Ok(self.engine.write_synced(batch)?)
    }

    /// Bootstraps the new group atomically. A group is identified by its initial members' data
    /// directory ids. This directory has a new id, so former members reject the new group.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn bootstrap(&self, rebuilt: RebuiltPlacement) -> Result<(), PlacementError> {
        super::founding::clear_refusal(&self.path)?;
        let RebuiltPlacement { member, mut batch, .. } = rebuilt;
        let dir_ids =
            DataDirIds::from([(member.id, disk::pending_dir_id(&self.engine, &self.path)?)]);
        batch.append(disk::init_batch(member.id, &[member], &dir_ids));
        Ok(self.engine.write_synced(batch)?)
    }
}

/// Rejects a directory that a new group was rebuilt from: it could form a quorum of the old group.
pub(super) fn check_not_superseded(engine: &dyn Engine, path: &Path) -> Result<(), PlacementError> {
    match engine.get(Cf::Meta, SUPERSEDED)? {
        None => Ok(()),
        Some(_) => Err(PlacementError::Left(format!(
            "placement was rebuilt from the data directory {}, so its old Raft group must not run \
             again: use the directory that `quorate recover placement` wrote, or join with an \
             empty one",
            path.display()
        ))),
    }
}
