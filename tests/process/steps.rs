//! kill -9 of the placement leader and of the region leader at every step of a membership change,
//! under a workload whose results are verified.
//!
//! Each step is prolonged before it begins: a placement rule excludes the second learner's store,
//! learners are held back from promotion, snapshots are throttled, and a joint configuration is kept
//! in force by pausing the voters needed to leave it. The last two work only for seconds. If such a
//! step ends before the kill, it is retried on another region, a bounded number of times. A step
//! that is never hit fails the test.
//!
//! After each kill the process is restarted and the change must complete. At the end no operator is
//! running, no even voter count was observed, each promotion has exactly one event, and the
//! workload's checks pass.

mod progress;
mod scenario;

use bytes::Bytes;
use quorate_client::KvPair;
use quorate_proto::wire::placement as wire;
use quorate_proto::{RegionId, Role, StoreId};
use quorate_test_support::{Cluster, eventually};

use self::progress::{ChangeGoal, ChangeProgress, Step};
use self::scenario::{Change, KillScenario, Killed, Victim};
use crate::membership::{
    ALLOW_PROMOTIONS, BLOCK_PROMOTIONS, CHANGE_TIMEOUT, change_replicas, region_of,
    wait_for_voters_on, with_replacement,
};

/// Maximum number of regions to grow from three voters to five. At least two are needed.
const MAX_GROWTHS: usize = 5;
/// Maximum number of regions in which to move a replica. At least four are needed.
const MAX_SWAPS: usize = 9;
/// Enough data for a throttled snapshot to take a few seconds.
const DATA_KIB: usize = 3_072;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_and_promotion_survive_a_leader_kill_at_every_step() {
    let steps = [Step::Added, Step::Syncing, Step::Pairing, Step::Joint, Step::Left];
    let mut scenario = KillScenario::begin(2, &steps).await;
    let (mut grown, mut rules) = (Vec::new(), Vec::new());
    // Skip the first region: it starts before its prefix, so no placement rule would cover exactly
    // its range.
    for letter in (b'b'..).take(MAX_GROWTHS) {
        let (from, to) = (char::from(letter), char::from(letter + 1));
        rules.push(format!("5 voters from \"{from}\" to \"{to}\""));
        grown.push(grow(&mut scenario, letter, rules.join("; ")).await);
        if scenario.is_done() {
            break;
        }
    }
    scenario.end(&grown).await;
}

