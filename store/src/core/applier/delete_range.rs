//! Deleting a range of keys: one by one where they are few, else with a range tombstone, which
//! every later read of the range has to pass. Either raw data goes, or what transactions stored.
//!
//! Which of the two is chosen depends on what the engine holds at the moment, and may differ
//! between replicas: what remains is the same.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_consensus::engine::{Cf, Direction, Engine, EngineError, Op};
use quorate_proto::KeyRange;

use super::ApplyBatch;
use crate::core::directory::RegionWrites;
use crate::core::keys;

/// Up to this many keys are deleted one by one.
const POINT_DELETES: usize = 1024;
/// Changes in a batch beyond which no more keys are deleted one by one: each further range would be
/// looked for among all of them.
const CROWDED: usize = 16 * POINT_DELETES;

impl<T> ApplyBatch<T> {
    pub(super) fn delete_range(
        &mut self,
        engine: &dyn Engine,
        range: &KeyRange,
        transactional: bool,
        written: &mut RegionWrites,
    ) -> Result<(), EngineError> {
        for (cf, part) in Cf::contents(&range.start, &range.end) {
            if (cf == Cf::Data) != transactional {
                self.delete_part(engine, cf, part, written)?;
            }
        }
        Ok(())
    }

    fn delete_part(
        &mut self,
        engine: &dyn Engine,
        cf: Cf,
        range: KeyRange,
        written: &mut RegionWrites,
    ) -> Result<(), EngineError> {
        match self.few_keys(engine, cf, &range)? {
            Some(few) => {
                written.deletes += few.len() as u64;
                for key in few {
                    self.batch.delete(cf, key);
                }
            }
            None => {
                written.deletes += POINT_DELETES as u64;
                written.swept = true;
                keys::delete_range(&mut self.batch, cf, range);
            }
        }
        Ok(())
    }

    /// The keys of a range, in the engine or on their way into it, where they are few.
    fn few_keys(
        &self,
        engine: &dyn Engine,
        cf: Cf,
        range: &KeyRange,
    ) -> Result<Option<Vec<Bytes>>, EngineError> {
        if self.batch.ops().len() > CROWDED {
            return Ok(None);
        }
        let mut found = Vec::new();
        for op in self.batch.ops() {
            match op {
                Op::Put { cf: of, key, .. } if *of == cf && range.contains(key) => {
                    found.push(key.clone());
                }
                Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => {}
            }
        }
        engine.scan(cf, &range.start, &range.end, Direction::Forward, &mut |key, _| {
            found.push(Bytes::copy_from_slice(key));
            if found.len() > POINT_DELETES {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        Ok((found.len() <= POINT_DELETES).then_some(found))
    }
}
