//! Divides a limited resource, such as slots or memory, among callers.
//!
//! A named caller may hold no more than remains free. One caller thus gets at most half, and the
//! next half of the rest, without a setting for the number of callers. A caller without a name is
//! bound only by the limit itself.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A limit that all callers of a store share.
#[derive(Debug)]
pub(crate) struct SharedLimit {
    limit: usize,
    used: AtomicUsize,
    /// The amount that each caller holds.
    callers: Mutex<BTreeMap<String, Weak<AtomicUsize>>>,
}

/// An amount that one caller holds. Released on drop.
#[derive(Debug)]
pub(crate) struct Claim {
    shared: Arc<SharedLimit>,
    /// The sum of the caller's claims, if it has a name.
    caller_total: Option<Arc<AtomicUsize>>,
    amount: usize,
}

impl SharedLimit {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, used: 0.into(), callers: Mutex::default() })
    }

    /// Returns the sum of all claims.
    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns a claim of nothing, which can grow.
    pub(crate) fn empty_claim(self: &Arc<Self>, caller: Option<&str>) -> Claim {
        let caller_total = caller.map(|name| {
            let mut callers = self.callers.lock();
            callers.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
                callers.retain(|_, total| total.strong_count() > 0);
                let total = Arc::default();
                callers.insert(name.to_owned(), Arc::downgrade(&total));
                total
            })
        });
        Claim { shared: Arc::clone(self), caller_total, amount: 0 }
    }

    /// Claims `amount`. Returns `None` if that exceeds the limit or the caller's share.
    pub(crate) fn claim(self: &Arc<Self>, caller: Option<&str>, amount: usize) -> Option<Claim> {
        let mut claim = self.empty_claim(caller);
        claim.resize(amount).then_some(claim)
    }
}

impl Claim {
    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    /// Returns the free amount, less what must stay free to match the caller's claims.
    pub(crate) fn headroom(&self) -> usize {
        let held = self.caller_total.as_ref().map_or(0, |total| total.load(Relaxed));
        self.shared.limit.saturating_sub(self.shared.used() + held)
    }

    /// Sets the amount. Returns false if that would exceed the limit or the caller's share.
    pub(crate) fn resize(&mut self, amount: usize) -> bool {
        if amount <= self.amount {
            self.shrink(self.amount - amount);
            return true;
        }
        let shared = Arc::clone(&self.shared);
        let _one_at_a_time = shared.callers.lock();
        let divisor = if self.caller_total.is_some() { 2 } else { 1 };
        let fits = amount - self.amount <= self.headroom().div_ceil(divisor);
        if fits {
            self.grow(amount - self.amount);
        }
        fits
    }

    /// Adds to the amount without checking any limit.
    pub(crate) fn grow(&mut self, by: usize) {
        self.amount += by;
        for total in self.totals() {
            total.fetch_add(by, Relaxed);
        }
    }

    pub(crate) fn shrink(&mut self, by: usize) {
        self.amount -= by;
        for total in self.totals() {
            total.fetch_sub(by, Relaxed);
        }
    }

    fn totals(&self) -> impl Iterator<Item = &AtomicUsize> {
        self.caller_total.as_deref().into_iter().chain([&self.shared.used])
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.shrink(self.amount);
    }
}
