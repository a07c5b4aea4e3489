//! The receipts of recent administrative changes, by which retries are deduplicated
//! (`docs/design/placement.md#receipts`).
//!
//! The first receipt of a change in the log decides it. The only later transition is from accepted
//! to finished.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_engine::WriteBatch;
use quorate_proto::change_id::ChangeId;
use quorate_proto::wire::placement_state::ChangeReceipt;
use quorate_proto::wire::placement_state::change_receipt::Decision;

use super::ClusterState;
use crate::core::replicated::command::{Command, CommandOutcome};
use crate::core::replicated::record::{self, StoredRecord};

/// Number of receipts that are kept. A change that began before all of them is not executed.
pub const MAX_RECEIPTS: usize = 4_096;

/// The newest receipts, oldest first, with consecutive numbers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Receipts(VecDeque<ChangeReceipt>);

impl Receipts {
    /// Returns the receipt of the change with this nonce.
    pub fn get(&self, nonce: u64) -> Option<&ChangeReceipt> {
        self.0.iter().rfind(|receipt| receipt.nonce == nonce)
    }

    /// Returns the number of the newest receipt, or 0.
    pub fn last_number(&self) -> u64 {
        self.0.back().map_or(0, |receipt| receipt.number)
    }

    /// Returns whether all receipts since the change began are kept, so that a missing receipt
    /// proves that it was not applied.
    pub fn covers(&self, id: ChangeId) -> bool {
        self.last_number().checked_sub(id.after).is_some_and(|later| later <= self.0.len() as u64)
    }

    /// Restores the next receipt from storage.
    pub(super) fn load(&mut self, receipt: ChangeReceipt) {
        self.0.push_back(receipt);
    }

    pub(super) fn record(&mut self, receipt: ChangeReceipt, batch: &mut WriteBatch) {
        if let Some(known) = self.0.iter_mut().rfind(|known| known.nonce == receipt.nonce) {
            if (known.decision(), receipt.decision()) == (Decision::Accepted, Decision::Finished) {
                known.set_decision(Decision::Finished);
                StoredRecord::Receipt(known.clone()).put(batch);
            }
            return;
        }
        // A slice would keep its whole log entry in memory.
        let memo = Bytes::copy_from_slice(&receipt.memo);
        let receipt = ChangeReceipt { number: self.last_number() + 1, memo, ..receipt };
        StoredRecord::Receipt(receipt.clone()).put(batch);
        self.0.push_back(receipt);
        if self.0.len() > MAX_RECEIPTS
            && let Some(oldest) = self.0.pop_front()
        {
            record::delete_receipt(batch, oldest.number);
        }
    }
}

impl ClusterState {
    /// Returns the receipts of recent administrative changes.
    pub fn receipts(&self) -> &Receipts {
        &self.receipts
    }

    pub(super) fn apply_once(
        &mut self,
        mut receipt: ChangeReceipt,
        command: Option<Command>,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let (outcome, writes) = match command {
            Some(command) if self.receipts.get(receipt.nonce).is_none() => self.apply(command),
            Some(_) | None => (CommandOutcome::Done, WriteBatch::new()),
        };
        batch.append(writes);
        if matches!(outcome, CommandOutcome::Refused(_) | CommandOutcome::BadSetting(_)) {
            // The reason is not stored, because members of different releases may word it
            // differently.
            receipt.set_decision(Decision::FailedPrecondition);
        }
        self.receipts.record(receipt, batch);
        outcome
    }
}
