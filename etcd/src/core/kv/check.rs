//! The checks of a request that need no data, in etcd's order.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    core::{
        error::{Code, Error, Result},
        layout::{MAX_KEY_BYTES, parse_order},
        record::MAX_HEADER_BYTES,
    },
    pb::{
        self,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
};

/// Maximum size of a client's value, which the stores hold together with a header.
const MAX_VALUE_BYTES: usize = quorate_proto::limits::MAX_VALUE_BYTES - MAX_HEADER_BYTES;

/// The keys that a transaction may use, over all its branches.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Footprint {
    ReadOnly,
    /// It writes, and uses only the newest version of this key.
    OneKey(Bytes),
    ManyKeys,
}

pub(super) fn check_range(range: &pb::RangeRequest) -> Result<()> {
    require(!range.key.is_empty(), Error::EmptyKey)?;
    require(SortOrder::try_from(range.sort_order).is_ok(), Error::InvalidSortOption)?;
    require(SortTarget::try_from(range.sort_target).is_ok(), Error::InvalidSortOption)
}

pub(super) fn check_txn(txn: &pb::TxnRequest, max_ops: usize) -> Result<Footprint> {
    check_operations(txn, max_ops)?;
    check_duplicates(&txn.success)?;
    check_duplicates(&txn.failure)?;
    Ok(footprint(txn))
}

/// Calls `visit` for the operations of all branches and levels.
pub(super) fn visit_operations<'a>(txn: &'a pb::TxnRequest, visit: &mut dyn FnMut(&'a Request)) {
    for operation in operations(&txn.success).chain(operations(&txn.failure)) {
        visit(operation);
        if let Request::RequestTxn(nested) = operation {
            visit_operations(nested, visit);
        }
    }
}

/// Returns true if `test` holds for the comparisons of all branches and levels.
pub(super) fn all_comparisons(txn: &pb::TxnRequest, test: impl Fn(&pb::Compare) -> bool) -> bool {
    let mut holds = txn.compare.iter().all(&test);
    visit_operations(txn, &mut |operation| {
        if let Request::RequestTxn(nested) = operation {
            holds &= nested.compare.iter().all(&test);
        }
    });
    holds
}

/// Returns the keys that any branch may write, except those of range deletions.
pub(super) fn written_keys(txn: &pb::TxnRequest) -> Vec<&Bytes> {
    let mut keys = Vec::new();
    visit_operations(txn, &mut |operation| match operation {
        Request::RequestPut(it) => keys.push(&it.key),
        Request::RequestDeleteRange(it) if it.range_end.is_empty() => keys.push(&it.key),
        Request::RequestDeleteRange(_) | Request::RequestRange(_) | Request::RequestTxn(_) => {}
    });
    keys
}

pub(super) fn operations(branch: &[pb::RequestOp]) -> impl Iterator<Item = &Request> {
    branch.iter().filter_map(|operation| operation.request.as_ref())
}

fn footprint(txn: &pb::TxnRequest) -> Footprint {
    let (mut first, mut writes, mut is_one_key) = (None, false, true);
    visit_operations(txn, &mut |operation| {
        let (key, is_point, is_write) = match operation {
            Request::RequestRange(it) => {
                (&it.key, it.range_end.is_empty() && it.revision == 0, false)
            }
            Request::RequestPut(it) => (&it.key, true, true),
            Request::RequestDeleteRange(it) => (&it.key, it.range_end.is_empty(), true),
            Request::RequestTxn(_) => return,
        };
        writes |= is_write;
        is_one_key &= *first.get_or_insert(key) == key && is_point;
    });
    let Some(key) = first.filter(|_| writes) else { return Footprint::ReadOnly };
    match is_one_key && all_comparisons(txn, |it| it.key == key && it.range_end.is_empty()) {
        true => Footprint::OneKey(key.clone()),
        false => Footprint::ManyKeys,
    }
}

