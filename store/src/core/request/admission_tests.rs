//! Tests of write throttling (*pacing*), and of which stores limit a region's write rate. A store's
//! *pressure* is its flush and compaction backlog, from 0 % (normal) to 100 % (write stall).

use quorate_consensus::liveness::pressure::{OVERLOAD_TIMEOUT, SAMPLE_INTERVAL};
use quorate_engine::Backlog;
use quorate_proto::{NodeId, PeerId};

use super::*;

const MIB: usize = 1 << 20;
const START: Instant = Instant::from_millis(1_000);
/// One store at its stall threshold, which limits writes to 2 MiB/s.
const STALLED: [(StoreId, Pressure); 1] = [(StoreId(1), Pressure::STALL)];

fn demand(bytes: usize) -> WriteDemand {
    WriteDemand { region: RegionId(1), bytes, max_delay: MAX_DELAY }
}

/// Returns the delay of a write in milliseconds, rounded, or `None` if it is rejected.
fn delay_ms(
    admission: &mut WriteAdmission,
    stores: &[(StoreId, Pressure)],
    bytes: usize,
    after_ms: u64,
) -> Option<u128> {
    let delay = admission.reserve(demand(bytes), stores, START + Duration::from_millis(after_ms));
    delay.ok().map(|delay| (delay.as_micros() + 500) / 1_000)
}

#[test]
fn rate_falls_with_pressure_and_never_reaches_zero() {
    let mib_per_sec_at = |percent| rate(Pressure::from_percent(percent)).per_second / MIB as f64;
    assert_eq!([0, 50, 100, 150, 9_999].map(mib_per_sec_at), [128.0, 16.0, 2.0, 0.25, 0.25]);
    assert!((0..150).all(|percent| mib_per_sec_at(percent) > mib_per_sec_at(percent + 1)));
}

#[test]
fn writes_are_delayed_in_order_and_rejected_only_beyond_the_maximum_delay() {
    let admission = &mut WriteAdmission::default();
    let delays = [0; 5].map(|at| delay_ms(admission, &STALLED, MIB, at));
    assert_eq!(delays, [Some(0), Some(400), Some(900), None, None]);
    assert_eq!(delay_ms(admission, &STALLED, MIB, 500), Some(900), "rejections reserve nothing");
    assert_eq!(delay_ms(admission, &[], MIB, 500), Some(0), "no replica is under pressure");
}

#[test]
fn small_and_large_writes_do_not_wait_for_each_other() {
    for (flood, other) in [(MIB, 100), (SMALL_WRITE_BYTES, MIB)] {
        let admission = &mut WriteAdmission::default();
        while delay_ms(admission, &STALLED, flood, 0).is_some() {}
        assert_eq!(delay_ms(admission, &STALLED, other, 0), Some(0));
    }
}

#[test]
fn a_sequential_writer_is_never_rejected_and_leaves_bounded_debt() {
    let (admission, mut now_ms) = (&mut WriteAdmission::default(), 0);
    for _ in 0..100 {
        now_ms += delay_ms(admission, &STALLED, 8 * MIB, now_ms).unwrap() as u64;
    }
    assert_eq!(now_ms, 99_000);
    assert_eq!(delay_ms(admission, &STALLED, MIB, now_ms + 4_000), Some(0));
}

#[test]
fn the_slowest_store_sets_the_delay_and_a_rejection_charges_no_other() {
    let admission = &mut WriteAdmission::default();
    let both = [(StoreId(2), Pressure::from_percent(50)), STALLED[0]];
    let delays = [0; 3].map(|at| delay_ms(admission, &both, MIB, at));
    assert_eq!(delays, [Some(0), Some(400), Some(900)]);
    assert!((0..100).all(|_| delay_ms(admission, &both, MIB, 0).is_none()));
    assert!(delay_ms(admission, &both[..1], MIB, 0).unwrap() < 100);
}

/// Returns the stores that pace a region with voters on stores 1 (the leader), 2 and 3 and a
/// learner on store 4, after the stores have reported these pressures for `duration`.
fn pacing(reports: &[(u64, u64)], duration: Duration) -> Vec<u64> {
    let mut pressures = NodePressures::default();
    for now in [START, START + duration] {
        for (node, percent) in reports {
            pressures.record(NodeId(*node), Pressure::from_percent(*percent), now);
        }
    }
    let peer = |id| Peer {
        id: PeerId(id),
        store: StoreId(id),
        role: if id == 4 { Role::Learner } else { Role::Voter },
    };
    let stores = pacing_stores(StoreId(1), &[1, 2, 3, 4].map(peer), &pressures, START + duration);
    stores.into_iter().map(|(store, _)| store.0).collect()
}

#[test]
fn an_overloaded_follower_paces_only_a_quorum_that_needs_it() {
    let (brief, long) = (OVERLOAD_TIMEOUT / 2, OVERLOAD_TIMEOUT);
    let reports = [(1, 0), (2, 30), (3, 100), (4, 100), (5, 100)];
    assert_eq!(pacing(&reports, brief), [2, 3, 4]);
    assert_eq!(pacing(&reports, long), [2]);
    assert_eq!(pacing(&[(1, 0), (3, 100), (4, 100)], long), [3], "store 2 is down");
    assert_eq!(pacing(&[(1, 0), (2, 100), (3, 100)], long), [2, 3]);
    assert_eq!(pacing(&[(1, 100), (2, 0), (3, 0)], long), [1], "the leader always counts");
}

/// Models an engine that flushes a file for each 24 MiB, and compacts all level-0 files at once.
#[test]
fn three_leaders_keep_a_slow_engine_busy_and_below_its_stall_threshold() {
    const FILE: usize = 24 * MIB;
    const WRITE: usize = 64 << 10;
    const SECONDS: u32 = 120;
    for capacity in [40 * MIB, 80 * MIB] {
        let mut leaders = [(); 3].map(|()| WriteAdmission::default());
        // When each of 64 clients sends its next write. Unthrottled, they write 400 MiB/s.
        let mut clients = [START; 64];
        let (mut written, mut compacted, mut compacting, mut done_at) = (0, 0, 0, START);
        let (mut pressure, mut max_files) = (Pressure::NONE, 0);
        let step = Duration::from_millis(10);
        for tick in 0..SECONDS * 100 {
            let now = START + step * tick;
            if now >= done_at {
                compacted += compacting;
                compacting = written / FILE - compacted;
                done_at =
                    now + Duration::from_secs_f64((compacting * FILE) as f64 / capacity as f64);
            }
            let current = (written / FILE - compacted) as u64;
            max_files = max_files.max(current);
            if (step * tick).as_millis().is_multiple_of(SAMPLE_INTERVAL.as_millis()) {
                let files = Backlog { current, normal: 8, stall_threshold: 20 };
                pressure = Pressure::from_percent(files.percent());
            }
            let stores =
                Vec::from_iter((pressure > Pressure::NONE).then_some((StoreId(1), pressure)));
            for (client, next) in clients.iter_mut().enumerate().filter(|(_, next)| **next <= now) {
                let delay = leaders[client % 3].reserve(demand(WRITE), &stores, now).unwrap();
                (*next, written) = (now + delay + step, written + WRITE);
            }
        }
        assert!(max_files < 20, "{max_files} files at {capacity} bytes/s");
        assert!(written > capacity * SECONDS as usize * 9 / 10, "{written} at {capacity} bytes/s");
    }
}
