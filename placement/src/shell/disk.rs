//! What a member keeps beside the replicated state, and how it opens its folder.
//!
//! In the engine's meta column family: `identity` (which member of which group, written once; by
//! one that joins twice: before it asks for its id, and with it; and whenever it has moved), `folders` (the data folders that the
//! group was founded with; before that: this one), and what [`AppliedStatus`] keeps there.

#[cfg(test)]
mod tests;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use quorate_consensus::engine::{Cf, Direction, Engine, EngineError, WriteBatch};
use quorate_proto::NodeId;
use quorate_proto::limits::{KNOWN_VERSION, OPERATIONS_SINCE};
use quorate_wire::placement_state as wire;

use crate::core::command::PlacementMember;
use crate::core::driver::applied::AppliedStatus;
use crate::core::founding::Folders;
use crate::core::state::ClusterState;
use crate::error::PlacementError;

/// Newest format of a folder that this version reads.
const FORMAT: u32 = KNOWN_VERSION;
/// Of a founding member's folder.
const FOUNDING: u32 = 1;
/// Of a folder that joined: an older version would take it for one with another group's list.
const JOINED: u32 = 2;

const IDENTITY: &[u8] = b"identity";
const FOLDERS: &[u8] = b"folders";

/// What a folder held.
#[derive(Debug)]
pub(crate) struct OpenedFolder {
    pub(crate) applied: AppliedStatus,
    pub(crate) state: ClusterState,
    /// The group as it was first started.
    pub(crate) first: Vec<PlacementMember>,
}

/// Which member a folder is.
#[derive(Debug)]
pub(crate) struct Identity {
    /// Its id; 0 while it has asked to join and has no answer yet.
    pub(crate) member: NodeId,
    /// The group as it was first started; of one that joined, those it was told of.
    pub(crate) first: Vec<PlacementMember>,
    /// How it joined; a founding member did not.
    pub(crate) joined: Option<JoinedMember>,
}

/// How a member joined a running group.
#[derive(Clone, Debug)]
pub(crate) struct JoinedMember {
    /// Drawn once for the folder. Never 0.
    pub(crate) data_id: u64,
    /// By what members know each other; 0 until it is told.
    pub(crate) fingerprint: u64,
    /// Its name; empty until it has an id, where nobody chose one.
    pub(crate) name: String,
    /// Where the others reach it.
    pub(crate) address: String,
}

/// Reads the folder of a founding member, or begins one for a member of `group`.
///
/// # Errors
/// The folder is another member's, another group's, a store's, or damaged.
pub(crate) fn open(
    engine: &Arc<dyn Engine>,
    folder: &Path,
    id: NodeId,
    group: &[PlacementMember],
) -> Result<OpenedFolder, PlacementError> {
    let first = match identity(engine.as_ref(), folder)? {
        Some(known) if known.member != id => {
            let (found, configured) = (known.member.0, id.0);
            let folder = folder.display().to_string();
            return Err(PlacementError::OtherMember { folder, found, configured });
        }
        Some(known) => known.first,
        None => {
            must_be_empty(engine.as_ref(), folder)?;
            // A group that begins alone is told from one that lost its disk by its folder, too.
            let folders = match group.len() {
                1 => Folders::from([(id, waiting(engine.as_ref(), folder)?)]),
                _ => Folders::new(),
            };
            begin(engine.as_ref(), id, group, &folders)?;
            group.to_vec()
        }
    };
    let (applied, state) = load(engine, folder)?;
    if !is_same_group(&first, group) && !is_same_group(&applied.members, group) {
        return Err(PlacementError::MembersChanged {
            first: list(&first),
            present: list(&applied.members),
            now: list(group),
        });
    }
    Ok(OpenedFolder { applied, state, first })
}

/// Reads what a folder holds that has been begun.
///
/// # Errors
/// It is damaged.
pub(crate) fn load(
    engine: &Arc<dyn Engine>,
    folder: &Path,
) -> Result<(AppliedStatus, ClusterState), PlacementError> {
    let found = AppliedStatus::load(engine.as_ref())?;
    found.ok_or_else(|| damaged(&folder.display().to_string(), "the record of what is applied"))
}

