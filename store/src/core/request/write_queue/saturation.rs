//! Decides whether a store is *saturated*, and names the caller that queues the most.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::Saturation;

use super::info::Waiter;

/// A store is saturated once writes have kept waiting for this long.
const ONSET: Duration = Duration::from_secs(1);
/// The queue may be empty for this long during the onset.
const MAX_GAP: Duration = Duration::from_millis(250);
/// How long saturation is reported after its last sign, so that it does not flap.
const HOLD: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct SaturationMeter {
    /// The first and the last sample of the current period with waiting writes.
    period: Option<(Instant, Instant)>,
    last: Option<(Instant, Saturation)>,
}

impl SaturationMeter {
    /// Samples the waiting writes and their sizes, oldest first.
    pub(super) fn sample<'a>(
        &mut self,
        waiting: impl Iterator<Item = (&'a Waiter, usize)>,
        now: Instant,
    ) {
        let mut waiting = waiting.peekable();
        let Some(wait) = waiting.peek().map(|(oldest, _)| now.since(oldest.arrival)) else {
            return;
        };
        let period = self.period.filter(|(_, last)| now.since(*last) <= MAX_GAP);
        let first = period.map_or(now, |(first, _)| first);
        self.period = Some((first, now));
        if now.since(first) < ONSET {
            return;
        }
        let (mut callers, mut waiting_writes) = (BTreeMap::<&str, BTreeMap<&str, usize>>::new(), 0);
        for (Waiter { client, .. }, bytes) in waiting {
            *callers.entry(&client.caller).or_default().entry(&client.connection).or_default() +=
                bytes;
            waiting_writes += 1;
        }
        let sum = |connections: &&BTreeMap<&str, usize>| connections.values().sum::<usize>();
        let total: usize = callers.values().map(|it| sum(&it)).sum();
        // The name of a connection starts with that of its caller.
        self.last = callers.values().max_by_key(sum).and_then(|caller| {
            let (client, _) = caller.iter().max_by_key(|(_, bytes)| **bytes)?;
            let client_percent = (sum(&caller) * 100).div_ceil(total.max(1)) as u32;
            let (client, wait_ms) = ((*client).to_owned(), wait.as_millis() as u64);
            Some((now, Saturation { client, client_percent, waiting_writes, wait_ms }))
        });
    }

    pub(super) fn get(&self, now: Instant) -> Option<Saturation> {
        self.last.as_ref().filter(|(at, _)| now.since(*at) < HOLD).map(|(_, it)| it.clone())
    }
}
