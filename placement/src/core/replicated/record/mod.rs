//! The on-disk format of the replicated state, in the engine's data column family.
//!
//! Each item that changes independently has its own record, so that a command writes little. The
//! keys are `cluster`, `counters`, `initial`, `settings`, `roles`, `safe_points`, `slow_stores`,
//! `leader_choices`, `history`, `member/ID`, `candidate/ID`, `store/ID`, `region/ID`,
//! `operator/ID`, `ended/NUMBER`, `lifecycle/REGION`, `keyspace/ID`, `node/STORE`, `receipt/NUMBER`,
//! `disputed_keys`, `passwords`, `quotas` and `event/NUMBER`, with big-endian ids. A Raft snapshot of
//! the group carries the whole column family. Each record is stamped with the cluster version that
//! introduced its format.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use quorate_engine::{Cf, Direction, EngineError, Reader, WriteBatch};
use quorate_proto::access::AccessRules;
use quorate_proto::history::TimestampHistory;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::access::PasswordList;
use quorate_proto::wire::placement::{KeyspaceEntry, QuotaList};
use quorate_proto::wire::placement_state as wire;
use quorate_proto::wire::placement_state::record::Kind;
use quorate_proto::{NodeId, Region, RegionId, StoreId, Tso};

use super::command::{
    BadCommand, MemberCandidate, PlacementMember, labels_from_wire, labels_to_wire, plan,
    safe_points, scheduling_fields,
};
use super::settings::ClusterSettings;
use super::state::{ClusterCounters, ClusterInfo};
use crate::core::changes::lifecycle::MemberRecord;
use crate::core::changes::operators::{EndedOperator, Operator};
use crate::core::cluster::events::ClusterEvent;
use crate::core::cluster::nodes::NodeInfo;
use crate::core::cluster::safe_points::ServiceSafePoints;
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::cluster::stores::StoreInfo;
use crate::core::cluster::tree::SavedRegion;

mod stamp;

/// One record of the replicated state.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StoredRecord {
    Cluster(ClusterInfo),
    Counters(ClusterCounters),
    History(TimestampHistory),
    /// The regions that were created at bootstrap.
    InitialRegions(Vec<Region>),
    Member(PlacementMember),
    /// A process that asked to join the placement group, or a former member.
    Candidate(MemberCandidate),
    Store(StoreInfo),
    Node(NodeInfo),
    Region(SavedRegion),
    /// The last known state of a region that no longer exists.
    FormerRegion(SavedRegion),
    Operator(Operator),
    EndedOperator(u64, EndedOperator),
    Lifecycle(RegionId, Vec<MemberRecord>),
    Event(ClusterEvent),
    Receipt(wire::ChangeReceipt),
    Roles(AccessRules),
    Passwords(PasswordList),
    Quotas(QuotaList),
    Keyspace(KeyspaceEntry),
    Settings(ClusterSettings),
    SlowStores(SlowStores),
    DisputedKeys(wire::DisputedKeys),
    LeaderChoices(wire::LeaderChoices),
    /// The transaction safe point and the service safe points.
    SafePoints(Tso, ServiceSafePoints),
}

