//! A placement member's local metadata, and opening its data directory.
//!
//! The engine's meta column family holds:
//! - `identity`: the member's id and group. An initial member writes it once. A joining member
//!   writes it before requesting an id, after receiving the id, and whenever its address changes.
//! - `folders`: the ids of the data directories that the group was bootstrapped with. Before the
//!   bootstrap, only this directory's id.
//! - `addresses`: the addresses at which the member has started since a leader last confirmed one.
//! - The keys of [`AppliedStatus`].

#[cfg(test)]
mod tests;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use quorate_engine::{Cf, Direction, Engine, EngineError, WriteBatch};
use quorate_proto::NodeId;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::wire::placement_state as wire;

use crate::core::driver::applied::AppliedStatus;
use crate::core::driver::bootstrap::DataDirIds;
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;
use crate::error::PlacementError;

/// Newest data directory format that this version can read.
const FORMAT: u32 = KNOWN_VERSION;
/// Format of a new data directory, until the cluster version raises it.
const INITIAL_FORMAT: u32 = FLOOR_VERSION;

const IDENTITY: &[u8] = b"identity";
const DATA_DIR_IDS: &[u8] = b"folders";
const CLAIMED_ADDRESSES: &[u8] = b"addresses";

/// The contents of a data directory.
#[derive(Debug)]
pub(crate) struct OpenedDataDir {
    pub(crate) applied: AppliedStatus,
    pub(crate) state: ClusterState,
    /// The initial members of the group.
    pub(crate) initial_members: Vec<PlacementMember>,
}

/// Identifies the member that owns a data directory.
#[derive(Debug)]
pub(crate) struct Identity {
    /// The member id, or 0 while the join request is pending.
    pub(crate) member: NodeId,
    /// The initial members of the group. For a joined member, those in the join response.
    pub(crate) initial_members: Vec<PlacementMember>,
    /// Set if the member joined a running group; `None` for an initial member.
    pub(crate) joined: Option<JoinedMember>,
}

/// The identity of a member that joined a running group.
#[derive(Clone, Debug)]
pub(crate) struct JoinedMember {
    /// Random id of the data directory. Never 0.
    pub(crate) data_id: u64,
    /// The group's [`fingerprint`], or 0 until the join response arrives.
    pub(crate) fingerprint: u64,
    /// The member's name. If none is configured, empty until the id is assigned.
    pub(crate) name: String,
    /// The address at which the other members reach this member.
    pub(crate) address: String,
}

/// Loads an initial member's data directory, or initializes it for a member of `group`. If
/// `may_move` is set, `group` may list the members at new addresses.
///
/// # Errors
/// Fails if the directory is damaged, or belongs to another member, another group or a store.
pub(crate) fn open(
    engine: &Arc<dyn Engine>,
    dir: &Path,
    id: NodeId,
    group: &[PlacementMember],
    may_move: bool,
) -> Result<OpenedDataDir, PlacementError> {
    let initial_members = match read_identity(engine.as_ref(), dir)? {
        Some(stored) if stored.member != id => {
            let (found, configured) = (stored.member.0, id.0);
            let dir = dir.display().to_string();
            return Err(PlacementError::OtherMember { folder: dir, found, configured });
        }
        Some(stored) => stored.initial_members,
        None => {
            check_empty(engine.as_ref(), dir)?;
            // A single-member group also gets a directory id, so that a restart with an empty disk
            // is recognized as a different group.
            let dir_ids = match group.len() {
                1 => DataDirIds::from([(id, pending_dir_id(engine.as_ref(), dir)?)]),
                _ => DataDirIds::new(),
            };
            init(engine.as_ref(), id, group, &dir_ids)?;
            group.to_vec()
        }
    };
    let (applied, state) = load(engine, dir)?;
    let is_group = |known: &[PlacementMember]| {
        known.len() == group.len()
            && known
                .iter()
                .zip(group)
                .all(|(a, b)| a.id == b.id && (may_move || a.address == b.address))
    };
    if !is_group(&initial_members) && !is_group(&applied.members) {
        return Err(PlacementError::MembersChanged {
            first: format_members(&initial_members),
            present: format_members(&applied.members),
            now: format_members(group),
        });
    }
    Ok(OpenedDataDir { applied, state, initial_members })
}

/// Loads an initialized data directory.
///
/// # Errors
/// Fails if the directory is damaged.
pub(crate) fn load(
    engine: &Arc<dyn Engine>,
    dir: &Path,
) -> Result<(AppliedStatus, ClusterState), PlacementError> {
    let found = AppliedStatus::load(engine.as_ref())?;
    found.ok_or_else(|| damaged(&dir.display().to_string(), "the applied state is missing"))
}

