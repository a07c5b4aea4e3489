//! Tests of write throttling (*pacing*), and of which stores limit a region's write rate. A store's
//! *pressure* is its flush and compaction backlog, from 0 % (normal) to 100 % (write stall).

use quorate_consensus::liveness::pressure::{OVERLOAD_TIMEOUT, SAMPLE_INTERVAL};
use quorate_engine::Backlog;
use quorate_proto::{NodeId, PeerId};

use super::super::info::SMALL_WRITE_BYTES;
use super::super::tests::write;
use super::*;

const MIB: usize = 1 << 20;
const START: Instant = Instant::from_millis(1_000);
/// One store at its stall threshold, which limits writes to 2 MiB/s.
const STALLED: [(StoreId, Pressure); 1] = [(StoreId(1), Pressure::STALL)];

/// Starts writes one after the other, each as soon as it may. Returns their times in milliseconds.
fn start_times(stores: &[(StoreId, Pressure)], sizes: &[usize]) -> Vec<u64> {
    let (mut throttle, pacing, mut ms) = (Throttle::default(), Pacing(stores.to_vec()), 0);
    let start = |bytes: &usize| {
        while !throttle.allows(&write(1, *bytes), &pacing, START + Duration::from_millis(ms)) {
            ms += 1;
        }
        throttle.charge(&write(1, *bytes), &pacing, START + Duration::from_millis(ms));
        ms / 10 * 10
    };
    sizes.iter().map(start).collect()
}

#[test]
fn rate_falls_with_pressure_and_never_reaches_zero() {
    let mib_per_sec_at = |percent| rate(Pressure::from_percent(percent)).per_second / MIB as f64;
    assert_eq!([0, 50, 100, 150, 9_999].map(mib_per_sec_at), [128.0, 16.0, 2.0, 0.25, 0.25]);
    assert!((0..150).all(|percent| mib_per_sec_at(percent) > mib_per_sec_at(percent + 1)));
}

#[test]
fn the_slowest_store_sets_the_rate() {
    let both = [(StoreId(2), Pressure::from_percent(50)), STALLED[0]];
    assert_eq!(start_times(&both, &[MIB; 4]), [0, 400, 900, 1_400]);
    assert_eq!(start_times(&both[..1], &[MIB; 4]), [0, 0, 20, 80]);
    assert_eq!(start_times(&[], &[MIB; 4]), [0; 4]);
}

#[test]
fn small_and_large_writes_do_not_wait_for_each_other() {
    assert_eq!(start_times(&STALLED, &[MIB, 100]), [0, 0]);
    let times = start_times(&STALLED, &[[SMALL_WRITE_BYTES; 500].as_slice(), &[MIB]].concat());
    assert!(times[499] > 800 && times[500] == times[499], "{times:?}");
}

#[test]
fn a_huge_write_delays_only_the_next_and_only_for_a_second() {
    assert_eq!(start_times(&STALLED, &[8 * MIB, 8 * MIB, MIB, MIB]), [0, 1_000, 2_000, 2_500]);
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
        let mut leaders = [(); 3].map(|()| Throttle::default());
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
            // Unthrottled, these clients write 400 MiB/s.
            let pacing = Pacing(stores);
            for client in 0..64 {
                if leaders[client % 3].allows(&write(1, WRITE), &pacing, now) {
                    leaders[client % 3].charge(&write(1, WRITE), &pacing, now);
                    written += WRITE;
                }
            }
        }
        assert!(max_files < 20, "{max_files} files at {capacity} bytes/s");
        assert!(written > capacity * SECONDS as usize * 9 / 10, "{written} at {capacity} bytes/s");
    }
}