impl StoredRecord {
    fn key(&self) -> Bytes {
        match self {
            StoredRecord::Cluster(_) => Bytes::from_static(b"cluster"),
            StoredRecord::Counters(_) => Bytes::from_static(b"counters"),
            StoredRecord::History(_) => Bytes::from_static(b"history"),
            StoredRecord::InitialRegions(_) => Bytes::from_static(b"initial"),
            StoredRecord::Member(member) => member_key(member.id),
            StoredRecord::Candidate(candidate) => candidate_key(candidate.id),
            StoredRecord::Store(store) => store_key(store.id),
            StoredRecord::Node(node) => numbered(b"node/", node.store.0),
            StoredRecord::Region(saved) | StoredRecord::FormerRegion(saved) => {
                region_key(saved.region.id)
            }
            StoredRecord::Operator(operator) => operator_key(operator.id),
            StoredRecord::EndedOperator(number, _) => ended_key(*number),
            StoredRecord::Lifecycle(region, _) => lifecycle_key(*region),
            StoredRecord::Event(event) => event_key(event.sequence),
            StoredRecord::Receipt(receipt) => receipt_key(receipt.number),
            StoredRecord::Roles(_) => Bytes::from_static(b"roles"),
            StoredRecord::Passwords(_) => Bytes::from_static(b"passwords"),
            StoredRecord::Quotas(_) => Bytes::from_static(b"quotas"),
            StoredRecord::Keyspace(entry) => numbered(b"keyspace/", entry.id.into()),
            StoredRecord::Settings(_) => Bytes::from_static(b"settings"),
            StoredRecord::DisputedKeys(_) => Bytes::from_static(b"disputed_keys"),
            StoredRecord::SlowStores(_) => Bytes::from_static(b"slow_stores"),
            StoredRecord::LeaderChoices(_) => Bytes::from_static(b"leader_choices"),
            StoredRecord::SafePoints(..) => Bytes::from_static(b"safe_points"),
        }
    }

    /// Adds the record to a batch.
    pub(crate) fn put(&self, batch: &mut WriteBatch) {
        let kind = match self {
            StoredRecord::Cluster(cluster) => Kind::Cluster(wire::Cluster {
                cluster_id: cluster.id,
                cluster_version: cluster.version,
                initial_stores: cluster.initial_stores,
                replicas: cluster.replicas,
            }),
            StoredRecord::Counters(counters) => Kind::Counters(wire::Counters {
                last_id: counters.last_id,
                time_ceiling_ms: counters.time_ceiling_ms,
                safe_point: counters.safe_point,
                members_version: counters.members_version,
                min_epoch_version: counters.min_epoch_version,
            }),
            StoredRecord::InitialRegions(regions) => {
                Kind::Initial(wire::Initial { regions: regions.iter().map(Into::into).collect() })
            }
            StoredRecord::Member(member) => Kind::Member(member.into()),
            StoredRecord::History(history) => Kind::History(history.clone()),
            StoredRecord::Candidate(candidate) => Kind::Candidate(candidate.into()),
            StoredRecord::Store(store) => Kind::Store(store_to_wire(store)),
            StoredRecord::Node(node) => Kind::Node(node.into()),
            StoredRecord::Region(saved) => Kind::Region(saved.into()),
            StoredRecord::FormerRegion(saved) => {
                Kind::Region(wire::SavedRegion { gone: true, ..saved.into() })
            }
            StoredRecord::Operator(operator) => Kind::Operator(operator.into()),
            StoredRecord::EndedOperator(number, ended) => {
                Kind::Ended(scheduling_fields::ended_to_wire(ended, *number))
            }
            StoredRecord::Lifecycle(region, records) => {
                Kind::Lifecycle(plan::lifecycle_to_wire(*region, records))
            }
            StoredRecord::Event(event) => Kind::Event(plan::event_to_wire(event)),
            StoredRecord::Receipt(receipt) => Kind::Receipt(receipt.clone()),
            StoredRecord::Roles(rules) => Kind::Roles(rules.into()),
            StoredRecord::Passwords(list) => Kind::Passwords(list.clone()),
            StoredRecord::Quotas(list) => Kind::Quotas(list.clone()),
            StoredRecord::Keyspace(entry) => Kind::Keyspace(entry.clone()),
            StoredRecord::DisputedKeys(keys) => Kind::DisputedKeys(keys.clone()),
            StoredRecord::LeaderChoices(choices) => Kind::LeaderChoices(choices.clone()),
            StoredRecord::SlowStores(stores) => Kind::SlowStores(plan::slow_stores_to_wire(stores)),
            StoredRecord::Settings(settings) => {
                let settings = settings.overrides().iter().map(plan::setting_to_wire).collect();
                Kind::Settings(wire::ChangedSettings { settings })
            }
            StoredRecord::SafePoints(txn, services) => {
                wire::record::Kind::SafePoints(safe_points::record_to_wire(*txn, services))
            }
        };
        let record = wire::Record { version: self.stamp(), kind: Some(kind) };
        batch.put(Cf::Data, self.key(), record.encode_to_vec());
    }

