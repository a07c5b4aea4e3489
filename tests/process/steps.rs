//! kill -9 of the placement leader and of the region leader at every step of a membership change,
//! under a checked workload.
//!
//! Each step is prolonged so that the kill hits it reliably: snapshots are throttled, members are
//! held, and a joint configuration is kept in force by pausing the voters needed to leave it. If a
//! step ends before the kill, it is retried on another region, a bounded number of times. A step
//! that is never hit fails the test.
//!
//! After each kill the process is restarted and the change must complete. At the end no operator is
//! running, no even voter count was observed, each promotion has exactly one event, and the
//! workload's checks pass.

mod look;
mod story;

use bytes::Bytes;
use quorate_client::KvPair;
use quorate_proto::wire::placement as wire;
use quorate_proto::{RegionId, Role, StoreId};
use quorate_tests::process::{Cluster, eventually};

use self::look::{Look, Step, Wanted};
use self::story::{Change, Down, Story, Victim};
use crate::membership::{CHANGE, change, region_of, settled, without};

/// Maximum number of regions to grow. At least two are needed.
const GROWTHS: usize = 5;
/// Maximum number of regions in which to move a replica. At least four are needed.
const SWAPS: usize = 9;
/// Settings that allow and forbid placement to add replicas.
const ADDITIONS: (&str, &str) = ("store_limit.additions", "1000");
const NO_ADDITIONS: (&str, &str) = ("store_limit.additions", "0");
/// Enough data for a throttled snapshot to take a few seconds.
const DATA_KIB: usize = 3_072;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_step_of_a_join_and_a_promotion_survives_either_leader() {
    let steps = [Step::Added, Step::Syncing, Step::Pairing, Step::Joint, Step::Left];
    let mut story = Story::begin(2, &steps).await;
    let (mut grown, mut rules) = (Vec::new(), Vec::new());
    // Skip the first region: it starts before its prefix, so no rule would cover exactly its range.
    for letter in (b'b'..).take(GROWTHS) {
        let (from, to) = (char::from(letter), char::from(letter + 1));
        rules.push(format!("5 voters from \"{from}\" to \"{to}\""));
        grown.push(grow(&mut story, letter, rules.join("; ")).await);
        if story.is_done() {
            break;
        }
    }
    story.end(&grown).await;
}

/// Grows a region from three voters to five, performing the outstanding kills.
async fn grow(story: &mut Story, letter: u8, rules: String) -> RegionId {
    let region = region_of(&story.placement, letter).await.id;
    let change = Change { region, wanted: Wanted::Growth };
    fill(&story.cluster, letter).await;
    story.set(&[("placement.rules", &rules), ADDITIONS]).await;
    story.strike(change, Step::Added).await;
    // Block the second learner, so that the first one enters the pairing state.
    story.set(&[NO_ADDITIONS]).await;
    story.strike(change, Step::Syncing).await;
    story.strike(change, Step::Pairing).await;
    story.set(&[ADDITIONS]).await;

    // Until the second learner is released, the first one has no partner.
    let first = story.look(change).await.with(Role::Learner)[0];
    let second = eventually("a partner comes", CHANGE, || async {
        let look = Look::at(&story.placement, region).await?;
        let mut others = look.states.iter().filter(|(store, _)| *store != first);
        others.next().map(|(store, _)| *store).ok_or_else(|| format!("{look:?}"))
    })
    .await;
    story.hold(change, second, true).await;
    if story.ready(change, &[first, second]).await {
        strike_in_joint(story, change, &[first, second], second, Step::Joint).await;
    }

    story.strike(change, Step::Left).await;
    let stores = story.stores.clone();
    settled(&story.placement, letter, &stores).await;
    story.rests().await;
    region
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_step_of_a_move_survives_either_leader() {
    let steps = [Step::Added, Step::Joint, Step::Left, Step::Removed];
    let mut story = Story::begin(1, &steps).await;
    let mut moved = Vec::new();
    for letter in (b'b'..).take(SWAPS) {
        moved.push(swap(&mut story, letter).await);
        if story.is_done() {
            break;
        }
    }
    story.end(&moved).await;
}

/// Moves a replica to the fourth store, performing the outstanding kills.
async fn swap(story: &mut Story, letter: u8) -> RegionId {
    let region = region_of(&story.placement, letter).await;
    let to = story.stores[3];
    let look = Look::at(&story.placement, region.id).await.unwrap();
    let from =
        look.with(Role::Voter).into_iter().find(|store| Some(*store) != look.leader).unwrap();
    let request = wire::ChangeReplicaRequest {
        region_id: region.id.0,
        add_store_id: to.0,
        remove_store_id: from.0,
        analytics: false,
    };
    let wanted = Wanted::Swap { from, to };
    let moving = Change { region: region.id, wanted };
    change(&story.placement, request).await;
    story.hold(moving, to, true).await;
    story.strike(moving, Step::Added).await;
    if story.ready(moving, &[to]).await {
        let step = if story.owed(Step::Joint).is_some() { Step::Joint } else { Step::Left };
        strike_in_joint(story, moving, &[to], to, step).await;
    }

    story.strike(moving, Step::Removed).await;
    let stores: Vec<StoreId> = region.peers.iter().map(|peer| peer.store).collect();
    settled(&story.placement, letter, &without(&stores, from, to)).await;
    story.rests().await;
    region.id
}

/// Releases the held learner and kills at the joint configuration, or right after it was left.
///
/// With the new voters and one old voter paused, the old majority can enter the joint configuration
/// but the new majority cannot leave it. After it is left, placement persists the members' states
/// before it orders the next step, so pausing placement's followers holds the region there.
async fn strike_in_joint(
    story: &mut Story,
    change: Change,
    newcomers: &[StoreId],
    held: StoreId,
    step: Step,
) {
    let Some(victim) = story.owed(step) else {
        return story.hold(change, held, false).await;
    };
    let leader = story.cluster.placement_leader().await;
    let look = story.look(change).await;
    let goes = match change.wanted {
        Wanted::Growth => None,
        Wanted::Swap { from, .. } => Some(from),
    };
    let stays = |store: &StoreId| Some(*store) != look.leader && Some(*store) != goes;
    let mut still = newcomers.to_vec();
    still.extend(look.with(Role::Voter).into_iter().find(stays));

    story.pause(&still);
    story.hold(change, held, false).await;
    let joint = story.glimpse(change, Step::Joint).await;
    let down = match (joint, step) {
        (Some(joint), Step::Joint) => {
            let down = story.kill(victim, leader, &joint);
            story.hit(step, victim);
            story.resume(&still);
            down
        }
        (Some(_), _) => strike_after_joint(story, change, &still, victim, leader).await,
        (None, _) => {
            story.resume(&still);
            None
        }
    };
    story.restart(down).await;
}

async fn strike_after_joint(
    story: &mut Story,
    change: Change,
    still: &[StoreId],
    victim: Victim,
    leader: usize,
) -> Option<Down> {
    let members = &story.cluster.placements;
    let followers: Vec<usize> = (0..members.len()).filter(|member| *member != leader).collect();
    followers.iter().for_each(|member| members[*member].pause());
    story.resume(still);
    let left = story.glimpse(change, Step::Left).await;
    let down = left.and_then(|left| story.kill(victim, leader, &left));
    if down.is_some() {
        story.hit(Step::Left, victim);
    }
    followers.iter().for_each(|member| story.cluster.placements[*member].resume());
    down
}

/// Writes random bytes to the region of a key prefix.
async fn fill(cluster: &Cluster, letter: u8) {
    use rand::{Rng as _, SeedableRng as _};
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
