//! What is in a region's log: requests become commands, commands become writes.
//!
//! A command is a protobuf message (`quorate.command.Command`) with its length in front, so that
//! several stand in one log entry, one behind another. [`put_all`] and [`delete_all`] encode it by
//! hand: a value is copied once, from the request into the entry, its byte of flags added on the
//! way. [`Commands`] parses without copying: keys and values share the memory of the entry.
//!
//! Every bound of `limits` is checked here, so what is in a log is known to be within them. Where
//! older stores may be about, [`check_bounds`] keeps commands within theirs.

mod writes;

use bytes::Bytes;
use prost::Message;
use quorate_consensus::engine::{Cf, Op, WriteBatch};
use quorate_proto::limits::{
    LARGE_SINCE, MAX_BATCH_ITEMS, MAX_ENTRY_BYTES, OutOfBounds, SizeLimits, check_bound, check_key,
};
use quorate_proto::{Epoch, KeyRange, LogIndex, Peer, Region, RegionId, Term, Tso};
use quorate_wire::command::{
    ChangePeers, Command, CommitMerge, DeleteRange, PrepareMerge, RefuseMerge, RollbackMerge,
    Split, SplitTo, Write,
};
use thiserror::Error;

pub(super) use self::writes::encode_writes;

/// What a proposer puts on a command: which region it checked against, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// Version of the region epoch.
    pub version: u64,
    /// Configuration version of the epoch; matters to splits and changes of peers only.
    pub conf_ver: u64,
    /// Placement time, milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl Stamp {
    /// Of a region as somebody saw it then.
    pub fn of(region: &Region, time_ms: u64) -> Self {
        let Epoch { version, conf_ver } = region.epoch;
        Self { version, conf_ver, time_ms }
    }
}

/// Why a request cannot become a command. The words go to the user.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommandError {
    /// A key or a value cannot be stored.
    #[error(transparent)]
    OutOfBounds(#[from] OutOfBounds),
    /// Too many pairs or keys at once.
    #[error("{0} items in one batch are over the limit of {MAX_BATCH_ITEMS}: send fewer at once")]
    TooManyItems(usize),
    /// All of it together is too large.
    #[error("a batch of {0} bytes is over the limit of {MAX_ENTRY_BYTES}: send less at once")]
    TooLarge(usize),
    /// Within the bounds, but not within those of an older program.
    #[error(
        "a {what} of {bytes} bytes is over the limit of {limit} that holds until the whole cluster \
         runs this version: then `quorate settings set cluster_version={LARGE_SINCE}`"
    )]
    TooEarly {
        /// A key, a value or a batch.
        what: &'static str,
        /// Its size.
        bytes: usize,
        /// The older bound.
        limit: usize,
    },
    /// The range to delete ends before it starts.
    #[error("the end of the range is not above its start: nothing to delete")]
    EmptyRange,
    /// A split without keys, or with keys that do not ascend.
    #[error("a split needs keys in ascending order, without duplicates")]
    BadSplitKeys,
}

/// Whether a command made here keeps within `bounds`, those of the oldest program in the cluster.
///
/// # Errors
/// [`CommandError::TooEarly`].
pub fn check_bounds(command: &Bytes, bounds: SizeLimits) -> Result<(), CommandError> {
    if bounds == SizeLimits::PRESENT || command.len() <= bounds.key {
        return Ok(());
    }
    let check = |what, bytes, limit| match bytes > limit {
        true => Err(CommandError::TooEarly { what, bytes, limit }),
        false => Ok(()),
    };
    for command in Commands::new(command.clone()) {
        let command = command.expect("what was encoded just now can be read");
        for write in &command.writes {
            check("key", write.key.len(), bounds.key)?;
            // Without its byte of flags.
            check("value", write.value.len().saturating_sub(1), bounds.value)?;
        }
        for child in command.split.iter().flat_map(|split| &split.children) {
            check("key", child.key.len(), bounds.key)?;
        }
    }
    check("batch", command.len(), bounds.entry)
}

