//! Saves replicas in local files: those that a repair overwrites, and the copies that stores have
//! made of their disputed replicas (`docs/design/damage.md#disputed-keys`).
//! `quorate region collect` fetches the latter.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use quorate_engine::{create_dir_durably, rename_durably};
use quorate_proto::wire::consistency::replica_export_request::Part;
use quorate_proto::wire::consistency::replicas_client::ReplicasClient;
use quorate_proto::wire::consistency::{ListSavedRequest, SavedReplica};
use quorate_proto::wire::metapb::StoreState;
use quorate_proto::{KeyRange, RegionId, StoreId};
use serde_json::json;

use super::AdminArgs;
use super::export::{StoreCalls, Subject};
use crate::cutoff::Cutoff;
use crate::exit::{CliFailure, CliResult};
use crate::output::{self, Table};

/// Arguments of `quorate region collect`.
#[derive(Clone, Debug, clap::Args)]
pub struct CollectArgs {
    /// Directory to which the copies are moved
    #[arg(long, value_name = "DIR", default_value = "overwritten", value_hint = clap::ValueHint::DirPath)]
    save: PathBuf,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// A store does not respond, or a copy cannot be written. The other copies are still moved.
pub(super) async fn collect(args: CollectArgs) -> CliResult {
    let stores = StoreCalls::connect(&args.common.connection).await?;
    let (mut table, mut result) = (Table::new(&["region", "store", "saved"]), Ok(()));
    for (_, listed) in list_all(&stores).await? {
        let copies = listed.unwrap_or_else(|failure| {
            result = Err(failure);
            Vec::new()
        });
        for copy in copies {
            let dir = copy.dir(&stores, &args.save);
            let moved = async {
                copy.fetch(&stores, &dir).await?;
                copy.discard(&stores).await
            };
            match moved.await {
                Ok(()) => table.push(vec![
                    json!(RegionId(copy.replica.region_id).to_string()),
                    json!(copy.store.to_string()),
                    json!(dir.display().to_string()),
                ]),
                Err(failure) => result = Err(failure),
            }
        }
    }
    result.and(output::emit_done(&table.render(args.common.output_args.format())))
}

/// A store's copy of a replica that it has overwritten or removed.
pub(super) struct StoredCopy {
    pub(super) store: StoreId,
    replica: SavedReplica,
}

impl StoredCopy {
    pub(super) fn keys(&self) -> KeyRange {
        KeyRange::new(self.replica.start_key.clone(), self.replica.end_key.clone())
    }

    /// Returns its directory in `parent`, which may also hold the copies of other clusters.
    pub(super) fn dir(&self, stores: &StoreCalls, parent: &Path) -> PathBuf {
        let (region, index) = (RegionId(self.replica.region_id), self.replica.index);
        let cluster = stores.placement.cluster_id();
        parent.join(format!("{region}-{}-{index}-former-{cluster:x}", self.store))
    }

    /// Writes it to `dir`. Returns false if an earlier command has done that.
    pub(super) async fn fetch(&self, stores: &StoreCalls, dir: &Path) -> CliResult<bool> {
        if dir.is_dir() {
            return Ok(false);
        }
        save(stores, Subject::Saved(&self.replica), self.store, dir).await?;
        if self.replica.is_damaged {
            let dir = dir.display();
            output::note(&format!("warning: {dir} lacks the keys of a damaged file"));
        }
        Ok(true)
    }

    /// Deletes it from its store.
    pub(super) async fn discard(&self, stores: &StoreCalls) -> CliResult {
        let call = async {
            let mut client = ReplicasClient::new(stores.link(self.store).await?);
            let discarded = client.discard_saved(self.replica.clone()).await;
            discarded.map(drop).map_err(|status| stores.failure(self.store, &status))
        };
        Cutoff::after(Some(stores.timeout)).run(call).await
    }
}

/// Returns the copies that a store keeps.
pub(super) async fn list(stores: &StoreCalls, store: StoreId) -> CliResult<Vec<StoredCopy>> {
    let call = async {
        let mut client =
            ReplicasClient::new(stores.link(store).await?).max_decoding_message_size(usize::MAX);
        let listed = client.list_saved(ListSavedRequest {}).await;
        listed.map(|it| it.into_inner().replicas).map_err(|status| stores.failure(store, &status))
    };
    let replicas = Cutoff::after(Some(stores.timeout)).run(call).await?;
    Ok(replicas.into_iter().map(|replica| StoredCopy { store, replica }).collect())
}

/// Calls [`list`] for every store, because one that has removed a replica is no longer a member.
pub(super) async fn list_all(
    stores: &StoreCalls,
) -> CliResult<Vec<(StoreId, CliResult<Vec<StoredCopy>>)>> {
    let all = stores.placement.get_all_stores().await?.into_iter();
    let ids = all.filter(|store| store.state() != StoreState::Tombstone).map(|it| StoreId(it.id));
    Ok(join_all(ids.map(|id| async move { (id, list(stores, id).await) })).await)
}

/// Durably writes a store's data to `dir`, which exists only once it is complete.
pub(super) async fn save(
    stores: &StoreCalls,
    subject: Subject<'_>,
    store: StoreId,
    dir: &Path,
) -> CliResult {
    let failed = |error: io::Error| {
        CliFailure::error(format!(
            "cannot write {}: {error}; choose another directory with --save",
            dir.display()
        ))
    };
    let partial = dir.with_extension("partial");
    if partial.exists() {
        fs::remove_dir_all(&partial).map_err(failed)?;
    }
    create_dir_durably(&partial).map_err(failed)?;
    for (name, part) in
        [("stored.tsv", Part::Stored), ("raw.tsv", Part::Raw), ("txn.tsv", Part::Transactional)]
    {
        let file =
            File::options().write(true).create_new(true).mode(0o600).open(partial.join(name));
        let mut file = file.map_err(failed)?;
        stores.export(subject, store, part, |text| file.write_all(text).map_err(failed)).await?;
        file.sync_all().map_err(failed)?;
    }
    quorate_engine::sync_dir(&partial).and_then(|()| rename_durably(&partial, dir)).map_err(failed)
}