/// Which member the folder is, if it has been begun.
///
/// # Errors
/// The engine cannot be read, or the identity in it.
pub(crate) fn identity(
    engine: &dyn Engine,
    folder: &Path,
) -> Result<Option<Identity>, PlacementError> {
    let shown = folder.display().to_string();
    let Some(bytes) = engine.get(Cf::Meta, IDENTITY)? else { return Ok(None) };
    let known: wire::Identity = decode(&shown, "its identity", &bytes)?;
    if known.format > FORMAT {
        let found = known.format;
        return Err(PlacementError::NewerFormat { folder: shown, found, known: FORMAT });
    }
    let wire::Identity { member_id, initial_members, data_id, fingerprint, name, address, .. } =
        known;
    let joined = (data_id != 0).then_some(JoinedMember { data_id, fingerprint, name, address });
    let first = members_from_wire(&shown, initial_members)?;
    Ok(Some(Identity { member: NodeId(member_id), first, joined }))
}

/// From [`OPERATIONS_SINCE`] on, a folder's format is its cluster's version: an older program says that
/// it is too old, before it meets records that it would call damaged.
///
/// # Errors
/// The engine cannot be read.
pub(crate) fn require_version(
    engine: &dyn Engine,
    batch: &mut WriteBatch,
    version: u32,
) -> Result<(), EngineError> {
    let known = engine.get(Cf::Meta, IDENTITY)?.and_then(|it| wire::Identity::decode(it).ok());
    if let Some(known) = known.filter(|known| version >= OPERATIONS_SINCE && version > known.format)
    {
        batch.put(Cf::Meta, IDENTITY, wire::Identity { format: version, ..known }.encode_to_vec());
    }
    Ok(())
}

/// Begins the folder of one that is about to ask.
///
/// # Errors
/// Something else lives there.
pub(crate) fn begin_joining(
    engine: &dyn Engine,
    folder: &Path,
    joined: &JoinedMember,
) -> Result<(), PlacementError> {
    must_be_empty(engine, folder)?;
    let mut batch = joined_batch(NodeId(0), joined, &[]);
    batch.delete(Cf::Meta, FOLDERS);
    Ok(engine.write_synced(batch)?)
}

/// It has its id. The group's state comes by a snapshot.
///
/// # Errors
/// The engine failed.
pub(crate) fn joined(
    engine: &dyn Engine,
    member: NodeId,
    joined: &JoinedMember,
    told: &[PlacementMember],
) -> Result<(), PlacementError> {
    let mut batch = joined_batch(member, joined, told);
    AppliedStatus::nothing().put(&mut batch);
    Ok(engine.write_synced(batch)?)
}

/// The group knows the member at the address in `joined` from now on.
///
/// # Errors
/// The engine failed.
pub(crate) fn moved(
    engine: &dyn Engine,
    member: NodeId,
    joined: &JoinedMember,
    told: &[PlacementMember],
) -> Result<(), PlacementError> {
    Ok(engine.write_synced(joined_batch(member, joined, told))?)
}

fn joined_batch(member: NodeId, joined: &JoinedMember, told: &[PlacementMember]) -> WriteBatch {
    let identity = wire::Identity {
        format: JOINED,
        member_id: member.0,
        initial_members: told.iter().map(Into::into).collect(),
        data_id: joined.data_id,
        fingerprint: joined.fingerprint,
        name: joined.name.clone(),
        address: joined.address.clone(),
    };
    let mut batch = WriteBatch::new();
    batch.put(Cf::Meta, IDENTITY, identity.encode_to_vec());
    batch
}

fn is_same_group(one: &[PlacementMember], other: &[PlacementMember]) -> bool {
    let places = |group: &[PlacementMember]| -> Vec<(NodeId, String)> {
        group.iter().map(|member| (member.id, member.address.clone())).collect()
    };
    places(one) == places(other)
}

fn must_be_empty(engine: &dyn Engine, folder: &Path) -> Result<(), PlacementError> {
    match is_empty(engine)? {
        true => Ok(()),
        false => Err(PlacementError::ForeignFolder { folder: folder.display().to_string() }),
    }
}