/// The command that stores one pair.
///
/// # Errors
/// Key or value is out of bounds.
pub fn put(stamp: Stamp, key: &[u8], value: &[u8]) -> Result<Bytes, CommandError> {
    put_all(stamp, &[(key, value)])
}

/// The command that stores pairs, all of them or none. A key that comes twice gets the later value.
///
/// # Errors
/// A key or value is out of bounds, or they are too many or too large together.
pub fn put_all<K, V>(stamp: Stamp, pairs: &[(K, V)]) -> Result<Bytes, CommandError>
where
    K: AsRef<[u8]>,
    V: AsRef<[u8]>,
{
    encode_writes(stamp, None, pairs, |(key, value)| (key.as_ref(), Some(value.as_ref())))
}

/// The command that removes one key.
///
/// # Errors
/// The key is out of bounds.
pub fn delete(stamp: Stamp, key: &[u8]) -> Result<Bytes, CommandError> {
    delete_all(stamp, &[key])
}

/// The command that removes keys, all of them or none. Keys that are not there are fine.
///
/// # Errors
/// A key is out of bounds, or they are too many or too large together.
pub fn delete_all<K: AsRef<[u8]>>(stamp: Stamp, keys: &[K]) -> Result<Bytes, CommandError> {
    encode_writes(stamp, None, keys, |key| (key.as_ref(), None))
}

/// The command that removes all keys of `[start, end)`; an empty `end` means the region's end.
///
/// # Errors
/// A bound is too long, or nothing lies between them.
pub fn delete_range(stamp: Stamp, start: &[u8], end: &[u8]) -> Result<Bytes, CommandError> {
    let delete_range = Some(raw_range(start, end)?);
    encode(Command { delete_range, ..stamped(stamp) })
}

pub(super) fn raw_range(start: &[u8], end: &[u8]) -> Result<DeleteRange, CommandError> {
    check_bound(start)?;
    check_bound(end)?;
    if !end.is_empty() && start >= end {
        return Err(CommandError::EmptyRange);
    }
    let (start, end) = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
    Ok(DeleteRange { start, end, transactional: false })
}

/// The command that does what a transactional request came to. It was evaluated by the leader of `term`,
/// and counts in no other one (zero: in any): who leads later may have decided otherwise. A collection of old versions brings its
/// safe point along, others none. From `TRANSACTIONS_SINCE` on.
///
/// # Errors
/// It is too large.
///
/// # Panics
/// It changes something else than the families of transactions, or a range.
pub fn transact(
    stamp: Stamp,
    term: Term,
    writes: &WriteBatch,
    safe_point: Tso,
) -> Result<Bytes, CommandError> {
    let write = |op: &Op| {
        let (cf, key, value) = match op {
            Op::Put { cf, key, value } => (cf, key, Some(value)),
            Op::Delete { cf, key } => (cf, key, None),
            Op::DeleteRange { .. } => panic!("transactions delete key by key"),
        };
        let family = cf.number().filter(|_| *cf != Cf::Data);
        let family = u32::from(family.expect("transactions write to their own families"));
        let (value, delete) = (value.cloned().unwrap_or_default(), value.is_none());
        Write { key: key.clone(), value, delete, family }
    };
    let writes = writes.ops().iter().map(write).collect();
    let (safe_point, term) = (safe_point.0, term.0);
    encode(Command { writes, safe_point, term, ..stamped(stamp) })
}

/// The command that removes everything that transactions stored in a memcomparable range, locks
/// included; an empty end means the region's end. From `TRANSACTIONS_SINCE` on.
///
/// # Errors
/// Nothing lies in the range.
pub fn delete_versions(stamp: Stamp, term: Term, range: KeyRange) -> Result<Bytes, CommandError> {
    let KeyRange { start, end } = range;
    if !end.is_empty() && start >= end {
        return Err(CommandError::EmptyRange);
    }
    let range = DeleteRange { start, end, transactional: true };
    encode(Command { delete_range: Some(range), term: term.0, ..stamped(stamp) })
}