/// Grows a region from three voters to five, killing leaders at the steps not yet covered. The last
/// of `rules` must be that of the region.
async fn grow(scenario: &mut KillScenario, letter: u8, rules: String) -> RegionId {
    let region = region_of(&scenario.placement, letter).await.id;
    let change = Change { region, wanted: ChangeGoal::Growth };
    fill(&scenario.cluster, letter).await;
    let (first, second) = (scenario.stores[3], scenario.stores[4]);

    // With only four eligible stores, the first learner catches up and waits for a second one.
    let without_second = format!("{rules} where spare!=2");
    scenario.set(&[("placement.rules", &without_second)]).await;
    scenario.kill_at_step(change, Step::Syncing).await;
    scenario.kill_at_step(change, Step::Pairing).await;
    // The first learner's operator cannot end while promotions are blocked.
    scenario.await_idle().await;

    scenario.set(&[("placement.rules", &rules), BLOCK_PROMOTIONS]).await;
    eventually("a second learner is added", CHANGE_TIMEOUT, || async {
        let progress = ChangeProgress::fetch(&scenario.placement, region).await?;
        let is_added =
            progress.region.peer_on(second).is_some() && progress.is_at(Step::Added, change.wanted);
        if is_added { Ok(()) } else { Err(format!("{progress:?}")) }
    })
    .await;
    scenario.kill_at_step(change, Step::Added).await;

    // Learners are promoted in pairs, so holding back the second also delays the first.
    scenario.hold(change, second, true).await;
    scenario.set(&[ALLOW_PROMOTIONS]).await;
    scenario.wait_until_caught_up(change, &[first, second]).await;
    kill_in_joint(scenario, change, &[first, second], second, Step::Joint).await;

    scenario.kill_at_step(change, Step::Left).await;
    let stores = scenario.stores.clone();
    wait_for_voters_on(&scenario.placement, letter, &stores).await;
    scenario.await_idle().await;
    region
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_survives_a_leader_kill_at_every_step() {
    let steps = [Step::Added, Step::Joint, Step::Left, Step::Removed];
    let mut scenario = KillScenario::begin(1, &steps).await;
    let mut moved = Vec::new();
    for letter in (b'b'..).take(MAX_SWAPS) {
        moved.push(swap(&mut scenario, letter).await);
        if scenario.is_done() {
            break;
        }
    }
    scenario.end(&moved).await;
}

/// Moves a replica to the fourth store, killing leaders at the steps not yet covered.
async fn swap(scenario: &mut KillScenario, letter: u8) -> RegionId {
    let region = region_of(&scenario.placement, letter).await;
    let to = scenario.stores[3];
    let progress = ChangeProgress::fetch(&scenario.placement, region.id).await.unwrap();
    let from = progress
        .stores_with_role(Role::Voter)
        .into_iter()
        .find(|store| Some(*store) != progress.leader)
        .unwrap();
    let request = wire::ChangeReplicaRequest {
        region_id: region.id.0,
        add_store_id: to.0,
        remove_store_id: from.0,
        analytics: false,
    };
    let wanted = ChangeGoal::Swap { from, to };
    let replica_move = Change { region: region.id, wanted };
    scenario.set(&[BLOCK_PROMOTIONS]).await;
    change_replicas(&scenario.placement, request).await;
    scenario.hold(replica_move, to, true).await;
    scenario.kill_at_step(replica_move, Step::Added).await;
    scenario.set(&[ALLOW_PROMOTIONS]).await;
    scenario.wait_until_caught_up(replica_move, &[to]).await;
    let step = if scenario.next_victim(Step::Joint).is_some() { Step::Joint } else { Step::Left };
    kill_in_joint(scenario, replica_move, &[to], to, step).await;

    scenario.kill_at_step(replica_move, Step::Removed).await;
    let stores: Vec<StoreId> = region.peers.iter().map(|peer| peer.store).collect();
    wait_for_voters_on(&scenario.placement, letter, &with_replacement(&stores, from, to)).await;
    scenario.await_idle().await;
    region.id
}

/// Allows the learner `held` to be promoted, and kills a leader during the joint configuration, or
/// right after the region has left it.
///
/// With the new voters and one old voter paused, the old majority can enter the joint configuration
/// but the new majority cannot leave it. After the region has left the joint configuration,
/// placement persists the members' states before it orders the next step, so pausing placement's
/// followers holds the region there.
async fn kill_in_joint(
    scenario: &mut KillScenario,
    change: Change,
    newcomers: &[StoreId],
    held: StoreId,
    step: Step,
) {
    let Some(victim) = scenario.next_victim(step) else {
        return scenario.hold(change, held, false).await;
    };
    let leader = scenario.cluster.placement_leader().await;
    let progress = scenario.fetch_progress(change).await;
    let departing = match change.wanted {
        ChangeGoal::Growth => None,
        ChangeGoal::Swap { from, .. } => Some(from),
    };
    let is_remaining_follower =
        |store: &StoreId| Some(*store) != progress.leader && Some(*store) != departing;
    let mut paused = newcomers.to_vec();
    paused.extend(progress.stores_with_role(Role::Voter).into_iter().find(is_remaining_follower));

    scenario.pause(&paused);
    scenario.hold(change, held, false).await;
    let joint = scenario.await_brief_step(change, Step::Joint).await;
    let killed = match (joint, step) {
        (Some(joint), Step::Joint) => {
            let killed = scenario.kill(victim, leader, &joint);
            if killed.is_some() {
                scenario.record_kill(step, victim);
            }
            scenario.resume(&paused);
            killed
        }
        (Some(_), _) => kill_after_joint(scenario, change, &paused, victim, leader).await,
        (None, _) => {
            scenario.resume(&paused);
            None
        }
    };
    scenario.restart(killed).await;
}

async fn kill_after_joint(
    scenario: &mut KillScenario,
    change: Change,
    paused: &[StoreId],
    victim: Victim,
    leader: usize,
) -> Option<Killed> {
    let members = &scenario.cluster.placements;
    let followers: Vec<usize> = (0..members.len()).filter(|member| *member != leader).collect();
    followers.iter().for_each(|member| members[*member].pause());
    scenario.resume(paused);
    let left = scenario.await_brief_step(change, Step::Left).await;
    let killed = left.and_then(|left| scenario.kill(victim, leader, &left));
    if killed.is_some() {
        scenario.record_kill(Step::Left, victim);
    }
    followers.iter().for_each(|member| scenario.cluster.placements[*member].resume());
    killed
}

/// Writes random bytes to the region of a key prefix.
async fn fill(cluster: &Cluster, letter: u8) {
    use rand::{RngExt as _, SeedableRng as _};
    let mut random = rand::rngs::SmallRng::seed_from_u64(u64::from(letter));
    let client = cluster.client().await;
    let numbers: Vec<usize> = (0..DATA_KIB).collect();
    for numbers in numbers.chunks(128) {
        let mut pair = |number: &usize| {
            let mut value = vec![0; 1_024];
            random.fill(&mut value[..]);
            let key = Bytes::from(format!("{}/data/{number:05}", char::from(letter)));
            (key, Bytes::from(value))
        };
        let pairs: Vec<KvPair> = numbers.iter().map(&mut pair).collect();
        client.batch_put(pairs).await.unwrap();
    }
}