fn check_operations(txn: &pb::TxnRequest, allowed: usize) -> Result<()> {
    let used = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let left = allowed.checked_sub(used).ok_or(Error::TooManyOps)?;
    require(txn.compare.iter().all(|it| !it.key.is_empty()), Error::EmptyKey)?;
    txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => check_range(range),
        Some(Request::RequestPut(put)) => check_put(put),
        Some(Request::RequestDeleteRange(it)) => require(!it.key.is_empty(), Error::EmptyKey),
        Some(Request::RequestTxn(nested)) => check_operations(nested, left),
        None => Err(Error::KeyNotFound),
    })
}

fn check_put(put: &pb::PutRequest) -> Result<()> {
    require(!put.key.is_empty(), Error::EmptyKey)?;
    require(!put.ignore_value || put.value.is_empty(), Error::ValueProvided)?;
    require(!put.ignore_lease || put.lease == 0, Error::LeaseProvided)?;
    check_pair(&put.key, &put.value)
}

/// Refuses a pair that etcd would accept, but that cannot be stored with any settings.
pub(crate) fn check_pair(key: &Bytes, value: &[u8]) -> Result<()> {
    let text = if key.len() > MAX_KEY_BYTES {
        format!("the key has {} bytes; the limit is {MAX_KEY_BYTES}", key.len())
    } else if parse_order(key).is_some() {
        "the key has a reserved suffix".to_owned()
    } else if value.len() > MAX_VALUE_BYTES {
        format!("the value has {} bytes; the limit is {MAX_VALUE_BYTES}", value.len())
    } else {
        return Ok(());
    };
    Err(Error::Other(Code::InvalidArgument, text))
}

/// The writes that a branch may make.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deleted_keys: BTreeSet<&'a [u8]>,
    /// The end of each deleted range, by its start. No range contains another, so the ends ascend.
    deleted_ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Writes<'a> {
    fn add_put(&mut self, key: &'a [u8]) -> Result<()> {
        let is_deleted =
            self.deleted_keys.contains(key) || self.deleted_until(key).is_some_and(|end| key < end);
        require(!is_deleted && self.puts.insert(key), Error::DuplicateKey)
    }

    fn add_deletion(&mut self, start: &'a [u8], end: &'a [u8]) {
        if end.is_empty() {
            self.deleted_keys.insert(start);
        } else if start < end && self.deleted_until(start) < Some(end) {
            while let Some((&inner, _)) =
                self.deleted_ranges.range(start..).next().filter(|(_, it)| **it <= end)
            {
                self.deleted_ranges.remove(inner);
            }
            self.deleted_ranges.insert(start, end);
        }
    }

    /// Returns the highest end of the deleted ranges that start at or before `key`.
    fn deleted_until(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        self.deleted_ranges.range(..=key).next_back().map(|(_, end)| *end)
    }
}

/// Rejects a branch that puts a key twice, or puts and deletes it. Like etcd, it overlooks a deletion
/// without an upper bound, and one in a nested transaction that follows the put's.
fn check_duplicates(branch: &[pb::RequestOp]) -> Result<Writes<'_>> {
    let mut writes = Writes::default();
    for operation in operations(branch) {
        if let Request::RequestDeleteRange(delete) = operation {
            writes.add_deletion(&delete.key, &delete.range_end);
        }
    }
    for operation in operations(branch) {
        if let Request::RequestTxn(nested) = operation {
            let success = check_duplicates(&nested.success)?;
            let failure = check_duplicates(&nested.failure)?;
            success.puts.union(&failure.puts).try_for_each(|key| writes.add_put(key))?;
            for Writes { deleted_keys, deleted_ranges, .. } in [success, failure] {
                writes.deleted_keys.extend(deleted_keys);
                deleted_ranges.into_iter().for_each(|(start, end)| writes.add_deletion(start, end));
            }
        }
    }
    for operation in operations(branch) {
        if let Request::RequestPut(put) = operation {
            writes.add_put(&put.key)?;
        }
    }
    Ok(writes)
}

fn require(holds: bool, error: Error) -> Result<()> {
    if holds { Ok(()) } else { Err(error) }
}