/// The command that splits the region. Propose it with `suspends_lease`.
///
/// # Errors
/// No children, keys out of bounds or order, or too many of them.
pub fn split(stamp: Stamp, children: Vec<SplitTo>) -> Result<Bytes, CommandError> {
    if children.is_empty() || !children.is_sorted_by(|left, right| left.key < right.key) {
        return Err(CommandError::BadSplitKeys);
    }
    children.iter().try_for_each(|child| check_key(&child.key))?;
    encode(Command { split: Some(Split { children }), ..stamped(stamp) })
}

/// The command that makes `peers` those of the region. It goes with a change of the group's
/// members, never as a proposal of its own.
///
/// # Errors
/// There are too many of them.
pub fn change_peers(stamp: Stamp, peers: &[Peer]) -> Result<Bytes, CommandError> {
    let peers = peers.iter().map(|peer| (*peer).into()).collect();
    encode(Command { change_peers: Some(ChangePeers { peers }), ..stamped(stamp) })
}

/// The command that stops the region, to be merged into `target` at that epoch. Propose it with
/// `suspends_lease`.
///
/// # Errors
/// None so far: it is small.
pub fn prepare_merge(
    stamp: Stamp,
    target: RegionId,
    target_epoch: Epoch,
) -> Result<Bytes, CommandError> {
    let prepare = PrepareMerge { target_id: target.0, target_epoch: Some(target_epoch.into()) };
    encode(Command { prepare_merge: Some(prepare), ..stamped(stamp) })
}

/// The command by which the region merges `source`, which was stopped by its entry `frozen`.
/// Propose it with `suspends_lease`.
///
/// # Errors
/// The description is too large.
pub fn commit_merge(
    stamp: Stamp,
    source: &Region,
    frozen: LogIndex,
) -> Result<Bytes, CommandError> {
    let commit = CommitMerge { source: Some(source.into()), frozen_index: frozen.0 };
    encode(Command { commit_merge: Some(commit), ..stamped(stamp) })
}

/// The command that lets the region go on, which was stopped by its entry `frozen`: the target, as
/// it was seen at `target_epoch`, will never commit the merge.
///
/// # Errors
/// None so far: it is small.
pub fn rollback_merge(
    stamp: Stamp,
    frozen: LogIndex,
    target_epoch: Epoch,
) -> Result<Bytes, CommandError> {
    let target_epoch = Some(target_epoch.into());
    let rollback = RollbackMerge { frozen_index: frozen.0, target_epoch };
    encode(Command { rollback_merge: Some(rollback), ..stamped(stamp) })
}

/// The command that raises the version of the region, so that it merges nobody that is stopped
/// for it now.
///
/// # Errors
/// None so far: it is small.
pub fn refuse_merge(stamp: Stamp) -> Result<Bytes, CommandError> {
    encode(Command { refuse_merge: Some(RefuseMerge {}), ..stamped(stamp) })
}

/// The command that only moves the region's time on.
pub fn tick(stamp: Stamp) -> Bytes {
    stamped(stamp).encode_length_delimited_to_vec().into()
}

pub(super) fn stamped(stamp: Stamp) -> Command {
    let Stamp { version, conf_ver, time_ms } = stamp;
    Command { version, conf_ver, time_ms, ..Command::default() }
}

pub(super) fn encode(command: Command) -> Result<Bytes, CommandError> {
    let bytes = Bytes::from(command.encode_length_delimited_to_vec());
    if bytes.len() > MAX_ENTRY_BYTES { Err(CommandError::TooLarge(bytes.len())) } else { Ok(bytes) }
}

/// The commands of one log entry, in order. Keys and values share the entry's memory.
#[derive(Debug, Clone)]
pub struct Commands {
    rest: Bytes,
}

/// An entry that no version of ours wrote.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("a log entry holds no command: {0}")]
pub struct InvalidCommand(String);

impl Commands {
    /// Reads an entry's data; empty data has no commands.
    pub fn new(data: Bytes) -> Self {
        Self { rest: data }
    }
}

impl Iterator for Commands {
    type Item = Result<Command, InvalidCommand>;

    /// After an error there is nothing more.
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let command = Command::decode_length_delimited(&mut self.rest);
        if command.is_err() {
            self.rest.clear();
        }
        Some(command.map_err(|error| InvalidCommand(error.to_string())))
    }
}
