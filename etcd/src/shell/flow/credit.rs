//! Decides how many calls a client may start, and how many bytes it may send. It has no IO.
//!
//! Only the window of a stream can be taken back. So that one is wide until memory is short, and
//! the connection's window bounds what arrives before the client learns of the change. That window
//! and the number of calls have a small base, and grow with demand from pools that all share.

use std::time::{Duration, Instant};

use crate::core::limits::{Budget, Reservation};

/// The bytes that a client may send on a new stream.
pub(super) const WIDE_WINDOW: u32 = 256 << 10;
/// The same for a heavy client while memory is short, and for one whose window fits no pool.
pub(in crate::shell) const NARROW_WINDOW: u32 = 1 << 10;
/// A client is heavy if its recent and its waiting bytes exceed this.
const HEAVY_BYTES: usize = 512 << 10;

/// The connection's window before the server has granted anything (RFC 9113).
const PROTOCOL_WINDOW: usize = 65_535;
const BASE_BYTES: usize = 1 << 20;
/// The base of the limit on calls, and the step by which it grows.
const BASE_CALLS: usize = 256;
const MAX_CALLS: usize = 4_096;
/// The factor by which a head start raises both bases.
const HEAD_START: usize = 4;
/// The limit on calls grows if half as many requests arrive within this time. On a long link, most
/// of the calls in progress are in transit, so the gateway cannot count them.
const BURST_TIME: Duration = Duration::from_millis(250);

/// How full the gateway's budgets for arriving requests are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::shell) enum Pressure {
    Low,
    /// Windows stay as they are, so that they do not alternate.
    Medium,
    High,
}

/// What connections together may have beyond their bases.
pub(in crate::shell) struct Pools {
    head_starts: Budget,
    calls: Budget,
    bytes: Budget,
    /// Windows that are no longer needed. In `bytes`, they would slow the busy connections.
    idle_bytes: Budget,
}

impl Pools {
    /// Sizes the pools for a queue of `queue_bytes`, in which a narrowed call takes `call_bytes`.
    pub(in crate::shell) fn new(queue_bytes: usize, call_bytes: usize) -> Self {
        let head_start_bytes = (HEAD_START - 1) * (BASE_BYTES + BASE_CALLS * call_bytes);
        Self {
            head_starts: Budget::tiered(queue_bytes / 4 / head_start_bytes),
            calls: Budget::tiered(queue_bytes / 8 / call_bytes),
            bytes: Budget::tiered(queue_bytes / 4),
            idle_bytes: Budget::tiered(queue_bytes / 4),
        }
    }
}

/// The credit of one connection.
pub(super) struct Credit {
    pub(super) is_http2: bool,
    head_start: Reservation,
    extra_calls: Reservation,
    requests: usize,
    counted_since: Instant,
    byte_pool: Budget,
    extra_bytes: Reservation,
    idle_pool: Budget,
    idle_bytes: Reservation,
    /// The bytes that have arrived since the last tick.
    recent_bytes: usize,
    /// What remains of the connection's window.
    unused_bytes: usize,
    /// What h2 has granted and the client has not been told.
    withheld_bytes: usize,
    stream_window: u32,
}

impl Credit {
    pub(super) fn new(pools: &Pools, now: Instant) -> Self {
        Self {
            is_http2: false,
            head_start: pools.head_starts.reservation(),
            extra_calls: pools.calls.reservation(),
            requests: 0,
            counted_since: now,
            byte_pool: pools.bytes.clone(),
            extra_bytes: pools.bytes.reservation(),
            idle_pool: pools.idle_bytes.clone(),
            idle_bytes: pools.idle_bytes.reservation(),
            recent_bytes: 0,
            unused_bytes: PROTOCOL_WINDOW,
            withheld_bytes: 0,
            stream_window: WIDE_WINDOW,
        }
    }

    /// Takes a head start, if one is left, once the connection has turned out to use HTTP/2.
    pub(super) fn on_handshake(&mut self) {
        self.is_http2 = true;
        self.head_start.grow(1).ok();
    }

    /// Returns the number of calls that may be in progress, besides streams.
    pub(super) fn calls(&self) -> usize {
        self.base(BASE_CALLS) + self.extra_calls.amount()
    }

    /// Counts a request. Returns true if the limit on calls has grown.
    pub(super) fn on_request(&mut self, now: Instant) -> bool {
        if now.saturating_duration_since(self.counted_since) > BURST_TIME {
            (self.requests, self.counted_since) = (0, now);
        }
        self.requests += 1;
        self.is_http2
            && self.stream_window == WIDE_WINDOW
            && self.calls() < MAX_CALLS
            && 2 * self.requests >= self.calls()
            && self.extra_calls.grow(BASE_CALLS).is_ok()
    }

    /// Counts the payload of data frames.
    pub(super) fn on_data(&mut self, bytes: usize) {
        self.recent_bytes += bytes;
        // A client that exceeds its window uses what h2 has granted.
        let excess = bytes.saturating_sub(self.unused_bytes);
        self.unused_bytes -= bytes - excess;
        self.withheld_bytes = self.withheld_bytes.saturating_sub(excess);
    }

    /// Keeps back h2's update of the connection's window.
    pub(super) fn withhold(&mut self, bytes: u32) {
        self.withheld_bytes += bytes as usize;
    }

    /// Returns unused bytes to the pool, so that idle connections do not slow the busy ones.
    pub(super) fn on_tick(&mut self) {
        let needed = 2 * std::mem::take(&mut self.recent_bytes);
        self.extra_bytes.set(self.extra_bytes.amount().min(needed));
    }