    fn decode(value: &[u8]) -> Result<Self, BadCommand> {
        let record =
            wire::Record::decode(value).map_err(|error| BadCommand::Decode(error.to_string()))?;
        if record.version > KNOWN_VERSION {
            return Err(BadCommand::Newer { found: record.version, known: KNOWN_VERSION });
        }
        Ok(match record.kind.ok_or(BadCommand::Missing("its kind"))? {
            Kind::Cluster(wire) => StoredRecord::Cluster(ClusterInfo {
                id: wire.cluster_id,
                version: wire.cluster_version,
                initial_stores: wire.initial_stores,
                replicas: wire.replicas,
            }),
            Kind::Counters(wire) => StoredRecord::Counters(ClusterCounters {
                last_id: wire.last_id,
                time_ceiling_ms: wire.time_ceiling_ms,
                safe_point: wire.safe_point,
                members_version: wire.members_version,
                min_epoch_version: wire.min_epoch_version,
            }),
            Kind::Initial(wire) => StoredRecord::InitialRegions(
                wire.regions.into_iter().map(Region::try_from).collect::<Result<_, _>>()?,
            ),
            Kind::History(history) => StoredRecord::History(history),
            Kind::Member(wire) => StoredRecord::Member(wire.try_into()?),
            Kind::Candidate(wire) => StoredRecord::Candidate(wire.into()),
            Kind::Store(wire) => StoredRecord::Store(store_from_wire(wire)?),
            Kind::Node(wire) => StoredRecord::Node(wire.into()),
            Kind::Region(wire) => {
                let is_gone = wire.gone;
                let saved = wire.try_into()?;
                if is_gone {
                    StoredRecord::FormerRegion(saved)
                } else {
                    StoredRecord::Region(saved)
                }
            }
            Kind::Operator(wire) => StoredRecord::Operator(wire.try_into()?),
            Kind::Ended(wire) => {
                let (number, ended) = scheduling_fields::ended_from_wire(wire)?;
                StoredRecord::EndedOperator(number, ended)
            }
            Kind::Lifecycle(wire) => {
                let (region, records) = plan::lifecycle_from_wire(wire)?;
                StoredRecord::Lifecycle(region, records)
            }
            Kind::Event(wire) => StoredRecord::Event(plan::event_from_wire(wire)?),
            Kind::Receipt(receipt) => StoredRecord::Receipt(receipt),
            Kind::Roles(wire) => StoredRecord::Roles(wire.try_into().map_err(BadCommand::Decode)?),
            Kind::Passwords(list) => StoredRecord::Passwords(list),
            Kind::Quotas(list) => StoredRecord::Quotas(list),
            Kind::Keyspace(entry) => StoredRecord::Keyspace(entry),
            Kind::DisputedKeys(keys) => StoredRecord::DisputedKeys(keys),
            Kind::LeaderChoices(choices) => StoredRecord::LeaderChoices(choices),
            Kind::SlowStores(wire) => StoredRecord::SlowStores(plan::slow_stores_from_wire(wire)),
            Kind::Settings(wire) => {
                let settings = wire.settings.into_iter().map(|set| (set.name, set.value));
                StoredRecord::Settings(ClusterSettings::new(settings.collect()))
            }
            wire::record::Kind::SafePoints(wire) => {
                let (txn, services) = safe_points::record_from_wire(wire);
                StoredRecord::SafePoints(txn, services)
            }
        })
    }
}

fn store_to_wire(store: &StoreInfo) -> wire::Store {
    let (persisted_state, to_store_id) =
        scheduling_fields::store_state_to_wire(store.persisted_state);
    wire::Store {
        id: store.id.0,
        address: store.address.clone(),
        has_moved: store.has_moved,
        status_address: store.status_address.clone(),
        labels: labels_to_wire(&store.labels),
        version: store.version.clone(),
        incarnation: store.incarnation,
        data_id: store.data_id,
        life: persisted_state.into(),
        to_store_id,
    }
}

