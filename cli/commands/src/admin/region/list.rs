//! `quorate region list`, and the table of regions that other commands and the console share.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_client::placement::RegionInfo;
use quorate_proto::keys::KeyKind;
use quorate_proto::wire::placement::{ListRegionsRequest, ListedRegion};
use quorate_proto::{KeyRange, Region, RegionId, Role};
use serde_json::{Value, json};

use super::super::common::{AdminArgs, emit_named};
use super::keys::{self, KindFlags};
use crate::bounds::{BoundFormat, DECODED_COLUMNS};
use crate::exit::CliResult;
use crate::kv::parse_bytes;
use crate::names::Names;
use crate::output::{self, Format, Table};

/// Regions whose sizes are requested in one call. Placement returns up to 200, which leaves room
/// for splits since the regions were listed.
const SIZES_PER_CALL: usize = 160;

/// Arguments of `quorate region list`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    after_help = "With --txn, --etcd or --keyspace, lists only the regions that can hold such \
    keys, each with the range of those keys. Sizes are estimates, and need the role monitor."
)]
pub struct ListArgs {
    /// List only the regions of the keys with this prefix
    #[arg(long, allow_negative_numbers = true)]
    prefix: Option<String>,
    #[command(flatten)]
    kind: KindFlags,
    /// Maximum number of regions [default: all]
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs the command.
pub(super) async fn list(ListArgs { prefix, kind: flags, limit, common }: ListArgs) -> CliResult {
    let prefix = parse_bytes(prefix.as_deref().unwrap_or(""), "prefix")?;
    let placement = common.connection.placement_client().await?;
    let kind = flags.resolve(&placement).await?;
    let used = kind.unwrap_or(KeyKind::Raw);
    let limit = limit.map_or(usize::MAX, |limit| limit.max(1));
    let regions = scan(&placement, used, used.prefix(&prefix), limit).await?;
    let format = common.output_args.format();
    let table = RegionListing::measured(&placement, regions, kind).await.table(format);
    emit_named(&placement, format, table).await?;
    keys::note_other_kinds(&placement, &flags, used, &[prefix]).await;
    Ok(())
}

/// Returns the first `limit` regions within `bounds` that can hold a key of this kind.
async fn scan(
    placement: &PlacementClient,
    kind: KeyKind,
    mut bounds: KeyRange,
    limit: usize,
) -> CliResult<Vec<RegionInfo>> {
    let mut found = Vec::new();
    loop {
        let wanted = limit - found.len();
        let page = placement.scan_regions(bounds.start.clone(), bounds.end.clone(), wanted).await?;
        let next =
            page.last().filter(|_| page.len() == wanted).map(|it| it.region.range.end.clone());
        found.extend(page.into_iter().filter(|it| {
            it.region.range.intersection(&bounds).is_some_and(|part| kind.keys_in(&part).is_some())
        }));
        match next.filter(|next| found.len() < limit && bounds.can_split_at(next)) {
            Some(next) => bounds.start = next,
            None => return Ok(found),
        }
    }
}

/// Placement's estimate of a region's size.
#[derive(Clone, Copy, Debug)]
pub struct RegionSize {
    bytes: u64,
    keys: u64,
}

impl From<&ListedRegion> for RegionSize {
    fn from(listed: &ListedRegion) -> Self {
        Self { bytes: listed.approximate_bytes, keys: listed.approximate_keys() }
    }
}

/// Regions in key order, with what is needed to show them.
#[derive(Debug)]
pub struct RegionListing {
    regions: Vec<RegionInfo>,
    /// The sizes that are known.
    pub sizes: BTreeMap<RegionId, RegionSize>,
    /// How the bounds are shown.
    pub bounds: BoundFormat,
}

impl RegionListing {
    /// Lists regions without their sizes. With `kind`, their ranges are shown as such keys.
    pub async fn unmeasured(
        placement: &PlacementClient,
        regions: Vec<RegionInfo>,
        kind: Option<KeyKind>,
    ) -> Self {
        let ranges: Vec<KeyRange> = regions.iter().map(|it| it.region.range.clone()).collect();
        let bounds = BoundFormat::for_ranges(placement, kind, &ranges).await;
        Self { regions, sizes: BTreeMap::new(), bounds }
    }