    /// Returns the window of new streams, for a connection that has `queued_bytes` waiting.
    pub(super) fn stream_window(&mut self, pressure: Pressure, queued_bytes: usize) -> u32 {
        self.stream_window = match pressure {
            Pressure::High if self.recent_bytes + queued_bytes > HEAVY_BYTES => NARROW_WINDOW,
            Pressure::Low => WIDE_WINDOW,
            Pressure::Medium | Pressure::High => self.stream_window,
        };
        if self.reserve_idle_bytes() { self.stream_window } else { NARROW_WINDOW }
    }

    /// Reserves the part of the window that exceeds the demand. Returns false if it does not fit.
    fn reserve_idle_bytes(&mut self) -> bool {
        let counted = self.base(BASE_BYTES) + self.extra_bytes.amount();
        let (idle, own) = (self.unused_bytes.saturating_sub(counted), self.idle_bytes.amount());
        let fits = idle <= own || idle <= fair_share(&self.idle_pool, own);
        self.idle_bytes.set(if fits { idle } else { 0 });
        fits
    }

    /// Returns the bytes to add to the connection's window, if an update is due. The window grows
    /// faster than TCP's does in slow start.
    pub(super) fn grant(&mut self) -> Option<u32> {
        let (base, own) = (self.base(BASE_BYTES), self.extra_bytes.amount());
        if self.unused_bytes + BASE_BYTES / 8 > base + own {
            return None;
        }
        let wanted = own.max(2 * self.recent_bytes).min(fair_share(&self.byte_pool, own));
        self.extra_bytes.set(wanted.max(self.unused_bytes.saturating_sub(base)));
        let missing = (base + self.extra_bytes.amount()).saturating_sub(self.unused_bytes);
        let bytes = missing.min(self.withheld_bytes);
        self.withheld_bytes -= bytes;
        self.unused_bytes += bytes;
        (bytes > 0).then_some(bytes as u32)
    }

    fn base(&self, amount: usize) -> usize {
        if self.head_start.amount() > 0 { HEAD_START * amount } else { amount }
    }
}

/// Returns half of what the others leave of a pool, for a connection that holds `own`.
fn fair_share(pool: &Budget, own: usize) -> usize {
    (pool.capacity() + own).saturating_sub(pool.used()) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools() -> Pools {
        Pools::new(128 << 20, 5 << 10)
    }

    /// Uses the whole window in each of ten round trips.
    fn saturate(credit: &mut Credit) {
        credit.withhold(1 << 30);
        for _ in 0..10 {
            credit.on_data(credit.unused_bytes);
            credit.grant();
        }
    }

    #[test]
    fn calls_grow_only_on_busy_connections_and_only_within_the_pools() {
        let (pools, start) = (pools(), Instant::now());
        let after_requests = |interval_ms: u64| {
            let mut credit = Credit::new(&pools, start);
            credit.on_handshake();
            for at in 0..1_000 {
                credit.on_request(start + Duration::from_millis(at * interval_ms));
            }
            credit
        };
        let calls = [5, 5, 5, 0, 5, 0, 0, 0].map(after_requests).map(|it| it.calls());
        assert_eq!(calls, [1_024, 1_024, 1_024, 2_048, 256, 2_048, 512, 256]);
        assert_eq!(pools.calls.used() + pools.head_starts.used(), 0);
    }

    #[test]
    fn busy_connections_share_the_bytes_and_idle_ones_return_them() {
        let pools = pools();
        let mut credits = [(); 20].map(|()| Credit::new(&pools, Instant::now()));
        assert_eq!(credits[0].grant(), None, "h2 has granted nothing");
        credits.iter_mut().for_each(saturate);
        assert!(credits.iter().map(|it| it.unused_bytes).sum::<usize>() <= (20 + 32) << 20);
        (0..2).for_each(|_| credits.iter_mut().for_each(Credit::on_tick));
        saturate(&mut credits[19]);
        assert_eq!(credits[19].unused_bytes, 17 << 20);
    }

    #[test]
    fn an_idle_window_that_does_not_fit_is_narrowed_until_it_does() {
        let pools = pools();
        let mut credits = [(); 3].map(|()| Credit::new(&pools, Instant::now()));
        let windows = credits.each_mut().map(|credit| {
            saturate(credit);
            assert_eq!(credit.stream_window(Pressure::Low, 0), WIDE_WINDOW);
            (0..2).for_each(|_| credit.on_tick());
            credit.stream_window(Pressure::Low, 0)
        });
        assert_eq!(windows, [WIDE_WINDOW, NARROW_WINDOW, NARROW_WINDOW]);
        credits[1].on_data(8 << 20);
        let windows = credits.each_mut().map(|it| it.stream_window(Pressure::Low, 0));
        assert_eq!(windows, [WIDE_WINDOW, WIDE_WINDOW, NARROW_WINDOW]);
    }

    #[test]
    fn only_a_heavy_client_is_narrowed_and_only_under_pressure() {
        use Pressure::{High, Low, Medium};
        let mut credit = Credit::new(&pools(), Instant::now());
        assert_eq!(credit.stream_window(High, 200 << 10), WIDE_WINDOW);
        saturate(&mut credit);
        let windows = [Medium, High, Medium, Low].map(|it| credit.stream_window(it, 0));
        assert_eq!(windows, [WIDE_WINDOW, NARROW_WINDOW, NARROW_WINDOW, WIDE_WINDOW]);
    }
}
