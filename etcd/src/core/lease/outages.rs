//! Decides how outages extend leases.
//!
//! While a lease is close to its end, gateways rewrite one record, the *pulse*. A gap between two
//! beats is an outage, in which clients may have been unable to renew. The pulse lists the recent
//! ones, so every gateway derives the same deadline for a lease, whenever it has started.

use prost::Message;

/// The interval between two beats.
pub(super) const BEAT_MS: u64 = 400;
/// A longer gap is an outage. The shortest lease survives this one if it is renewed as usual.
const MAX_GAP_MS: u64 = 1_200;
/// After an outage, a lease lasts for its TTL again, up to this limit.
pub(super) const MAX_EXTENSION_MS: u64 = 60_000;
/// Limits the extensions of one renewal, so that frequent outages cannot keep a lease.
const MAX_EXTENSIONS: usize = 3;
/// A shorter extension does not count towards that limit.
const SLIGHT_MS: u64 = 500;
const MAX_OUTAGES: usize = 16;

/// The value of the pulse. All times are by placement's clock.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Outages {
    /// The time up to which the list is complete.
    #[prost(uint64, tag = "1")]
    pub(super) until_ms: u64,
    #[prost(message, repeated, tag = "2")]
    recent: Vec<Outage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Outage {
    #[prost(uint64, tag = "1")]
    start_ms: u64,
    #[prost(uint64, tag = "2")]
    end_ms: u64,
}

impl Outages {
    /// Returns the record that a beat at `now_ms` writes.
    pub(super) fn at(mut self, now_ms: u64) -> Self {
        if now_ms > self.until_ms.saturating_add(MAX_GAP_MS) {
            self.recent.push(Outage { start_ms: self.until_ms, end_ms: now_ms });
            self.recent.drain(..self.recent.len().saturating_sub(MAX_OUTAGES));
        }
        Self { until_ms: now_ms, ..self }
    }

    /// Returns the time that a lease has left at the end of this record.
    pub(super) fn remaining_ms(&self, renewed_ms: u64, ttl_ms: u64) -> u64 {
        let (mut deadline_ms, mut extensions) = (renewed_ms + ttl_ms, 0);
        for outage in &self.recent {
            let extended_ms = outage.end_ms.saturating_add(ttl_ms.min(MAX_EXTENSION_MS));
            if outage.start_ms < deadline_ms
                && extended_ms > deadline_ms
                && extensions < MAX_EXTENSIONS
            {
                extensions += usize::from(extended_ms - deadline_ms >= SLIGHT_MS);
                deadline_ms = extended_ms;
            }
        }
        deadline_ms.saturating_sub(self.until_ms)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START_MS: u64 = 1_000_000;

    /// Returns when a lease that is renewed at time 0 ends, given the gaps between the first beats.
    fn end_ms(ttl_ms: u64, gaps: impl IntoIterator<Item = u64>) -> u64 {
        let mut outages = Outages::default().at(START_MS);
        for gap in gaps.into_iter().chain(std::iter::repeat(100)) {
            outages = outages.clone().at(outages.until_ms + gap);
            if outages.remaining_ms(START_MS, ttl_ms) == 0 {
                break;
            }
        }
        outages.until_ms - START_MS
    }

    #[test]
    fn clients_get_time_to_renew_after_an_outage() {
        for (ttl, outage, end) in
            [(5, 90_000, 95_000), (600, 590_000, 650_000), (600, 9_000, 600_000), (5, 1_200, 5_000)]
        {
            assert_eq!(end_ms(ttl * 1_000, [outage]), end);
        }
    }

    #[test]
    fn constant_outages_do_not_keep_a_lease() {
        assert_eq!(end_ms(5_000, [4_000; 100]), 20_000);
    }

    #[test]
    fn an_outage_does_not_revive_an_overdue_lease() {
        let outages =
            (0..=5).fold(Outages::default(), |it, second| it.at(START_MS + 1_000 * second));
        assert_eq!(outages.at(START_MS + 9_000).remaining_ms(START_MS, 5_000), 0);
    }

    proptest! {
        #[test]
        fn a_lease_lasts_as_long_as_promised_and_boundedly_longer(
            gaps in prop::collection::vec(1..2_000_u64, 0..40),
        ) {
            let end = end_ms(3_000, gaps.clone());
            prop_assert!(end < 4 * (3_000 + 2_000));
            let mut outages = Outages::default().at(START_MS);
            for gap in gaps {
                let now = outages.until_ms - START_MS;
                prop_assert!(now >= end || now + outages.remaining_ms(START_MS, 3_000) <= end);
                outages = outages.clone().at(outages.until_ms + gap);
            }
        }
    }
}
