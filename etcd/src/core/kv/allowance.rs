//! Decides how much one request may keep in memory. A list that gets none is read again as it is
//! sent, and a deletion that gets none becomes a large write, so neither is refused.

use crate::core::{
    error::Result,
    limits::{Budget, Reservation},
};

/// The memory of one request.
pub(super) struct Allowance {
    pub(super) budget: Budget,
    memory: Reservation,
    /// The part of `memory` that the request could do without.
    held: usize,
    /// What a large write has left for its deletions. It holds nothing in the shared budget.
    own: Option<usize>,
}

/// Returns how much of `budget` one request may hold, if it has `reserved` bytes already.
pub(super) fn share(budget: &Budget, reserved: usize) -> usize {
    let is_busy = budget.used().saturating_sub(reserved) > budget.capacity() / 4;
    budget.capacity() / if is_busy { 128 } else { 8 }
}

impl Allowance {
    pub(super) fn new(budget: &Budget) -> Self {
        Self { budget: budget.clone(), memory: budget.reservation(), held: 0, own: None }
    }

    /// Returns the allowance of a large write, which has `bytes` of its own.
    pub(super) fn large(budget: &Budget, bytes: usize) -> Self {
        Self { own: Some(bytes), ..Self::new(budget) }
    }

    /// Reserves memory without which the request fails.
    pub(super) fn require(&mut self, bytes: usize) -> Result<()> {
        Ok(self.memory.grow(bytes)?)
    }

    /// Reserves memory for a list, if the request's share has room.
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        let fits = self.own.is_none()
            && self.held + bytes <= share(&self.budget, self.memory.amount())
            && self.memory.grow(bytes).is_ok();
        self.held += if fits { bytes } else { 0 };
        fits
    }

    /// Reserves memory for the deletion of a key, if there is room.
    pub(super) fn hold_deletion(&mut self, bytes: usize) -> bool {
        let Some(left) = self.own else { return self.hold(bytes) };
        self.own = Some(left.saturating_sub(bytes));
        bytes <= left
    }

    /// Returns memory that was held.
    pub(super) fn release(&mut self, bytes: usize) {
        if self.own.is_none() {
            self.held -= bytes;
            self.memory.set(self.memory.amount() - bytes);
        }
    }

    pub(super) fn into_reservation(self) -> Reservation {
        self.memory
    }
}
