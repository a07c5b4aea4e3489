//! Tests that a lagging store catches up a merge's source region from that region's own log.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_consensus::multi_raft::{forget_group, has_records};
use quorate_consensus::worker::ApplyOutcome;
use quorate_engine::{Cf, WriteBatch};
use quorate_proto::{PeerId, RegionId};
use quorate_store::core::ApplyResponse;
use quorate_store::core::format::command::{self, put};

use super::disk::Disk;
use super::merge::commit_command;
use super::world::{World, child, dump, stamp, task};

crate::on_both!(
    missing_source_entries_and_splits_are_applied_from_its_log,
    catch_up_resumes_from_a_partly_applied_source,
    source_entries_may_arrive_in_the_same_batch_as_the_merge,
    catch_up_applies_earlier_merges_into_the_source,
    catch_up_applies_a_rollback_and_a_second_prepare,
    crash_at_any_write_converges,
    source_raft_records_are_removed_with_its_group_or_at_restart,
);

/// Two stores with the same logs: `ahead` applies immediately, `behind` only on request.
struct Pair<D: Disk> {
    ahead: World<D>,
    behind: World<D>,
    logs: BTreeMap<u64, Vec<Bytes>>,
}

/// Writes a region's Raft log to the engine in its on-disk format, from index 6 and with term 6.
pub(crate) fn write_log(world: &World<impl Disk>, id: u64, log: &[Bytes]) {
    let mut batch = WriteBatch::new();
    for (index, data) in (6u64..).zip(log) {
        let mut key = id.to_be_bytes().to_vec();
        key.push(3);
        key.extend(index.to_be_bytes());
        let mut value = vec![1, 0];
        value.extend(6u64.to_be_bytes());
        value.extend_from_slice(data);
        batch.put(Cf::Raft, key, value);
    }
    world.engine.write_synced(batch).unwrap();
}

impl<D: Disk> Pair<D> {
    fn new() -> Self {
        Self {
            ahead: World::three_regions(),
            behind: World::three_regions(),
            logs: BTreeMap::new(),
        }
    }

    /// Appends an entry to both logs and applies it on `ahead`.
    fn log(&mut self, id: u64, command: Bytes) {
        let log = self.logs.entry(id).or_default();
        log.push(command);
        write_log(&self.ahead, id, log);
        write_log(&self.behind, id, log);
        let task = task(id, log, log.len() - 1);
        let (outcome, results) = self.ahead.try_apply(vec![task]);
        outcome.unwrap();
        assert!(results.iter().all(|it| it.response == ApplyResponse::Done), "{results:?}");
    }

    fn put(&mut self, id: u64, key: &str) {
        let stamp = stamp(&self.ahead.region(id), 3);
        self.log(id, put(stamp, key.as_bytes(), key.as_bytes()).unwrap());
    }

    fn split(&mut self, id: u64, new: u64, key: &str) {
        let stamp = stamp(&self.ahead.region(id), 4);
        self.log(id, command::split(stamp, vec![child(new, key)]).unwrap());
    }

    fn prepare_merge(&mut self, source: u64, target: u64) {
        let (from, to) = (self.ahead.region(source), self.ahead.region(target));
        self.log(source, command::prepare_merge(stamp(&from, 7), to.id, to.epoch).unwrap());
    }

    fn commit(&mut self, target: u64, source: u64) {
        let (frozen_source, merging) = self.ahead.local(source).merging().unwrap();
        let target_region = self.ahead.region(target);
        self.log(target, commit_command(&target_region, &frozen_source, merging.frozen_index));
    }

    fn merge(&mut self, source: u64, target: u64) {
        self.prepare_merge(source, target);
        self.commit(target, source);
    }

    /// Applies all remaining entries of a region on `behind`.
    fn catch_up(&mut self, id: u64) -> ApplyOutcome {
        let (outcome, results) = self.behind.try_apply(vec![task(id, &self.logs[&id], 0)]);
        assert_eq!(results.len(), self.logs[&id].len(), "one result per entry");
        outcome.unwrap()
    }

