//! A write batch as plain data, which IO-free code can build and an engine then writes.
//!
//! Keys and values are [`Bytes`], so building a batch does not copy shared buffers.

use bytes::Bytes;

use super::Cf;

/// One operation of a write batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets a key.
    Put {
        /// The column family.
        cf: Cf,
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Removes a key, if it exists.
    Delete {
        /// The column family.
        cf: Cf,
        /// The key.
        key: Bytes,
    },
    /// Removes all keys of `[start, end)`.
    DeleteRange {
        /// The column family.
        cf: Cf,
        /// Inclusive start.
        start: Bytes,
        /// Exclusive end. Never empty: a batch has no unbounded ranges.
        end: Bytes,
    },
}

impl Op {
    /// Returns the size of its keys and value in bytes.
    fn bytes(&self) -> usize {
        match self {
            Op::Put { key, value, .. } => key.len() + value.len(),
            Op::Delete { key, .. } => key.len(),
            Op::DeleteRange { start, end, .. } => start.len() + end.len(),
        }
    }
}

/// Operations that are applied atomically, in the order in which they were added.
#[derive(Default, Clone, Debug, PartialEq)]
pub struct WriteBatch {
    ops: Vec<Op>,
    bytes: usize,
}

impl WriteBatch {
    /// Creates an empty batch without allocating.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty batch with capacity for `ops` operations.
    pub fn with_capacity(ops: usize) -> Self {
        Self { ops: Vec::with_capacity(ops), bytes: 0 }
    }

    /// Sets a key.
    pub fn put(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.push(Op::Put { cf, key: key.into(), value: value.into() });
    }

    /// Removes a key.
    pub fn delete(&mut self, cf: Cf, key: impl Into<Bytes>) {
        self.push(Op::Delete { cf, key: key.into() });
    }

    /// Removes all keys of `[start, end)`; an `end` at or below `start` removes nothing.
    ///
    /// # Panics
    /// If `end` is empty.
    pub fn delete_range(&mut self, cf: Cf, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        let (start, end) = (start.into(), end.into());
        assert!(!end.is_empty(), "a range deletion must have an end key");
        if start < end {
            self.push(Op::DeleteRange { cf, start, end });
        }
    }

    /// Adds all changes of `other` after those of this batch.
    pub fn append(&mut self, mut other: WriteBatch) {
        if self.ops.is_empty() {
            *self = other;
            return;
        }
        self.bytes += other.bytes;
        self.ops.append(&mut other.ops);
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns true if the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Returns the total size of all keys and values in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the operations in order.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Consumes the batch and returns its operations in order.
    pub fn into_ops(self) -> Vec<Op> {
        self.ops
    }

    fn push(&mut self, op: Op) {
        self.bytes += op.bytes();
        self.ops.push(op);
    }
}

impl Extend<Op> for WriteBatch {
    /// # Panics
    /// If a range deletion has no end key.
    fn extend<I: IntoIterator<Item = Op>>(&mut self, ops: I) {
        for op in ops {
            match op {
                Op::DeleteRange { cf, start, end } => self.delete_range(cf, start, end),
                Op::Put { .. } | Op::Delete { .. } => self.push(op),
            }
        }
    }
}
