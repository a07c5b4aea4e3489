//! Encodes and decodes the commands in a region's Raft log.
//!
//! A command is a length-prefixed protobuf message (`quorate.command.Command`), so that one log
//! entry can hold several. [`put_all`] and [`delete_all`] encode it by hand: a value is copied
//! once, from the request into the entry, followed by the flags byte that marks whether it has a
//! TTL. [`Commands`] decodes without copying: keys and values share the entry's memory.
//!
//! All size limits are checked here, so log entries are known to respect them.

mod field;
mod writes;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use quorate_engine::{Cf, Op, WriteBatch};
use quorate_proto::limits::{
    MAX_BATCH_ITEMS, MAX_ENTRY_BYTES, OutOfBounds, check_bound, check_key,
};
use quorate_proto::wire::command::{
    ChangePeers, Command, CommitMerge, DeleteRange, PrepareMerge, RefuseMerge, RollbackMerge,
    Split, SplitTo, Write,
};
use quorate_proto::{Epoch, KeyRange, LogIndex, Peer, Region, RegionId, Term, Tso};
use thiserror::Error;

pub(in crate::core) use self::writes::encode_writes;

/// The epoch that a command was validated against, and its proposal time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// Version of the region epoch.
    pub version: u64,
    /// Configuration version of the epoch. Data writes ignore it.
    pub conf_ver: u64,
    /// The time by placement's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl Stamp {
    /// Returns the stamp for the epoch of `region` at `time_ms`.
    pub fn of(region: &Region, time_ms: u64) -> Self {
        let Epoch { version, conf_ver } = region.epoch;
        Self { version, conf_ver, time_ms }
    }
}

/// The reason why a request cannot be encoded as a command. The message is shown to the user.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommandError {
    /// A key or a value cannot be stored.
    #[error(transparent)]
    OutOfBounds(#[from] OutOfBounds),
    /// Too many pairs or keys at once.
    #[error("{0} items in one batch are over the limit of {MAX_BATCH_ITEMS}: send fewer at once")]
    TooManyItems(usize),
    /// The encoded command is too large.
    #[error("a batch of {0} bytes is over the limit of {MAX_ENTRY_BYTES}: use smaller batches")]
    TooLarge(usize),
    /// The range to delete ends before it starts.
    #[error("the end of the range is not above its start: nothing to delete")]
    EmptyRange,
    /// A split without keys, or with keys that do not ascend.
    #[error("a split needs keys in ascending order, without duplicates")]
    BadSplitKeys,
}

/// Encodes a put of one pair.
///
/// # Errors
/// Key or value is out of bounds.
pub fn put(stamp: Stamp, key: &[u8], value: &[u8]) -> Result<Bytes, CommandError> {
    put_all(stamp, &[(key, value)])
}

/// Encodes an atomic put of several pairs. If a key occurs twice, the later value wins.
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

/// Encodes a delete of one key.
///
/// # Errors
/// The key is out of bounds.
pub fn delete(stamp: Stamp, key: &[u8]) -> Result<Bytes, CommandError> {
    delete_all(stamp, &[key])
}

/// Encodes an atomic delete of several keys. Missing keys are ignored.
///
/// # Errors
/// A key is out of bounds, or they are too many or too large together.
pub fn delete_all<K: AsRef<[u8]>>(stamp: Stamp, keys: &[K]) -> Result<Bytes, CommandError> {
    encode_writes(stamp, None, keys, |key| (key.as_ref(), None))
}

/// Encodes a delete of all keys in `[start, end)`; an empty `end` means the region's end.
///
/// # Errors
/// A bound is too long, or the range is empty.
pub fn delete_range(stamp: Stamp, start: &[u8], end: &[u8]) -> Result<Bytes, CommandError> {
    let delete_range = Some(raw_range(start, end)?);
    encode(Command { delete_range, ..stamped(stamp) })
}

