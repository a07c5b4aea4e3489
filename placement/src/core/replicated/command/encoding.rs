//! Protobuf encoding of commands.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::wire::placement_state::command::Kind;
use quorate_proto::wire::{metapb, placement_state as wire};
use quorate_proto::{NodeId, Region, StoreId, Term};

use super::{
    BadCommand, Command, MAX_IDS, MAX_SAVED_REGIONS, MemberJoinRequest, PlacementMember,
    StoreJoinRequest, member, plan, scheduling_fields,
};
use crate::core::cluster::report::leader_from_wire;
use crate::core::cluster::tree::SavedRegion;
use crate::core::replicated::settings;

impl Command {
    /// Returns the cluster version that a member must know to apply this command. A member that does
    /// not know it stops, instead of refusing the command and continuing with another state.
    fn stamp(&self) -> u32 {
        let Command::ChangeSettings(changes) = self else { return FLOOR_VERSION };
        let raises = changes.iter().filter(|(name, _)| name == settings::CLUSTER_VERSION_NAME);
        let versions = raises.filter_map(|(_, value)| value.parse().ok());
        // Every member refuses a version that no release knows, so none has to stop.
        versions.filter(|version| *version <= KNOWN_VERSION).fold(FLOOR_VERSION, u32::max)
    }

    /// Encodes the command as length-delimited protobuf, ready to propose.
    ///
    /// # Panics
    /// If the command is [`Command::RaiseSafePoint`], which is never proposed.
    pub fn encode(&self) -> Bytes {
        let kind = match self {
            Command::Initialize { cluster_id, members, initial_stores, replicas, version } => {
                Kind::Initialize(wire::Initialize {
                    cluster_id: *cluster_id,
                    members: members.iter().map(Into::into).collect(),
                    initial_stores: *initial_stores,
                    replicas: *replicas,
                    cluster_version: *version,
                })
            }
            Command::JoinStore(request) => Kind::JoinStore(request.into()),
            Command::ActivateStore(store) => {
                Kind::ActivateStore(wire::ActivateStore { store_id: store.0 })
            }
            Command::ChangeRoles(change) => Kind::ChangeRoles(change.clone()),
            Command::ChangePassword(password) => Kind::ChangePassword(password.clone()),
            Command::UpdateQuotas(update) => Kind::UpdateQuotas(update.clone()),
            Command::ChangeKeyspace(change) => Kind::ChangeKeyspace(change.clone()),
            Command::BeginEra(era) => Kind::BeginEra(*era),
            Command::RegisterNode(node) => Kind::RegisterNode(node.clone()),
            Command::OfferSeat(offer) => Kind::OfferSeat(*offer),
            Command::Bootstrap => Kind::Bootstrap(wire::Bootstrap {}),
            Command::AllocateIds { count } => {
                Kind::AllocateIds(wire::AllocateIds { count: *count })
            }
            Command::ExtendTime { ceiling_ms } => {
                Kind::ExtendTime(wire::ExtendTime { ceiling_ms: *ceiling_ms })
            }
            Command::SaveRegions(regions) => {
                let regions = regions.iter().map(Into::into).collect();
                Kind::SaveRegions(wire::SaveRegions { regions })
            }
            Command::RaiseSafePoint(_) => unreachable!("only old logs contain RaiseSafePoint"),
            Command::ChangeSafePoints(change) => {
                wire::command::Kind::ChangeSafePoints(change.into())
            }
            Command::ChangeStore { store, persisted_state } => {
                let (persisted_state, to_store_id) =
                    scheduling_fields::store_state_to_wire(*persisted_state);
                let (store_id, persisted_state) = (store.0, persisted_state.into());
                Kind::ChangeStore(wire::ChangeStore {
                    store_id,
                    life: persisted_state,
                    to_store_id,
                })
            }
            Command::SavePlan(plan) => Kind::SavePlan(plan.into()),
            Command::ChangeSettings(settings) => {
                let settings = settings
                    .iter()
                    .map(|(name, value)| plan::setting_to_wire((name, value)))
                    .collect();
                Kind::ChangeSettings(wire::ChangeSettings { settings })
            }
            Command::DrainStore(drain) => Kind::DrainStore(*drain),
            Command::DisputeKeys(keys) => Kind::DisputeKeys(keys.clone()),
            Command::HoldLeader(hold) => Kind::HoldLeader(hold.clone()),
            Command::PauseScheduler(pause) => Kind::PauseScheduler(pause.clone()),
            Command::ApplyOnce(receipt, command) => Kind::ApplyOnce(wire::ApplyOnce {
                receipt: Some(receipt.clone()),
                command: command.as_deref().map(Command::encode).unwrap_or_default(),
            }),
            Command::JoinMember(request) => Kind::JoinMember(wire::JoinMember {
                initial_member_id: request.initial_member().map_or(0, |id| id.0),
                name: request.name.clone(),
                address: request.address.clone(),
                data_id: request.data_id,
            }),
            Command::ChangeMembers { version, members } => {
                let (version, members) = (*version, member::roles_to_wire(members));
                Kind::ChangeMembers(wire::ChangeMembers { version, members })
            }
        };
        let command = wire::Command { version: self.stamp(), kind: Some(kind) };
        command.encode_length_delimited_to_vec().into()
    }