/// Returns the directory's identity, or `None` if it is not initialized.
///
/// # Errors
/// Fails if the identity cannot be read or decoded, or has a newer format.
pub(crate) fn read_identity(
    engine: &dyn Engine,
    dir: &Path,
) -> Result<Option<Identity>, PlacementError> {
    let dir_name = dir.display().to_string();
    let Some(bytes) = engine.get(Cf::Meta, IDENTITY)? else { return Ok(None) };
    let stored: wire::Identity = decode(&dir_name, "its identity", &bytes)?;
    if stored.format > FORMAT {
        let found = stored.format;
        return Err(PlacementError::NewerFormat { folder: dir_name, found, known: FORMAT });
    }
    let wire::Identity { member_id, initial_members, data_id, fingerprint, name, address, .. } =
        stored;
    let joined = (data_id != 0).then_some(JoinedMember { data_id, fingerprint, name, address });
    let initial_members = members_from_wire(&dir_name, initial_members)?;
    Ok(Some(Identity { member: NodeId(member_id), initial_members, joined }))
}

/// Raises the directory's format to the cluster version. An older binary then reports that it is
/// too old, instead of reporting newer records as damaged.
///
/// # Errors
/// Fails if the engine cannot be read.
pub(crate) fn require_version(
    engine: &dyn Engine,
    batch: &mut WriteBatch,
    version: u32,
) -> Result<(), EngineError> {
    let stored = stored_identity(engine)?;
    if let Some(stored) = stored.filter(|stored| version > stored.format) {
        batch.put(Cf::Meta, IDENTITY, wire::Identity { format: version, ..stored }.encode_to_vec());
    }
    Ok(())
}

/// Initializes the data directory of a member that is about to send its join request.
///
/// # Errors
/// Fails if the directory is not empty.
pub(crate) fn init_joining(
    engine: &dyn Engine,
    dir: &Path,
    joined: &JoinedMember,
) -> Result<(), PlacementError> {
    check_empty(engine, dir)?;
    let mut batch = joined_batch(INITIAL_FORMAT, NodeId(0), joined, &[]);
    batch.delete(Cf::Meta, DATA_DIR_IDS);
    Ok(engine.write_synced(batch)?)
}

/// Persists the id assigned by the group. The replicated state arrives later in a snapshot.
///
/// # Errors
/// Fails if the write fails.
pub(crate) fn save_joined(
    engine: &dyn Engine,
    member: NodeId,
    joined: &JoinedMember,
    members: &[PlacementMember],
) -> Result<(), PlacementError> {
    let mut batch = joined_batch(INITIAL_FORMAT, member, joined, members);
    AppliedStatus::empty().put(&mut batch);
    Ok(engine.write_synced(batch)?)
}

/// Persists the new address in `joined`, after the group has registered it.
///
/// # Errors
/// Fails if the write fails.
pub(crate) fn save_address(
    engine: &dyn Engine,
    member: NodeId,
    joined: &JoinedMember,
    members: &[PlacementMember],
) -> Result<(), PlacementError> {
    let format = stored_identity(engine)?.map_or(INITIAL_FORMAT, |stored| stored.format);
    Ok(engine.write_synced(joined_batch(format, member, joined, members))?)
}

/// Returns the addresses that [`save_claimed_addresses`] has stored.
pub(super) fn claimed_addresses(engine: &dyn Engine) -> Result<Vec<String>, EngineError> {
    let stored = engine.get(Cf::Meta, CLAIMED_ADDRESSES)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&stored).lines().map(str::to_owned).collect())
}

/// Persists the addresses that the group may have on record for this member.
pub(super) fn save_claimed_addresses(
    engine: &dyn Engine,
    addresses: &[String],
) -> Result<(), EngineError> {
    let mut batch = WriteBatch::new();
    batch.put(Cf::Meta, CLAIMED_ADDRESSES, addresses.join("\n"));
    engine.write_synced(batch)
}

fn stored_identity(engine: &dyn Engine) -> Result<Option<wire::Identity>, EngineError> {
    Ok(engine.get(Cf::Meta, IDENTITY)?.and_then(|it| wire::Identity::decode(it).ok()))
}

fn joined_batch(
    format: u32,
    member: NodeId,
    joined: &JoinedMember,
    members: &[PlacementMember],
) -> WriteBatch {
    let identity = wire::Identity {
        format,
        member_id: member.0,
        initial_members: members.iter().map(Into::into).collect(),
        data_id: joined.data_id,
        fingerprint: joined.fingerprint,
        name: joined.name.clone(),
        address: joined.address.clone(),
    };
    let mut batch = WriteBatch::new();
    batch.put(Cf::Meta, IDENTITY, identity.encode_to_vec());
    batch
}

fn check_empty(engine: &dyn Engine, dir: &Path) -> Result<(), PlacementError> {
    match is_empty(engine)? {
        true => Ok(()),
        false => Err(PlacementError::ForeignFolder { folder: dir.display().to_string() }),
    }
}