pub(in crate::core) fn raw_range(start: &[u8], end: &[u8]) -> Result<DeleteRange, CommandError> {
    check_bound(start)?;
    check_bound(end)?;
    if !end.is_empty() && start >= end {
        return Err(CommandError::EmptyRange);
    }
    let (start, end) = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
    Ok(DeleteRange { start, end, transactional: false })
}

/// Encodes the MVCC writes of a transactional request that the leader of `term` evaluated.
///
/// The command applies only in that term (in any term if it is zero), because by a later term
/// another leader may have changed the data that the evaluation read. `safe_point` is zero except
/// for GC.
///
/// # Errors
/// The command is too large.
///
/// # Panics
/// Panics if `writes` deletes a range or touches a column family other than the MVCC ones.
pub fn txn_writes(
    stamp: Stamp,
    term: Term,
    writes: &WriteBatch,
    safe_point: Tso,
) -> Result<Bytes, CommandError> {
    let write = |op: &Op| {
        let (cf, key, value) = match op {
            Op::Put { cf, key, value } => (cf, key, Some(value)),
            Op::Delete { cf, key } => (cf, key, None),
            Op::DeleteRange { .. } => panic!("unexpected range deletion in a transaction's writes"),
        };
        let family = cf.number().filter(|_| *cf != Cf::Data);
        let family = u32::from(family.expect("txn writes must use an MVCC column family"));
        let (value, delete) = (value.cloned().unwrap_or_default(), value.is_none());
        Write { key: key.clone(), value, delete, family }
    };
    let writes = writes.ops().iter().map(write).collect();
    let (safe_point, term) = (safe_point.0, term.0);
    encode(Command { writes, safe_point, term, ..stamped(stamp) })
}

/// Encodes a delete of all MVCC data in a memcomparable range, including locks; an empty end means
/// the region's end.
///
/// # Errors
/// The range is empty.
pub fn delete_versions(stamp: Stamp, term: Term, range: KeyRange) -> Result<Bytes, CommandError> {
    let KeyRange { start, end } = range;
    if !end.is_empty() && start >= end {
        return Err(CommandError::EmptyRange);
    }
    let range = DeleteRange { start, end, transactional: true };
    encode(Command {
        delete_range: Some(range),
        term: term.0,
        // A `HistoryGap` tells change feeds that a range changed outside MVCC.
        opens_gap: true,
        keeps_history: true,
        ..stamped(stamp)
    })
}

/// Encodes a command that sets a fresh `timestamp` as the end time of each of the region's
/// `HistoryGap`s (ranges changed outside MVCC) that has none yet.
pub(in crate::core) fn close_history_gaps(stamp: Stamp, term: Term, timestamp: Tso) -> Bytes {
    let command = Command { close_gaps_ts: timestamp.0, term: term.0, ..stamped(stamp) };
    encode(command).expect("a command without keys is small")
}

/// Encodes a split. Propose it with `suspends_lease`.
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

/// Encodes a command that sets the region's peers. Propose it only as part of a Raft configuration
/// change.
///
/// # Errors
/// There are too many peers.
pub fn change_peers(stamp: Stamp, peers: &[Peer]) -> Result<Bytes, CommandError> {
    let peers = peers.iter().map(|peer| (*peer).into()).collect();
    encode(Command { change_peers: Some(ChangePeers { peers }), ..stamped(stamp) })
}

/// Encodes `PrepareMerge`, which freezes the region for a merge into `target` at `target_epoch`.
/// Propose it with `suspends_lease`.
///
/// # Errors
/// Never fails in practice, because the command is small.
pub fn prepare_merge(
    stamp: Stamp,
    target: RegionId,
    target_epoch: Epoch,
) -> Result<Bytes, CommandError> {
    let prepare = PrepareMerge { target_id: target.0, target_epoch: Some(target_epoch.into()) };
    encode(Command { prepare_merge: Some(prepare), ..stamped(stamp) })
}