fn store_from_wire(wire: wire::Store) -> Result<StoreInfo, BadCommand> {
    let persisted_state = scheduling_fields::store_state_from_wire(wire.life, wire.to_store_id)?;
    Ok(StoreInfo {
        id: StoreId(wire.id),
        address: wire.address,
        has_moved: wire.has_moved,
        status_address: wire.status_address,
        labels: labels_from_wire(wire.labels),
        version: wire.version,
        incarnation: wire.incarnation,
        data_id: wire.data_id,
        persisted_state,
    })
}

/// Removes a region's record.
pub(crate) fn delete_region(batch: &mut WriteBatch, region: RegionId) {
    batch.delete(Cf::Data, region_key(region));
}

/// Removes a member's record.
pub(crate) fn delete_member(batch: &mut WriteBatch, id: NodeId) {
    batch.delete(Cf::Data, member_key(id));
}

/// Removes an operator's record.
pub(crate) fn delete_operator(batch: &mut WriteBatch, id: u64) {
    batch.delete(Cf::Data, operator_key(id));
}

/// Removes the record of an operator that ended.
pub(crate) fn delete_ended(batch: &mut WriteBatch, number: u64) {
    batch.delete(Cf::Data, ended_key(number));
}

/// Removes the record that tracks a group's membership changes.
pub(crate) fn delete_lifecycle(batch: &mut WriteBatch, region: RegionId) {
    batch.delete(Cf::Data, lifecycle_key(region));
}

/// Removes an event's record.
pub(crate) fn delete_event(batch: &mut WriteBatch, sequence: u64) {
    batch.delete(Cf::Data, event_key(sequence));
}

/// Removes a receipt's record.
pub(crate) fn delete_receipt(batch: &mut WriteBatch, number: u64) {
    batch.delete(Cf::Data, receipt_key(number));
}

/// Visits all records in key order, which sorts each kind by id.
///
/// # Errors
/// If the engine cannot be read, or holds an invalid record or one of a newer version.
pub(crate) fn visit(
    reader: &dyn Reader,
    mut each: impl FnMut(StoredRecord),
) -> Result<(), EngineError> {
    let mut bad = None;
    reader.scan(Cf::Data, b"", b"", Direction::Forward, &mut |key, value| {
        match StoredRecord::decode(value) {
            Ok(record) if record.key() == key => {
                each(record);
                ControlFlow::Continue(())
            }
            Ok(_) => {
                bad = Some((key.to_vec(), "it is stored under the wrong key".to_owned()));
                ControlFlow::Break(())
            }
            Err(error) => {
                bad = Some((key.to_vec(), error.to_string()));
                ControlFlow::Break(())
            }
        }
    })?;
    match bad {
        None => Ok(()),
        Some((key, reason)) => Err(EngineError::Fatal {
            during: format!("loading placement's record {}", quorate_proto::key::display(&key)),
            reason,
        }),
    }
}

fn member_key(id: NodeId) -> Bytes {
    numbered(b"member/", id.0)
}

fn candidate_key(id: NodeId) -> Bytes {
    numbered(b"candidate/", id.0)
}

fn store_key(id: StoreId) -> Bytes {
    numbered(b"store/", id.0)
}

fn region_key(id: RegionId) -> Bytes {
    numbered(b"region/", id.0)
}

fn operator_key(id: u64) -> Bytes {
    numbered(b"operator/", id)
}

fn ended_key(number: u64) -> Bytes {
    numbered(b"ended/", number)
}

fn lifecycle_key(region: RegionId) -> Bytes {
    numbered(b"lifecycle/", region.0)
}

fn event_key(sequence: u64) -> Bytes {
    numbered(b"event/", sequence)
}

fn receipt_key(number: u64) -> Bytes {
    numbered(b"receipt/", number)
}

fn numbered(prefix: &[u8], number: u64) -> Bytes {
    let mut key = Vec::with_capacity(prefix.len() + 8);
    key.extend_from_slice(prefix);
    key.extend_from_slice(&number.to_be_bytes());
    key.into()
}