    /// Decodes the next command from the front of a log entry's data.
    ///
    /// # Errors
    /// If the bytes are not a valid command of this or an earlier cluster version.
    pub fn decode(data: &mut Bytes) -> Result<Self, BadCommand> {
        let command = wire::Command::decode_length_delimited(data)
            .map_err(|error| BadCommand::Decode(error.to_string()))?;
        if command.version > KNOWN_VERSION {
            return Err(BadCommand::Newer { found: command.version, known: KNOWN_VERSION });
        }
        Ok(match command.kind.ok_or(BadCommand::Missing("its kind"))? {
            Kind::Initialize(wire) => {
                if wire.cluster_id == 0 {
                    return Err(BadCommand::Missing("a cluster id"));
                }
                let members = wire
                    .members
                    .into_iter()
                    .map(PlacementMember::try_from)
                    .collect::<Result<_, _>>()?;
                let (initial_stores, replicas) = (wire.initial_stores, wire.replicas);
                let cluster_id = wire.cluster_id;
                let version = wire.cluster_version.max(1);
                if version > KNOWN_VERSION {
                    return Err(BadCommand::Newer { found: version, known: KNOWN_VERSION });
                }
                Command::Initialize { cluster_id, members, initial_stores, replicas, version }
            }
            Kind::JoinStore(wire) => Command::JoinStore(wire.into()),
            Kind::ActivateStore(wire) => Command::ActivateStore(StoreId(wire.store_id)),
            Kind::RegisterNode(node) => Command::RegisterNode(node),
            Kind::OfferSeat(offer) => Command::OfferSeat(offer),
            Kind::Bootstrap(wire::Bootstrap {}) => Command::Bootstrap,
            Kind::AllocateIds(wire::AllocateIds { count }) => {
                if count == 0 || count > MAX_IDS {
                    return Err(BadCommand::Bound("ids per allocation"));
                }
                Command::AllocateIds { count }
            }
            Kind::ExtendTime(wire::ExtendTime { ceiling_ms }) => Command::ExtendTime { ceiling_ms },
            Kind::BeginEra(era) => Command::BeginEra(era),
            Kind::SaveRegions(wire) => {
                if wire.regions.len() > MAX_SAVED_REGIONS {
                    return Err(BadCommand::Bound("regions per command"));
                }
                let regions = wire.regions.into_iter().map(SavedRegion::try_from);
                Command::SaveRegions(regions.collect::<Result<_, _>>()?)
            }
            Kind::RaiseSafePoint(wire) => Command::RaiseSafePoint(wire.safe_point),
            Kind::ChangeRoles(change) => Command::ChangeRoles(change),
            Kind::ChangePassword(password) => Command::ChangePassword(password),
            Kind::UpdateQuotas(update) => Command::UpdateQuotas(update),
            Kind::ChangeKeyspace(change) => Command::ChangeKeyspace(change),
            Kind::ChangeSafePoints(wire) => Command::ChangeSafePoints(wire.into()),
            wire::command::Kind::ChangeStore(wire) => Command::ChangeStore {
                store: StoreId(wire.store_id),
                persisted_state: scheduling_fields::store_state_from_wire(
                    wire.life,
                    wire.to_store_id,
                )?,
            },
            Kind::SavePlan(wire) => Command::SavePlan(wire.try_into()?),
            Kind::ChangeSettings(wire) => {
                // The rules' resolution has no definition.
                if wire.settings.len() > settings::DEFINITIONS.len() + 1 {
                    return Err(BadCommand::Bound("settings per command"));
                }
                let settings = wire.settings.into_iter().map(|set| (set.name, set.value));
                Command::ChangeSettings(settings.collect())
            }
            Kind::DrainStore(drain) => Command::DrainStore(drain),
            Kind::DisputeKeys(keys) => Command::DisputeKeys(keys),
            Kind::HoldLeader(hold) => Command::HoldLeader(hold),
            Kind::PauseScheduler(pause) => Command::PauseScheduler(pause),
            Kind::ApplyOnce(wire::ApplyOnce { receipt, mut command }) => {
                let inner = (!command.is_empty()).then(|| Command::decode(&mut command));
                let receipt = receipt.ok_or(BadCommand::Missing("a receipt"))?;
                Command::ApplyOnce(receipt, inner.transpose()?.map(Box::new))
            }
            Kind::JoinMember(wire) => Command::JoinMember(MemberJoinRequest {
                id: (wire.initial_member_id != 0).then_some(NodeId(wire.initial_member_id)),
                name: wire.name,
                address: wire.address,
                data_id: wire.data_id,
                ..MemberJoinRequest::default()
            }),
            Kind::ChangeMembers(wire) => Command::ChangeMembers {
                version: wire.version,
                members: member::roles_from_wire(&wire.members)?,
            },
        })
    }
}

