//! `quorate region export`: reads one replica of a region, whether or not it leads.

use std::io::{self, Write as _};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_client::bulk::BulkRecord;
use quorate_engine::Cf;
use quorate_proto::identity::Recipient;
use quorate_proto::wire::consistency::replica_export_request::Part;
use quorate_proto::wire::consistency::replicas_client::ReplicasClient;
use quorate_proto::wire::consistency::{ReplicaExportRequest, SavedExportRequest, SavedReplica};
use quorate_proto::{Peer, Region, RegionId, StoreId};
use quorate_store::core::format::value::{self, NEVER};
use tonic::{Code, Status};

use super::saved;
use crate::cluster::find::ConnectArgs;
use crate::cutoff::Cutoff;
use crate::exit::{CliFailure, CliResult};
use crate::id::region_id;
use crate::kv::formats::{FileFormat, Formulas};
use crate::kv::{KindArgs, KvKind};
use crate::names::{Intent, Names};
use crate::output;

/// Arguments of `quorate region export`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("txn", |arg| arg
    .help("Print the newest committed values of transactional keys instead of raw keys")))]
pub struct ExportArgs {
    /// Region id: 17 or r17
    #[arg(value_parser = region_id)]
    region: RegionId,
    /// The node or store whose replica is read: db2 or s2
    #[arg(long, value_name = "NODE")]
    from: String,
    #[command(flatten)]
    keys: KindArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// The store has no replica of the region, or cannot read it.
pub(super) async fn export(args: ExportArgs) -> CliResult {
    let stores = StoreCalls::connect(&args.connection).await?;
    let store = stores.names.node(&args.from, Intent::Operate)?;
    let region = super::find(&stores.placement, args.region).await?.region;
    stores.replica_on(&region, store)?;
    let part = match args.keys.kind() {
        KvKind::Transactional => Part::Transactional,
        KvKind::Raw => Part::Raw,
    };
    let mut is_empty = true;
    let write = |text: &[u8]| {
        is_empty &= text.is_empty();
        io::stdout().write_all(text).map_err(output::write_failure)
    };
    let skipped = stores.export(Subject::Replica(args.region), store, part, write).await?;
    if saved::list(&stores, store).await?.iter().any(|copy| copy.keys().overlaps(&region.range)) {
        output::note(&format!(
            "warning: {} has lost its own data of {} while that was disputed, and has saved it \
             first; fetch it with `quorate region collect`",
            stores.names.argument(store),
            args.region
        ));
    }
    if skipped > 0 {
        let records = output::plural(skipped, "record");
        output::note(&format!(
            "warning: left out {records}: locks, or data that cannot be decoded"
        ));
    }
    super::keys::check_export(&stores.placement, args.keys, &region, is_empty && skipped == 0).await
}

/// What an export reads from a store.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    /// Its replica of a region.
    Replica(RegionId),
    /// Its copy of a former replica.
    Saved(&'a SavedReplica),
}

/// Calls the stores of single replicas.
pub(super) struct StoreCalls {
    pub(super) placement: PlacementClient,
    pub(super) names: Names,
    /// The time limit of each call, and of each page of an export.
    pub(super) timeout: Duration,
}

impl StoreCalls {
    pub(super) async fn connect(connection: &ConnectArgs) -> CliResult<Self> {
        let placement = connection.placement_client().await?;
        let names = Names::fetch(&placement).await?;
        Ok(Self { placement: placement.until(None), names, timeout: connection.timeout() })
    }

    /// Returns a store's replica of a region.
    pub(super) fn replica_on(&self, region: &Region, store: StoreId) -> CliResult<Peer> {
        region.peer_on(store).copied().ok_or_else(|| {
            let hosts: Vec<_> =
                region.peers.iter().map(|it| self.names.argument(it.store)).collect();
            let (name, hosts) = (self.names.argument(store), hosts.join(", "));
            CliFailure::error(format!(
                "{name} has no replica of {}, which is on {hosts}",
                region.id
            ))
        })
    }

