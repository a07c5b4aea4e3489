//! Applies a range deletion to either raw or transactional data. If the range has few keys, they
//! are deleted one by one. Otherwise a range tombstone is written, which slows later reads.
//!
//! The choice depends on the engine's current contents and may differ between replicas. The
//! remaining data is the same either way.

use bytes::Bytes;
use quorate_engine::{Cf, Engine, EngineError, Op};
use quorate_proto::KeyRange;

use super::ApplyBatch;
use crate::core::format::keys;

/// Up to this many keys are deleted one by one.
const MAX_POINT_DELETES: usize = 1024;
/// Batch size above which range tombstones are always used, because finding the keys of a range
/// scans the whole batch.
const MAX_BATCH_OPS: usize = 16 * MAX_POINT_DELETES;

impl<T> ApplyBatch<T> {
    pub(super) fn delete_range(
        &mut self,
        engine: &dyn Engine,
        range: &KeyRange,
        transactional: bool,
    ) -> Result<(), EngineError> {
        for (cf, part) in Cf::user_data_ranges(&range.start, &range.end) {
            if (cf == Cf::Data) != transactional {
                self.delete_part(engine, cf, part)?;
            }
        }
        Ok(())
    }

    fn delete_part(
        &mut self,
        engine: &dyn Engine,
        cf: Cf,
        range: KeyRange,
    ) -> Result<(), EngineError> {
        match self.keys_if_few(engine, cf, &range)? {
            Some(point_keys) => {
                for key in point_keys {
                    self.batch.delete(cf, key);
                }
            }
            None => {
                keys::delete_range(&mut self.batch, cf, range);
            }
        }
        Ok(())
    }

    /// Returns the range's keys from the engine and the pending batch, or `None` if too many.
    fn keys_if_few(
        &self,
        engine: &dyn Engine,
        cf: Cf,
        range: &KeyRange,
    ) -> Result<Option<Vec<Bytes>>, EngineError> {
        if self.batch.ops().len() > MAX_BATCH_OPS {
            return Ok(None);
        }
        let mut found = Vec::new();
        for op in self.batch.ops() {
            match op {
                Op::Put { cf: op_cf, key, .. } if *op_cf == cf && range.contains(key) => {
                    found.push(key.clone());
                }
                Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => {}
            }
        }
        found.extend(engine.first_keys(cf, &range.start, &range.end, MAX_POINT_DELETES + 1)?);
        Ok((found.len() <= MAX_POINT_DELETES).then_some(found))
    }
}