pub(super) fn is_empty(engine: &dyn Engine) -> Result<bool, EngineError> {
    let mut empty = true;
    for cf in Cf::ALL {
        engine.scan(cf, b"", b"", Direction::Forward, &mut |key, _| {
            // A directory that holds only its own id (see `pending_dir_id`) counts as empty.
            let is_pending_dir_id = cf == Cf::Meta && key == DATA_DIR_IDS;
            empty &= is_pending_dir_id;
            if is_pending_dir_id { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }
    Ok(empty)
}

/// Returns the id of a directory that awaits the bootstrap. The first call generates and persists
/// it.
///
/// # Errors
/// Fails if the directory is not empty or is damaged.
pub(crate) fn pending_dir_id(engine: &dyn Engine, dir: &Path) -> Result<u64, PlacementError> {
    check_empty(engine, dir)?;
    if let Some(number) = dir_ids(engine, dir)?.values().next() {
        return Ok(*number);
    }
    let number = rand::random::<u64>().max(1);
    let mut batch = WriteBatch::new();
    // The member id is not fixed until the bootstrap, so use 0.
    put_dir_ids(&DataDirIds::from([(NodeId(0), number)]), &mut batch);
    engine.write_synced(batch)?;
    Ok(number)
}

/// Returns the ids of the directories that the group was bootstrapped with, if they were recorded.
///
/// # Errors
/// Fails if the record is damaged.
pub(crate) fn dir_ids(engine: &dyn Engine, dir: &Path) -> Result<DataDirIds, PlacementError> {
    let dir_name = dir.display().to_string();
    let Some(bytes) = engine.get(Cf::Meta, DATA_DIR_IDS)? else { return Ok(DataDirIds::new()) };
    let stored: wire::FoundingFolders =
        decode(&dir_name, "the list of initial data directories", &bytes)?;
    Ok(stored.folders.iter().map(|it| (NodeId(it.member_id), it.number)).collect())
}

fn put_dir_ids(dir_ids: &DataDirIds, batch: &mut WriteBatch) {
    let to_wire = |(member, number): (&NodeId, &u64)| wire::FoundingFolder {
        member_id: member.0,
        number: *number,
    };
    let dir_ids = wire::FoundingFolders { folders: dir_ids.iter().map(to_wire).collect() };
    batch.put(Cf::Meta, DATA_DIR_IDS, dir_ids.encode_to_vec());
}

/// Initializes an initial member's directory, in a group that is bootstrapped with `dir_ids`.
///
/// # Errors
/// Fails if the write fails.
pub(crate) fn init(
    engine: &dyn Engine,
    id: NodeId,
    group: &[PlacementMember],
    dir_ids: &DataDirIds,
) -> Result<(), EngineError> {
    engine.write_synced(init_batch(id, group, dir_ids))
}

/// Returns the batch that [`init`] writes.
pub(super) fn init_batch(
    id: NodeId,
    group: &[PlacementMember],
    dir_ids: &DataDirIds,
) -> WriteBatch {
    let identity = wire::Identity {
        format: INITIAL_FORMAT,
        member_id: id.0,
        initial_members: group.iter().map(Into::into).collect(),
        ..wire::Identity::default()
    };
    let mut batch = WriteBatch::new();
    batch.put(Cf::Meta, IDENTITY, identity.encode_to_vec());
    put_dir_ids(dir_ids, &mut batch);
    AppliedStatus::bootstrapped(group.to_vec()).put(&mut batch);
    batch
}

fn members_from_wire(
    dir_name: &str,
    members: Vec<wire::Member>,
) -> Result<Vec<PlacementMember>, PlacementError> {
    let members = members.into_iter().map(PlacementMember::try_from).collect::<Result<_, _>>();
    members.map_err(|error| damaged(dir_name, &format!("its list of members: {error}")))
}

fn decode<T: Message + Default>(
    dir_name: &str,
    what: &str,
    bytes: &[u8],
) -> Result<T, PlacementError> {
    T::decode(bytes).map_err(|error| damaged(dir_name, &format!("{what}: {error}")))
}

fn damaged(dir_name: &str, what: &str) -> PlacementError {
    PlacementError::Damaged { folder: dir_name.to_owned(), what: what.to_owned() }
}

/// Formats a group in the syntax of the `members` setting.
pub(crate) fn format_members(group: &[PlacementMember]) -> String {
    let format_member = |member: &PlacementMember| format!("{}={}", member.id.0, member.address);
    group.iter().map(format_member).collect::<Vec<_>>().join(",")
}

/// Hashes the member list with FNV-1a, to distinguish groups that have no cluster id yet. Members
/// started with the same list get the same value. Never 0.
pub(crate) fn fingerprint(group: &[PlacementMember]) -> u64 {
    let hash = format_members(group).bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    hash.max(1)
}