pub(super) fn is_empty(engine: &dyn Engine) -> Result<bool, EngineError> {
    let mut empty = true;
    for cf in Cf::ALL {
        engine.scan(cf, b"", b"", Direction::Forward, &mut |key, _| {
            // One that only waited for its group to be founded has done nothing yet.
            let waited = cf == Cf::Meta && key == FOLDERS;
            empty &= waited;
            if waited { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }
    Ok(empty)
}

/// The number of a folder that waits for its group to be founded; drawn and kept at the first call.
///
/// # Errors
/// Something else lives there, or it is damaged.
pub(crate) fn waiting(engine: &dyn Engine, folder: &Path) -> Result<u64, PlacementError> {
    must_be_empty(engine, folder)?;
    if let Some(number) = folders(engine, folder)?.values().next() {
        return Ok(*number);
    }
    let number = rand::random::<u64>().max(1);
    let mut batch = WriteBatch::new();
    // It is not known yet as whom it is founded: 0 stands for that.
    put_folders(&Folders::from([(NodeId(0), number)]), &mut batch);
    engine.write_synced(batch)?;
    Ok(number)
}

/// The folders that the group was founded with; none where that was not kept.
///
/// # Errors
/// The record is damaged.
pub(crate) fn folders(engine: &dyn Engine, folder: &Path) -> Result<Folders, PlacementError> {
    let shown = folder.display().to_string();
    let Some(bytes) = engine.get(Cf::Meta, FOLDERS)? else { return Ok(Folders::new()) };
    let known: wire::FoundingFolders = decode(&shown, "the list of founding folders", &bytes)?;
    Ok(known.folders.iter().map(|one| (NodeId(one.member_id), one.number)).collect())
}

fn put_folders(folders: &Folders, batch: &mut WriteBatch) {
    let one = |(member, number): (&NodeId, &u64)| wire::FoundingFolder {
        member_id: member.0,
        number: *number,
    };
    let folders = wire::FoundingFolders { folders: folders.iter().map(one).collect() };
    batch.put(Cf::Meta, FOLDERS, folders.encode_to_vec());
}

/// Begins the folder of a founding member, in a group that is founded with these `folders`.
///
/// # Errors
/// The engine failed.
pub(crate) fn begin(
    engine: &dyn Engine,
    id: NodeId,
    group: &[PlacementMember],
    folders: &Folders,
) -> Result<(), EngineError> {
    engine.write_synced(beginning(id, group, folders))
}

/// What [`begin`] writes.
pub(super) fn beginning(id: NodeId, group: &[PlacementMember], folders: &Folders) -> WriteBatch {
    let identity = wire::Identity {
        format: FOUNDING,
        member_id: id.0,
        initial_members: group.iter().map(Into::into).collect(),
        ..wire::Identity::default()
    };
    let mut batch = WriteBatch::new();
    batch.put(Cf::Meta, IDENTITY, identity.encode_to_vec());
    put_folders(folders, &mut batch);
    AppliedStatus::founded(group.to_vec()).put(&mut batch);
    batch
}

fn members_from_wire(
    shown: &str,
    members: Vec<wire::Member>,
) -> Result<Vec<PlacementMember>, PlacementError> {
    let members = members.into_iter().map(PlacementMember::try_from).collect::<Result<_, _>>();
    members.map_err(|error| damaged(shown, &format!("its list of members: {error}")))
}

fn decode<T: Message + Default>(
    shown: &str,
    what: &str,
    bytes: &[u8],
) -> Result<T, PlacementError> {
    T::decode(bytes).map_err(|error| damaged(shown, &format!("{what}: {error}")))
}

fn damaged(shown: &str, what: &str) -> PlacementError {
    PlacementError::Damaged { folder: shown.to_owned(), what: what.to_owned() }
}

/// A group as its members are configured.
pub(crate) fn list(group: &[PlacementMember]) -> String {
    let one = |member: &PlacementMember| format!("{}={}", member.id.0, member.address);
    group.iter().map(one).collect::<Vec<_>>().join(",")
}

/// Tells groups apart before they have a cluster id: equal on members that were started with one
/// list. FNV-1a; never 0.
pub(crate) fn fingerprint(group: &[PlacementMember]) -> u64 {
    let hash = list(group).bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    hash.max(1)
}