    /// Lists regions with their sizes. Any caller may see regions, but sizes need the role
    /// `monitor`, so a failure to get them is only noted.
    pub(super) async fn measured(
        placement: &PlacementClient,
        regions: Vec<RegionInfo>,
        kind: Option<KeyKind>,
    ) -> Self {
        let mut listing = Self::unmeasured(placement, regions, kind).await;
        for chunk in listing.regions.chunks(SIZES_PER_CALL) {
            // Placement's work grows with the range, not with the limit.
            let start_key: Bytes = chunk[0].region.range.start.clone();
            let end_key = chunk[chunk.len() - 1].region.range.end.clone();
            let request =
                ListRegionsRequest { start_key, end_key, limit: u32::MAX, ..Default::default() };
            match placement.list_regions(request).await {
                Ok(page) => listing.sizes.extend(page.regions.iter().filter_map(|listed| {
                    Some((RegionId(listed.region.as_ref()?.id), RegionSize::from(listed)))
                })),
                Err(error) => {
                    output::note(&format!("note: sizes are missing: {error}"));
                    break;
                }
            }
        }
        listing
    }

    /// Returns one row per region. For programs, `start` and `end` are the exact bounds, and the
    /// decoded ones follow. For people, they are decoded.
    pub fn table(&self, format: Format) -> Table {
        let mut columns = vec!["region", "start", "end", "epoch", "leader", "replicas", "note"];
        match format {
            Format::Table => columns.extend(["size", "keys"]),
            Format::Plain | Format::Json => {
                columns.extend(["approximate bytes", "approximate keys"]);
                columns.extend(DECODED_COLUMNS);
            }
        }
        let mut table = Table::new(&columns);
        self.regions.iter().for_each(|info| table.push(self.row(info, format)));
        table
    }

    fn row(&self, RegionInfo { region, leader }: &RegionInfo, format: Format) -> Vec<Value> {
        let range = &region.range;
        let size = self.sizes.get(&region.id);
        let bytes = size.map(|it| it.bytes);
        let keys = size.map(|it| it.keys);
        let ([start, end], bytes) = match format {
            Format::Table => (self.bounds.texts(range), json!(bytes.map(output::bytes))),
            Format::Plain | Format::Json => {
                ([output::escaped(&range.start), output::escaped(&range.end)], json!(bytes))
            }
        };
        let mut row = vec![
            json!(region.id.to_string()),
            start,
            end,
            json!(format!("{}.{}", region.epoch.conf_ver, region.epoch.version)),
            leader.map_or(Value::Null, |leader| json!(leader.store.to_string())),
            json!(replica_names(region, &Names::default())),
            if region.is_sentinel() { json!("sentinel") } else { Value::Null },
            bytes,
            json!(keys),
        ];
        if format != Format::Table {
            row.extend(self.bounds.cells(range, format));
        }
        row
    }
}

/// Lists the stores of a region's replicas, each with its role unless it is a voter.
pub fn replica_names(region: &Region, names: &Names) -> Vec<String> {
    let replicas = region.peers.iter().map(|peer| match peer.role {
        Role::Voter => names.name(peer.store),
        role @ (Role::Learner | Role::IncomingVoter | Role::DemotingVoter) => {
            format!("{} ({})", names.name(peer.store), role_name(role))
        }
    });
    replicas.collect()
}

pub(super) fn role_name(role: Role) -> &'static str {
    match role {
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::IncomingVoter => "incoming voter",
        Role::DemotingVoter => "demoting voter",
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::limits::SENTINEL_START;
    use quorate_proto::{Epoch, Peer, PeerId, StoreId};

    use super::*;

    #[test]
    fn a_region_is_one_row_whose_released_columns_come_first() {
        let peer = |id, store, role| Peer { id: PeerId(id), store: StoreId(store), role };
        let region = Region {
            id: RegionId(2),
            range: KeyRange::new(SENTINEL_START, Bytes::new()),
            epoch: Epoch { conf_ver: 1, version: 3 },
            peers: vec![peer(7, 1, Role::Voter), peer(8, 2, Role::Learner)],
        };
        let listing = RegionListing {
            regions: vec![RegionInfo { leader: Some(region.peers[0]), region }],
            sizes: [(RegionId(2), RegionSize { bytes: 2_048, keys: 7 })].into(),
            bounds: BoundFormat::default(),
        };
        assert_eq!(
            listing.table(Format::Plain).render(Format::Plain),
            "r2\t\\xff\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\xf8\t-\t1.3\ts1\ts1,s2 (learner)\tsentinel\
             \t2048\t7\ttxn \"\\xff\"\t-\n"
        );
        let table = listing.table(Format::Table).render(Format::Table);
        assert!(table.contains(r#"txn "\xff""#) && table.ends_with("2.0 KiB     7\n"), "{table}");
    }
}
