//! Writes the files of a pending bulk ingestion to the disks of all replicas of a region, without
//! simulated delay.

use std::sync::Arc;

use quorate_proto::NodeId;
use quorate_store::core::replica::ingest::IngestWriter;

use super::World;

impl World {
    pub(super) fn stage_files(&mut self) {
        let Some(ingestion) = self.cx.ingestion.take() else { return };
        let files = ingestion.plan.headers().into_iter().try_fold(None, |_, (store, header)| {
            let process = self.processes.get(&NodeId::from(store))?;
            let directory = &process.store()?.directory;
            let mut writer =
                IngestWriter::new(Arc::new(process.disk.clone()), directory, header).ok()?;
            writer.add(ingestion.records.clone()).ok()?;
            writer.finish().ok().map(Some)
        });
        let leader = self.processes.get_mut(&ingestion.leader).expect("the leader should exist");
        leader
            .with_store(&mut self.cx, |store, host| {
                store.on_files_staged(&ingestion, files.flatten(), host)
            })
            .expect("the leader is a running store");
    }
}