    /// Passes a part of a replica to `write` as TSV. Returns the number of records left out.
    pub(super) async fn export(
        &self,
        subject: Subject<'_>,
        store: StoreId,
        part: Part,
        mut write: impl FnMut(&[u8]) -> CliResult,
    ) -> CliResult<u64> {
        let (failure, cutoff) =
            (|status| self.failure(store, &status), || Cutoff::after(Some(self.timeout)));
        let mut client =
            ReplicasClient::new(self.link(store).await?).max_decoding_message_size(usize::MAX);
        // Only the stored form of a raw key has its expiry.
        let mut raw_keys = None;
        if part == Part::Raw {
            raw_keys = Some(RawKeys::new(self.placement.timestamp().await?.physical_ms));
        }
        let part = i32::from(if part == Part::Raw { Part::Stored } else { part });
        let call = async {
            match subject {
                Subject::Replica(region) => {
                    client.export(ReplicaExportRequest { region_id: region.0, part }).await
                }
                Subject::Saved(copy) => {
                    let replica = Some(copy.clone());
                    client.export_saved(SavedExportRequest { replica, part }).await
                }
            }
        };
        let mut pages = cutoff().run(async { call.await.map_err(failure) }).await?.into_inner();
        let mut skipped = 0;
        while let Some(page) =
            cutoff().run(async { pages.message().await.map_err(failure) }).await?
        {
            skipped += page.skipped;
            let pairs = page.keys.into_iter().zip(page.values);
            let records: Vec<_> = match &mut raw_keys {
                Some(raw_keys) => {
                    pairs.filter_map(|(key, stored)| raw_keys.decode(&key, &stored)).collect()
                }
                None => {
                    pairs.map(|(key, value)| BulkRecord { key, value, expires_ms: None }).collect()
                }
            };
            let text = FileFormat::Tsv.encode(&records, false, Formulas::Escape);
            write(&text.map_err(output::write_failure)?)?;
            if raw_keys.as_ref().is_some_and(|raw_keys| raw_keys.has_ended) {
                break;
            }
        }
        Ok(skipped + raw_keys.map_or(0, |raw_keys| raw_keys.undecodable))
    }

    /// Connects to a store. Any other process at its address refuses the calls.
    pub(super) async fn link(&self, store: StoreId) -> CliResult<quorate_client::placement::Link> {
        let address = self.placement.get_store(store).await?.address;
        let recipient = Recipient::store(self.placement.cluster_id(), store);
        let link = self.placement.link_to_recipient(&address, Some(recipient)).await;
        link.map_err(|why| self.failure(store, &Status::unavailable(why)))
    }

    /// Converts the error of a call to a store.
    pub(super) fn failure(&self, store: StoreId, status: &Status) -> CliFailure {
        let name = self.names.argument(store);
        match status.code() {
            Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::DataLoss => CliFailure::error(format!("{name}: {}", status.message())),
            _ => CliFailure::unavailable(format!("{name}: {}", status.message())),
        }
    }
}

/// Picks the unexpired raw keys from a replica's stored records, which begin with them.
struct RawKeys {
    /// The prefix that names their column family.
    family: String,
    now_ms: u64,
    undecodable: u64,
    has_ended: bool,
}

impl RawKeys {
    fn new(now_ms: u64) -> Self {
        Self { family: format!("{}/", Cf::Data.name()), now_ms, undecodable: 0, has_ended: false }
    }

    fn decode(&mut self, key: &Bytes, stored: &Bytes) -> Option<BulkRecord> {
        if !key.starts_with(self.family.as_bytes()) {
            self.has_ended = true;
            return None;
        }
        let Ok((value, expires_ms)) = value::parse(stored) else {
            self.undecodable += 1;
            return None;
        };
        (expires_ms > self.now_ms).then(|| BulkRecord {
            key: key.slice(self.family.len()..),
            value: stored.slice(..value.len()),
            expires_ms: (expires_ms != NEVER).then_some(expires_ms),
        })
    }
}
