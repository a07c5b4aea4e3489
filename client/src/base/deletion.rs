//! The ranges that deletions select.
//!
//! On the wire, an empty bound means no bound. An argument that is empty by mistake would thus
//! delete far more than intended, so each open range has its own call, and empty keys are refused.

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::keys::ETCD_PREFIX;

use super::error::{Error, Result};

/// The names of the four calls that delete one kind of keys, for error messages.
pub(crate) struct DeletionCalls {
    range: &'static str,
    from: &'static str,
    before: &'static str,
    all: &'static str,
}

pub(crate) const RAW_DELETIONS: DeletionCalls = DeletionCalls {
    range: "delete_range",
    from: "delete_from",
    before: "delete_before",
    all: "delete_all",
};

pub(crate) const TXN_DELETIONS: DeletionCalls = DeletionCalls {
    range: "destroy_txn_range",
    from: "destroy_txn_from",
    before: "destroy_txn_before",
    all: "destroy_txn_all",
};

impl DeletionCalls {
    /// Returns `[start, end)`, unless a bound is empty.
    pub(crate) fn between(&self, start: Bytes, end: Bytes) -> Result<KeyRange> {
        let Self { range, from, before, .. } = self;
        match (start.is_empty(), end.is_empty()) {
            (false, false) => Ok(KeyRange { start, end }),
            (false, true) => Err(Error::InvalidArgument(format!(
                "{range} got an empty end; to delete up to the last key, call {from}(start)"
            ))),
            (true, false) => Err(Error::InvalidArgument(format!(
                "{range} got an empty start; to delete from the first key, call {before}(end)"
            ))),
            (true, true) => Err(self.selects_all(range)),
        }
    }

    /// Returns the range from `start` to the last key, unless `start` is empty.
    pub(crate) fn starting_at(&self, start: Bytes) -> Result<KeyRange> {
        if start.is_empty() {
            return Err(self.selects_all(self.from));
        }
        Ok(KeyRange::new(start, ""))
    }

    /// Returns the range of all keys below `end`, unless `end` is empty.
    pub(crate) fn ending_at(&self, end: Bytes) -> Result<KeyRange> {
        if end.is_empty() {
            return Err(self.selects_all(self.before));
        }
        Ok(KeyRange::new("", end))
    }

    fn selects_all(&self, call: &str) -> Error {
        let all = self.all;
        Error::InvalidArgument(format!("{call} got an empty key; to delete all keys, call {all}()"))
    }
}

/// Returns the parts of a transactional `range` that a deletion may change. They leave out the keys
/// of etcd's gateways, unless the range selects nothing else.
pub fn sparing_etcd(range: KeyRange) -> Vec<KeyRange> {
    let etcd = KeyRange::with_prefix(ETCD_PREFIX);
    if range.overlaps(&etcd) && !etcd.covers(&range) {
        range.holes([&etcd]).collect()
    } else {
        vec![range]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_range_within_etcds_prefix_reaches_its_keys() {
        let parts = |start, end| sparing_etcd(KeyRange::new(start, end));
        assert_eq!(parts("", ""), [KeyRange::new("", "__etcd/"), KeyRange::new("__etcd0", "")]);
        assert_eq!(parts("__etcd/k/", "z"), [KeyRange::new("__etcd0", "z")]);
        assert_eq!(parts("A", "__etcd/k/"), [KeyRange::new("A", "__etcd/")]);
        // A reversed range is kept, so that the deletion reports it.
        for (start, end) in [("__etcd/", "__etcd0"), ("a", "z"), ("z", "A")] {
            assert_eq!(parts(start, end), [KeyRange::new(start, end)]);
        }
    }
}