    fn assert_converged(&self) {
        for cf in [Cf::Data, Cf::Meta] {
            assert_eq!(dump(&self.ahead.engine, cf), dump(&self.behind.engine, cf));
        }
        let describe = |world: &World<D>| {
            let all = world.directory().all();
            all.iter()
                .map(|it| it.replicated_region().unwrap().as_ref().clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(describe(&self.ahead), describe(&self.behind));
    }
}

/// Splits `r1` and merges it into `r2`, with writes before, between and after.
fn split_and_merged<D: Disk>() -> Pair<D> {
    let mut pair = Pair::<D>::new();
    pair.put(1, "a");
    pair.split(1, 9, "b");
    pair.put(1, "c");
    pair.put(2, "n");
    pair.merge(1, 2);
    pair.put(2, "d");
    pair
}

fn groups(outcome: &ApplyOutcome) -> Vec<u64> {
    outcome.created.iter().map(|new| new.group.0).collect()
}

fn missing_source_entries_and_splits_are_applied_from_its_log<D: Disk>() {
    let mut pair = split_and_merged::<D>();
    let outcome = pair.catch_up(2);
    assert_eq!(outcome.merged, [(RegionId(1), PeerId(11))]);
    assert_eq!(groups(&outcome), [9]);
    pair.assert_converged();
    assert_eq!(pair.behind.keys(), ["a", "c", "d", "n"]);
    // Entries that the source's own group delivers later are skipped, but each still gets a result.
    let outcome = pair.catch_up(1);
    assert!(outcome.progress.is_empty());
    pair.assert_converged();
}

fn catch_up_resumes_from_a_partly_applied_source<D: Disk>() {
    for applied in 0..4 {
        let mut pair = split_and_merged::<D>();
        let mut first = task(1, &pair.logs[&1], 0);
        first.entries.truncate(applied);
        if applied > 0 {
            pair.behind.try_apply(vec![first]).0.unwrap();
        }
        pair.catch_up(2);
        pair.assert_converged();
    }
}

/// Writes one key of `r1` three times, then merges it into `r2`.
fn overwritten_and_merged<D: Disk>() -> Pair<D> {
    let mut pair = Pair::<D>::new();
    for value in ["first", "second", "third"] {
        let stamp = stamp(&pair.ahead.region(1), 3);
        pair.log(1, put(stamp, b"k", value.as_bytes()).unwrap());
    }
    pair.merge(1, 2);
    pair
}

fn source_entries_may_arrive_in_the_same_batch_as_the_merge<D: Disk>() {
    let apply_in_one_batch = |pair: &mut Pair<D>, applied: usize| {
        let mut first = task(1, &pair.logs[&1], 0);
        first.entries.truncate(applied);
        let second = task(2, &pair.logs[&2], 0);
        pair.behind.try_apply(vec![first, second]).0.unwrap();
    };
    for applied in 1..4 {
        let mut pair = overwritten_and_merged::<D>();
        apply_in_one_batch(&mut pair, applied);
        pair.assert_converged();
        for kept in 0..=pair.behind.engine.losable_writes() {
            let mut pair = overwritten_and_merged::<D>();
            apply_in_one_batch(&mut pair, applied);
            pair.behind = pair.behind.crash(kept);
            pair.catch_up(2);
            pair.assert_converged();
        }
    }
}

fn catch_up_applies_earlier_merges_into_the_source<D: Disk>() {
    let mut pair = Pair::<D>::new();
    pair.put(1, "a");
    pair.put(2, "n");
    pair.put(3, "x");
    pair.merge(1, 2);
    pair.put(2, "b");
    pair.split(2, 9, "c");
    pair.merge(2, 3);
    pair.put(3, "d");
    let outcome = pair.catch_up(3);
    assert_eq!(outcome.merged, [(RegionId(1), PeerId(11)), (RegionId(2), PeerId(21))]);
    assert_eq!(groups(&outcome), [9]);
    pair.assert_converged();
    let states = quorate_store::core::format::keys::region_states(&pair.behind.engine).unwrap();
    let (_, last) = states.iter().find(|(id, _)| id.0 == 3).unwrap();
    assert_eq!(last.taken_in, [1, 2]);
}

fn catch_up_applies_a_rollback_and_a_second_prepare<D: Disk>() {
    let mut pair = Pair::<D>::new();
    pair.prepare_merge(1, 2);
    let refuse = command::refuse_merge(stamp(&pair.ahead.region(2), 0)).unwrap();
    pair.log(2, refuse);
    let (frozen_source, merging) = pair.ahead.local(1).merging().unwrap();
    let target_epoch = pair.ahead.region(2).epoch;
    let rollback =
        command::rollback_merge(stamp(&frozen_source, 0), merging.frozen_index, target_epoch)
            .unwrap();
    pair.log(1, rollback);
    pair.put(1, "a");
    pair.merge(1, 2);
    pair.catch_up(2);
    pair.assert_converged();
    assert_eq!(pair.behind.keys(), ["a"]);
}

fn crash_at_any_write_converges<D: Disk>() {
    let mut pair = split_and_merged::<D>();
    pair.catch_up(2);
    let writes = pair.behind.engine.losable_writes();
    assert!(writes == 0 || writes >= 3, "{writes}");
    for kept in 0..=writes {
        let mut pair = split_and_merged::<D>();
        pair.catch_up(2);
        pair.behind = pair.behind.crash(kept);
        pair.catch_up(2);
        pair.assert_converged();
    }
}

fn source_raft_records_are_removed_with_its_group_or_at_restart<D: Disk>() {
    let has_source_records = |world: &World<D>| has_records(&world.engine, RegionId(1)).unwrap();
    let mut pair = split_and_merged::<D>();
    pair.catch_up(2);
    assert!(has_source_records(&pair.behind) && has_source_records(&pair.ahead));
    pair.behind = pair.behind.restarted();
    assert!(!has_source_records(&pair.behind));
    pair.ahead.applier.forget_merged(RegionId(1)).unwrap();
    assert!(!has_source_records(&pair.ahead));
    // A region that was not merged keeps its Raft records.
    pair.ahead.applier.forget_merged(RegionId(2)).unwrap();
    assert!(has_records(&pair.ahead.engine, RegionId(2)).unwrap());
    let mut batch = WriteBatch::new();
    forget_group(RegionId(2), &mut batch);
    pair.ahead.engine.write(batch).unwrap();
    assert!(!has_records(&pair.ahead.engine, RegionId(2)).unwrap());
}
