//! Several Raft workers that apply entries at the same time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, unbounded};
use quorate_consensus::worker::StateMachine;
use quorate_engine::Cf;
use quorate_proto::wire::command::Command;
use quorate_proto::{LogIndex, PeerId, RegionId};
use quorate_store::core::format::command::{self, has_only_data_commands};
use quorate_store::core::{
    AppliedRequest, ApplyListener, ApplyResponse, ReplicaState, StoreMachine,
};

use super::install::receive;
use super::world::{World, child, dump, region, stamp, task};

#[derive(Clone)]
struct ExpectDone;

impl ApplyListener<u64> for ExpectDone {
    fn on_applied(&mut self, responses: &mut Vec<AppliedRequest<u64>>) {
        responses.iter().for_each(|it| assert_eq!(it.response, ApplyResponse::Done));
    }
}

/// Entry data whose `Drop` blocks, which pauses the applier in the middle of a batch.
struct PausingData {
    data: Bytes,
    paused: Sender<()>,
    resume: Receiver<()>,
}

impl AsRef<[u8]> for PausingData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for PausingData {
    fn drop(&mut self) {
        self.paused.send(()).unwrap();
        self.resume.recv_timeout(Duration::from_secs(30)).expect("the other worker is blocked");
    }
}

#[test]
fn a_worker_applies_while_another_is_in_the_middle_of_a_batch() {
    let (left, right) = (region(1, "", "m"), region(2, "m", ""));
    let world = World::new(vec![left.clone(), right.clone()]);
    let mut first = StoreMachine::new(world.applier, ExpectDone);
    let mut second = first.fork().unwrap();
    let ((paused, is_paused), (resumer, resume)) = (unbounded(), unbounded());
    let data = command::tick(stamp(&left, 1));
    let slow = task(1, &[Bytes::from_owner(PausingData { data, paused, resume })], 0);
    let log = [
        command::put(stamp(&right, 1), b"n", b"1").unwrap(),
        command::split(stamp(&right, 2), vec![child(3, "p")]).unwrap(),
    ];
    std::thread::scope(|scope| {
        scope.spawn(|| first.apply(vec![slow]).unwrap());
        is_paused.recv().unwrap();
        second.apply(vec![task(2, &log[..1], 0)]).unwrap();
        resumer.send(()).unwrap();
        // A snapshot waits for the worker that is applying the region's entries, instead of
        // reporting the region as absent.
        assert_eq!(second.snapshot(RegionId(1)).unwrap().unwrap().index, LogIndex(6));
    });
    assert_eq!(second.apply(vec![task(2, &log, 1)]).unwrap().created.len(), 1);
    assert!(first.snapshot(RegionId(3)).unwrap().is_some());
}

#[test]
fn data_commands_are_applied_during_an_installation_but_a_split_waits() {
    let (left, right) = (region(1, "", "m"), region(2, "m", ""));
    let mut sender = World::new(vec![left.clone()]);
    sender.put(1, "c", "sent");
    let world = World::new(vec![left, right.clone()]);
    let (install, directory) = (receive(&sender, 1, &world.engine), world.directory());
    let engine = world.engine.clone();
    let mut machine = StoreMachine::new(world.applier, ExpectDone);
    let applier = machine.applier();
    let log = [
        command::put(stamp(&right, 1), b"n", b"1").unwrap(),
        command::split(stamp(&right, 2), vec![child(3, "p")]).unwrap(),
    ];
    let (applied, was_applied) = unbounded();
    std::thread::scope(|scope| {
        let running = applier.begin_install(install).unwrap();
        scope.spawn(|| {
            machine.apply(vec![task(2, &log[..1], 0)]).unwrap();
            applied.send(()).unwrap();
            machine.apply(vec![task(2, &log, 1)]).unwrap();
            assert!(matches!(
                *directory.get(RegionId(1)).unwrap().state(),
                ReplicaState::Serving(_)
            ));
        });
        was_applied.recv_timeout(Duration::from_secs(30)).expect("the put is blocked");
        assert_eq!(running.finish().unwrap().members.len(), 3);
    });
    let data = dump(&engine, Cf::Data);
    assert_eq!(Vec::from_iter(data.keys()), [b"c", b"n"]);
}

#[test]
fn a_snapshot_does_not_replace_a_replica_that_is_applying_entries() {
    let left = region(1, "", "m");
    let mut world = World::new(vec![left.clone(), region(2, "m", "")]);
    let (directory, mut merged) = (world.directory(), region(2, "", ""));
    merged.epoch.version = 100_000;
    let admit = || directory.admit_snapshot(Arc::new(merged.clone()), &[left.id], PeerId(21));
    let ((paused, is_paused), (resumer, resume)) = (unbounded(), unbounded());
    let data = command::tick(stamp(&left, 1));
    let slow = task(1, &[Bytes::from_owner(PausingData { data, paused, resume })], 0);
    std::thread::scope(|scope| {
        scope.spawn(|| world.applier.apply(vec![slow], &mut Vec::new()).unwrap());
        is_paused.recv().unwrap();
        let during_apply = admit();
        resumer.send(()).unwrap();
        assert!(during_apply.is_err());
    });
    assert_eq!(admit(), Ok(()));
}

#[test]
fn commands_that_change_a_region_are_not_applied_in_parallel() {
    let stamp = stamp(&region(1, "", ""), 1);
    let put = command::put(stamp, b"k", b"v").unwrap();
    let delete = command::delete_range(stamp, b"a", b"b").unwrap();
    assert!(has_only_data_commands(&[&put[..], &delete].concat()));
    assert!(!has_only_data_commands(&put[..put.len() - 1]));
    for change in [
        Command { split: Some(Default::default()), ..Command::default() },
        Command { change_peers: Some(Default::default()), ..Command::default() },
        Command { prepare_merge: Some(Default::default()), ..Command::default() },
        Command { commit_merge: Some(Default::default()), ..Command::default() },
        Command { rollback_merge: Some(Default::default()), ..Command::default() },
        Command { raise_epoch: Some(Default::default()), ..Command::default() },
        Command { refuse_merge: Some(Default::default()), ..Command::default() },
        Command { ingest: Some(Default::default()), ..Command::default() },
    ] {
        let encoded = prost::Message::encode_length_delimited_to_vec(&change);
        assert!(!has_only_data_commands(&[&put[..], &encoded, &put].concat()), "{change:?}");
    }
}