/// Encodes `CommitMerge`, which absorbs `source`. `frozen` is the index of its `PrepareMerge`.
/// Propose it with `suspends_lease`.
///
/// # Errors
/// The source's metadata is too large.
pub fn commit_merge(
    stamp: Stamp,
    source: &Region,
    frozen: LogIndex,
) -> Result<Bytes, CommandError> {
    let commit = CommitMerge { source: Some(source.into()), frozen_index: frozen.0 };
    encode(Command { commit_merge: Some(commit), ..stamped(stamp) })
}

/// Encodes `RollbackMerge`, which resumes a region that was frozen at index `frozen`.
/// `target_epoch` is the observed epoch that proves that the target will never commit the merge.
///
/// # Errors
/// Never fails in practice, because the command is small.
pub fn rollback_merge(
    stamp: Stamp,
    frozen: LogIndex,
    target_epoch: Epoch,
) -> Result<Bytes, CommandError> {
    let target_epoch = Some(target_epoch.into());
    let rollback = RollbackMerge { frozen_index: frozen.0, target_epoch };
    encode(Command { rollback_merge: Some(rollback), ..stamped(stamp) })
}

/// Encodes `RefuseMerge`, which raises the region's version so that no pending merge into it can
/// commit.
///
/// # Errors
/// Never fails in practice, because the command is small.
pub fn refuse_merge(stamp: Stamp) -> Result<Bytes, CommandError> {
    encode(Command { refuse_merge: Some(RefuseMerge {}), ..stamped(stamp) })
}

/// Encodes a command that raises the region's epoch from exactly that of `stamp` to `to`.
pub fn raise_epoch(stamp: Stamp, to: Epoch) -> Bytes {
    let command = Command { raise_epoch: Some(to.into()), ..stamped(stamp) };
    encode(command).expect("a command without keys is small")
}

/// Encodes a no-op that only advances the region's clock, the latest proposal time that it has
/// applied.
pub fn tick(stamp: Stamp) -> Bytes {
    stamped(stamp).encode_length_delimited_to_vec().into()
}

pub(in crate::core) fn stamped(stamp: Stamp) -> Command {
    let Stamp { version, conf_ver, time_ms } = stamp;
    Command { version, conf_ver, time_ms, ..Command::default() }
}

pub(in crate::core) fn encode(command: Command) -> Result<Bytes, CommandError> {
    let bytes = Bytes::from(command.encode_length_delimited_to_vec());
    if bytes.len() > MAX_ENTRY_BYTES { Err(CommandError::TooLarge(bytes.len())) } else { Ok(bytes) }
}

/// The commands of one log entry, in order. Keys and values share the entry's memory.
#[derive(Debug, Clone)]
pub struct Commands {
    rest: Bytes,
}

/// A log entry that cannot be decoded as commands.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid command in log entry: {0}")]
pub struct InvalidCommand(String);

impl Commands {
    /// Reads an entry's data; empty data has no commands.
    pub fn new(data: Bytes) -> Self {
        Self { rest: data }
    }
}

impl Iterator for Commands {
    type Item = Result<Command, InvalidCommand>;

    /// Returns the next command. Iteration ends after an error.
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

/// Returns true if an entry's data is well-formed, and none of its commands changes a region's
/// epoch. Reads only the field numbers, so it is much cheaper than [`Commands`].
pub fn has_only_data_commands(mut data: &[u8]) -> bool {
    while !data.is_empty() {
        let length = prost::decode_length_delimiter(&mut data).ok();
        let Some((mut command, rest)) = length.and_then(|at| data.split_at_checked(at)) else {
            return false;
        };
        data = rest;
        while !command.is_empty() {
            let Ok((field, kind)) = decode_key(&mut command) else { return false };
            if !field::is_data(field)
                || skip_field(kind, field, &mut command, DecodeContext::default()).is_err()
            {
                return false;
            }
        }
    }
    true
}
