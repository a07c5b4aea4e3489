//! The buffer of a transaction's uncommitted writes.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::wire::kvrpcpb::{Assertion, Mutation, Op};

use super::emptied::EmptiedRanges;
use crate::base::range::only;

/// The buffered operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BufferedWrite {
    Put(Bytes),
    /// A put that requires the key not to exist.
    Insert(Bytes),
    Delete,
    /// Inserted and then deleted. As for an insert, the commit fails if the key exists.
    Absent,
    /// Locked without a write.
    Lock,
}

impl BufferedWrite {
    /// Returns the value that the transaction reads, or `None` if it reads the committed value.
    fn visible_value(&self) -> Option<Option<&Bytes>> {
        match self {
            Self::Put(value) | Self::Insert(value) => Some(Some(value)),
            Self::Delete | Self::Absent => Some(None),
            Self::Lock => None,
        }
    }
}

/// The writes by key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WriteBuffer {
    keys: BTreeMap<Bytes, BufferedWrite>,
    pub(super) emptied: EmptiedRanges,
}

impl WriteBuffer {
    pub(super) fn put(&mut self, key: Bytes, value: Bytes) {
        self.emptied.remove(&key);
        let write = match self.keys.get(&key) {
            Some(BufferedWrite::Insert(_) | BufferedWrite::Absent) => BufferedWrite::Insert(value),
            Some(BufferedWrite::Put(_) | BufferedWrite::Delete | BufferedWrite::Lock) | None => {
                BufferedWrite::Put(value)
            }
        };
        self.keys.insert(key, write);
    }

    /// Buffers an insert. Returns false if the transaction has already set the key.
    pub(super) fn insert(&mut self, key: Bytes, value: Bytes) -> bool {
        self.emptied.remove(&key);
        let write = match self.keys.get(&key) {
            Some(BufferedWrite::Put(_) | BufferedWrite::Insert(_)) => return false,
            // The transaction has deleted any previous value, so no existence check is needed.
            Some(BufferedWrite::Delete) => BufferedWrite::Put(value),
            Some(BufferedWrite::Absent | BufferedWrite::Lock) | None => {
                BufferedWrite::Insert(value)
            }
        };
        self.keys.insert(key, write);
        true
    }

    pub(super) fn delete(&mut self, key: Bytes) {
        if !self.emptied.is_empty() {
            self.emptied.extend(only(&key));
        }
        let write = match self.keys.get(&key) {
            Some(BufferedWrite::Insert(_) | BufferedWrite::Absent) => BufferedWrite::Absent,
            Some(BufferedWrite::Put(_) | BufferedWrite::Delete | BufferedWrite::Lock) | None => {
                BufferedWrite::Delete
            }
        };
        self.keys.insert(key, write);
    }

    pub(super) fn lock(&mut self, key: Bytes) {
        self.keys.entry(key).or_insert(BufferedWrite::Lock);
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.keys()
    }

    /// Returns the transaction's own write to `key`, or `None` if it has not written the key.
    pub(super) fn get(&self, key: &Bytes) -> Option<Option<Bytes>> {
        self.keys.get(key)?.visible_value().map(|value| value.cloned())
    }

    /// Returns the first written key of `range`, or the last with `reverse`, and its value unless it
    /// is deleted.
    pub(super) fn first_in(
        &self,
        range: &KeyRange,
        reverse: bool,
    ) -> Option<(Bytes, Option<Bytes>)> {
        let KeyRange { start, end } = range;
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        let own = self.keys.range::<Bytes, _>((Bound::Included(start), upper));
        let mut own = own.filter_map(|(key, write)| Some((key, write.visible_value()?)));
        let (key, value) = if reverse { own.next_back() } else { own.next() }?;
        Some((key.clone(), value.cloned()))
    }

    /// Converts the writes to mutations in key order.
    pub(super) fn into_mutations(self) -> Vec<Mutation> {
        let mutation = |(key, write)| {
            let (op, value, assertion) = match write {
                BufferedWrite::Put(value) => (Op::Put, value, Assertion::None),
                BufferedWrite::Insert(value) => (Op::Insert, value, Assertion::None),
                BufferedWrite::Delete => (Op::Del, Bytes::new(), Assertion::None),
                BufferedWrite::Absent => (Op::Lock, Bytes::new(), Assertion::NotExist),
                BufferedWrite::Lock => (Op::Lock, Bytes::new(), Assertion::None),
            };
            Mutation { op: op.into(), key, value, assertion: assertion.into() }
        };
        self.keys.into_iter().map(mutation).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a buffer from steps: `+k=v` puts, `-k` deletes, `&k` locks, `!k=v` inserts, and
    /// `?k=v` is an insert that must be rejected.
    fn script(steps: &str) -> WriteBuffer {
        let mut writes = WriteBuffer::default();
        for step in steps.split_whitespace() {
            let (action, value) = step.split_once('=').unwrap_or((step, ""));
            let (action, key) = action.split_at(1);
            let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
            match action {
                "+" => writes.put(key, value),
                "-" => writes.delete(key),
                "!" => assert!(writes.insert(key, value), "{step}"),
                "?" => assert!(!writes.insert(key, value), "{step}"),
                "&" => writes.lock(key),
                other => panic!("unknown script action {other}"),
            }
        }
        writes
    }

    /// Formats all mutations as `op key=value assertion`.
    fn committed(steps: &str) -> String {
        let mutations = script(steps).into_mutations();
        let descriptions = mutations.iter().map(|mutation| {
            let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
            let absent = if mutation.assertion() == Assertion::NotExist { " absent" } else { "" };
            let (key, value) = (text(&mutation.key), text(&mutation.value));
            format!("{:?} {key}={value}{absent}", mutation.op())
        });
        descriptions.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn last_write_wins_and_keeps_the_insert_constraint() {
        assert_eq!(committed("+b=1 +a=1 +b=2 -a"), "Del a=, Put b=2");
        assert_eq!(committed("!a=1 +a=2"), "Insert a=2");
        assert_eq!(committed("!a=1 -a"), "Lock a= absent");
        assert_eq!(committed("!a=1 -a !a=3 ?a=4"), "Insert a=3");
        assert_eq!(committed("!a=1 -a +a=3"), "Insert a=3");
        assert_eq!(committed("-a !a=1"), "Put a=1");
        assert_eq!(committed("+a=1 ?a=2"), "Put a=1");
        assert_eq!(committed("&a &b +b=1 +c=1 &c"), "Lock a=, Put b=1, Put c=1");
    }

    #[test]
    fn a_transaction_sees_its_own_writes() {
        let writes = script("+a=1 -b !c=3 &d !e=5 -e");
        let get = |key: &'static str| writes.get(&Bytes::from(key));
        assert_eq!(get("a"), Some(Some(Bytes::from("1"))));
        assert_eq!((get("b"), get("d"), get("e"), get("x")), (Some(None), None, Some(None), None));
        let first = |start: &'static str, end: &'static str, reverse| {
            writes.first_in(&KeyRange { start: start.into(), end: end.into() }, reverse)
        };
        assert_eq!(first("", "", false), Some(("a".into(), Some("1".into()))));
        assert_eq!(first("", "", true), Some(("e".into(), None)));
        assert_eq!(first("b", "c", true), Some(("b".into(), None)));
        assert_eq!(first("b", "e", true), Some(("c".into(), Some("3".into()))));
        assert_eq!((first("d", "e", false), first("z", "", false)), (None, None));
    }
}