impl From<&StoreJoinRequest> for wire::JoinStore {
    fn from(request: &StoreJoinRequest) -> Self {
        Self {
            cluster_id: request.cluster_id,
            store_id: request.store.map_or(0, StoreId::get),
            address: request.address.clone(),
            status_address: request.status_address.clone(),
            labels: labels_to_wire(&request.labels),
            version: request.version.clone(),
            incarnation: request.incarnation,
            data_id: request.data_id,
        }
    }
}

impl From<wire::JoinStore> for StoreJoinRequest {
    fn from(wire: wire::JoinStore) -> Self {
        Self {
            cluster_id: wire.cluster_id,
            store: (wire.store_id != 0).then_some(StoreId(wire.store_id)),
            address: wire.address,
            status_address: wire.status_address,
            labels: labels_from_wire(wire.labels),
            version: wire.version,
            incarnation: wire.incarnation,
            data_id: wire.data_id,
        }
    }
}

impl From<&SavedRegion> for wire::SavedRegion {
    fn from(saved: &SavedRegion) -> Self {
        Self {
            region: Some((&saved.region).into()),
            leader: saved.leader.map(Into::into),
            term: saved.term.0,
            approximate_bytes: saved.bytes,
            approximate_keys: saved.keys,
            gone: false,
        }
    }
}

impl TryFrom<wire::SavedRegion> for SavedRegion {
    type Error = BadCommand;

    fn try_from(wire: wire::SavedRegion) -> Result<Self, BadCommand> {
        let region = Region::try_from(wire.region.ok_or(BadCommand::Missing("a region"))?)?;
        Ok(Self {
            leader: leader_from_wire(&region, wire.leader)?,
            region,
            term: Term(wire.term),
            bytes: wire.approximate_bytes,
            keys: wire.approximate_keys,
        })
    }
}

/// Encodes store labels.
pub(crate) fn labels_to_wire(labels: &BTreeMap<String, String>) -> Vec<metapb::StoreLabel> {
    let label = |(key, value): (&String, &String)| metapb::StoreLabel {
        key: key.clone(),
        value: value.clone(),
    };
    labels.iter().map(label).collect()
}

/// Decodes store labels. If a key occurs twice, the last value wins.
pub(crate) fn labels_from_wire(labels: Vec<metapb::StoreLabel>) -> BTreeMap<String, String> {
    labels.into_iter().map(|label| (label.key, label.value)).collect()
}
