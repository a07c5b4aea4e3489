//! An amount, such as memory or threads, that concurrent requests share.
//!
//! While no call waits, reserving and releasing take only atomic operations.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};

use parking_lot::{Mutex, MutexGuard};

use super::{ClientId, FairOrder, Flow};

/// A reservation of more than this is *large*.
const LARGE: usize = 64 << 10;

/// An amount that its clones and [shares](Self::share) have in common.
#[derive(Clone, Debug)]
pub struct Budget {
    pool: Arc<Pool>,
    /// The sum of the share's reservations, if this is a share.
    held: Option<Arc<AtomicUsize>>,
}

/// A part of a [`Budget`]. Dropping it returns the part.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    amount: usize,
    /// The part of `amount` that was not only [set](Self::set).
    granted: usize,
}

/// Why a reservation cannot grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Even the unused budget would grant no more than this.
    TooLarge(usize),
    /// Others use the budget.
    Full,
    /// The share holds so much that the rest is kept for others.
    Greedy,
}

/// What keeps one share from taking everything.
#[derive(Clone, Copy, Debug)]
enum Rule {
    None,
    Tiers,
    Halves,
    /// The most that a share may hold.
    Cap(usize),
}

#[derive(Debug)]
struct Pool {
    capacity: usize,
    rule: Rule,
    used: AtomicUsize,
    /// The part of `used` that was granted.
    granted: AtomicUsize,
    named_shares: Mutex<BTreeMap<String, Weak<AtomicUsize>>>,
    has_waiters: AtomicBool,
    waiters: Mutex<Waiters>,
}

/// The waiting calls of [`Budget::acquire`], numbered by arrival.
#[derive(Debug, Default)]
struct Waiters {
    all: BTreeMap<u64, Waiter>,
    /// Those that have not been granted their amount.
    order: FairOrder<u64>,
    last_number: u64,
}

#[derive(Debug)]
struct Waiter {
    flow: Flow,
    amount: usize,
    reservation: Reservation,
    is_granted: bool,
    waker: Option<Waker>,
}

/// Removes a waiter when its call is dropped.
struct Place<'a>(&'a Pool, u64);

impl Budget {
    /// Creates a budget that anyone may use up.
    pub fn new(capacity: usize) -> Self {
        Self::with_rule(capacity, Rule::None)
    }

    /// Creates a budget whose last part is kept for those who ask for little. A reservation is
    /// *large* beyond 64 KiB, and *greedy* if the others of its share exceed a sixteenth.
    ///
    /// | Reservation | May fill the budget to |
    /// |---|---|
    /// | large and greedy | 12/16 |
    /// | greedy | 13/16 |
    /// | large | 14/16 |
    /// | neither | 16/16, not counting what was only [set](Reservation::set) |
    pub fn tiered(capacity: usize) -> Self {
        Self::with_rule(capacity, Rule::Tiers)
    }

    /// Creates a budget of which a share may hold no more than remains free. The first gets at most
    /// half, and the next half of the rest, without a setting for their number.
    pub fn halving(capacity: usize) -> Self {
        Self::with_rule(capacity, Rule::Halves)
    }

    /// Creates a budget that limits only its shares, each to `most`. A share's only reservation may
    /// exceed that, so that every valid request can be served.
    pub fn capped(most: usize) -> Self {
        Self::with_rule(usize::MAX, Rule::Cap(most))
    }

    fn with_rule(capacity: usize, rule: Rule) -> Self {
        let (used, granted, named_shares, has_waiters, waiters) = Default::default();
        let pool = Pool { capacity, rule, used, granted, named_shares, has_waiters, waiters };
        Self { pool: Arc::new(pool), held: None }
    }

    /// Returns the same budget for one client, whom the budget's rule then limits.
    #[must_use]
    pub fn share(&self) -> Self {
        Self { pool: Arc::clone(&self.pool), held: Some(Arc::default()) }
    }

    /// Returns the share that all users of `name` have in common. Without a name, only the capacity
    /// limits the result.
    #[must_use]
    pub fn share_of(&self, name: Option<&str>) -> Self {
        let held = name.map(|name| {
            let mut shares = self.pool.named_shares.lock();
            shares.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
                shares.retain(|_, held| held.strong_count() > 0);
                let held = Arc::default();
                shares.insert(name.to_owned(), Arc::downgrade(&held));
                held
            })
        });
        Self { pool: Arc::clone(&self.pool), held }
    }

    /// Returns an empty reservation.
    pub fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), amount: 0, granted: 0 }
    }

    /// Reserves `amount` if that needs no wait, and overtakes no waiting client.
    pub fn try_acquire(&self, amount: usize) -> Option<Reservation> {
        let mut reservation = self.reservation();
        (!self.pool.has_waiters.load(SeqCst) && reservation.take(amount).is_ok())
            .then_some(reservation)
    }

    /// Waits for `amount`, in fair order. A greedy share holds up no other, and a small amount that
    /// fits passes unless its own flow is waiting.
    ///
    /// # Errors
    /// [`Shortage::TooLarge`], at once.
    pub async fn acquire(&self, client: &ClientId, amount: usize) -> Result<Reservation, Shortage> {
        if let Some(reservation) = self.try_acquire(amount) {
            return Ok(reservation);
        }
        let place = {
            let mut reservation = self.reservation();
            let flow = Flow { client: client.clone(), is_small: amount <= LARGE };
            self.pool.check_size(amount)?;
            let mut waiters = self.pool.waiters.lock();
            if flow.is_small && !waiters.order.contains(&flow) && reservation.take(amount).is_ok() {
                return Ok(reservation);
            }
            waiters.last_number += 1;
            let number = waiters.last_number;
            waiters.order.insert(&flow, number, amount);
            let waiter = Waiter { flow, amount, reservation, is_granted: false, waker: None };
            waiters.all.insert(number, waiter);
            // A release after this sees the waiter, and the next line sees any release before it.
            self.pool.has_waiters.store(true, SeqCst);
            self.pool.serve(waiters);
            Place(&self.pool, number)
        };
        Ok(poll_fn(|cx| place.poll(cx.waker())).await)
    }

    /// Returns the sum of the reservations of all shares.
    pub fn used(&self) -> usize {
        self.pool.used.load(SeqCst)
    }

    /// Returns the sum of this share's reservations, or 0 if it is not a share.
    pub fn held(&self) -> usize {
        self.held.as_ref().map_or(0, |held| held.load(SeqCst))
    }

    /// Returns the free amount, less what a [halving](Self::halving) budget keeps free to match this
    /// share.
    pub fn headroom(&self) -> usize {
        self.pool.capacity.saturating_sub(self.used() + self.held())
    }

    /// Returns the most that can be reserved.
    pub fn capacity(&self) -> usize {
        self.pool.capacity
    }
}

impl Reservation {
    /// Returns the size of the reservation.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Returns the budget or share of which it is a part.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Adds to the reservation, without waiting.
    ///
    /// # Errors
    /// The budget does not grant that much now.
    pub fn grow(&mut self, more: usize) -> Result<(), Shortage> {
        self.budget.pool.check_size(self.amount.saturating_add(more))?;
        self.take(more)
    }

    /// Shrinks or [grows](Self::grow) the reservation to `amount`.
    ///
    /// # Errors
    /// As for [`Self::grow`].
    pub fn resize(&mut self, amount: usize) -> Result<(), Shortage> {
        if amount > self.amount {
            return self.grow(amount - self.amount);
        }
        self.set(amount);
        Ok(())
    }

    /// Adds an amount that is already in use, even if that exceeds the budget.
    pub fn overdraw(&mut self, more: usize) {
        self.set(self.amount + more);
    }

    /// Returns a part of the reservation.
    pub fn release(&mut self, part: usize) {
        self.set(self.amount - part);
    }

    /// Sets the reservation to an amount that is already in use, even if that exceeds the budget.
    pub fn set(&mut self, amount: usize) {
        let Budget { pool, held } = &self.budget;
        let before = std::mem::replace(&mut self.amount, amount);
        if amount < self.granted {
            pool.granted.fetch_sub(self.granted - amount, SeqCst);
            self.granted = amount;
        }
        if amount != before {
            for sum in [&pool.used].into_iter().chain(held.as_deref()) {
                sum.fetch_add(amount.wrapping_sub(before), SeqCst);
            }
        }
        if amount < before && pool.has_waiters.load(SeqCst) {
            pool.serve(pool.waiters.lock());
        }
    }

    /// Adds to the reservation if the budget's rule allows it.
    fn take(&mut self, more: usize) -> Result<(), Shortage> {
        let (pool, held) = (&*self.budget.pool, self.budget.held());
        let (capacity, sixteenth) = (pool.capacity, pool.capacity / 16);
        let is_large = self.amount.saturating_add(more) > LARGE;
        let (mut checked, mut other) = (&pool.used, &pool.granted);
        let (limit, shortage) = match pool.rule {
            Rule::Tiers if held.saturating_sub(self.amount) > sixteenth => {
                (capacity - if is_large { 4 } else { 3 } * sixteenth, Shortage::Greedy)
            }
            Rule::Tiers if is_large => (capacity - 2 * sixteenth, Shortage::Full),
            Rule::Tiers => {
                (checked, other) = (other, checked);
                (capacity, Shortage::Full)
            }
            // Rounded up, so that the last unit is granted too.
            Rule::Halves if self.budget.held.is_some() => {
                (capacity.saturating_sub((held + more).saturating_sub(1)), Shortage::Greedy)
            }
            Rule::Cap(most) if held > self.amount && held + more > most => (0, Shortage::Greedy),
            Rule::Halves | Rule::Cap(_) | Rule::None => (capacity, Shortage::Full),
        };
        let grown = |sum: usize| sum.checked_add(more).filter(|sum| *sum <= limit);
        checked.try_update(SeqCst, SeqCst, grown).map_err(|_| shortage)?;
        for sum in [other].into_iter().chain(self.budget.held.as_deref()) {
            sum.fetch_add(more, SeqCst);
        }
        (self.amount, self.granted) = (self.amount + more, self.granted + more);
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Pool {
    fn check_size(&self, amount: usize) -> Result<(), Shortage> {
        let most = match self.rule {
            Rule::Tiers if amount > LARGE => self.capacity - self.capacity / 16 * 2,
            Rule::Tiers | Rule::Halves | Rule::Cap(_) | Rule::None => self.capacity,
        };
        if amount > most { Err(Shortage::TooLarge(most)) } else { Ok(()) }
    }

    /// Grants the waiters their amounts, up to the first for which the budget is too full.
    fn serve(&self, mut waiters: MutexGuard<'_, Waiters>) {
        let mut wakers = Vec::new();
        while let Some(waiter) = waiters.grant_next() {
            wakers.extend(waiter.waker.take());
        }
        self.has_waiters.store(waiters.order.first().is_some(), SeqCst);
        drop(waiters);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Waiters {
    fn grant_next(&mut self) -> Option<&mut Waiter> {
        let (number, result) = self.order.heads().find_map(|number| {
            let waiter = self.all.get_mut(&number)?;
            let result = waiter.reservation.take(waiter.amount);
            (result != Err(Shortage::Greedy)).then_some((number, result))
        })?;
        result.ok()?;
        let waiter = self.all.get_mut(&number)?;
        waiter.is_granted = true;
        self.order.serve(&waiter.flow);
        Some(waiter)
    }
}

impl Place<'_> {
    fn poll(&self, waker: &Waker) -> Poll<Reservation> {
        let mut waiters = self.0.waiters.lock();
        if let Some(waiter) = waiters.all.get_mut(&self.1).filter(|it| !it.is_granted) {
            waiter.waker = Some(waker.clone());
            return Poll::Pending;
        }
        Poll::Ready(waiters.all.remove(&self.1).expect("a waiter is removed only once").reservation)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut waiters = self.0.waiters.lock();
        let Some(waiter) = waiters.all.remove(&self.1) else { return };
        if !waiter.is_granted {
            waiters.order.withdraw(&waiter.flow, self.1);
        }
        // This unlocks the waiters, which the release of a granted amount locks again.
        self.0.serve(waiters);
        drop(waiter);
    }
}
