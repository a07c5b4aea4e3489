//! Every way in which a replica's data is overwritten or removed saves it first if it is disputed,
//! and only then.

use std::ops::ControlFlow;
use std::sync::Arc;

use quorate_consensus::api::{MergeNotice, SnapshotInstall};
use quorate_engine::{Cf, Engine, Reader as _, WriteBatch};
use quorate_proto::wire::command::{PeerState, RegionState};
use quorate_proto::wire::consistency::ReplicaPage;
use quorate_proto::wire::consistency::replica_export_request::Part;
use quorate_proto::wire::peer::{Envelope, SnapshotMeta};
use quorate_proto::wire::placement::StoreOrders;
use quorate_proto::wire::recovery::RecoveryOrder;
use quorate_proto::{KeyRange, Peer, PeerId, Region, RegionId, Role};
use quorate_store::core::ApplyResponse;
use quorate_store::core::format::{command, keys};
use quorate_store::core::replica::export::export;
use quorate_store::core::replica::release::saved_before_snapshot;
use quorate_store::core::replica::saved::{self, SavedReader};
use quorate_store::core::replica::unsafe_recovery::survey;
use quorate_store::core::state::cluster_cache::ClusterCache;

use super::disk::Disk;
use super::install::receive;
use super::merge::{commit_command, prepare};
use super::world::{World, child, dump, peer, region, stamp};

/// What a copy of `r1` holds.
const RIGHT: &[&str] = &["c=right", "g=right"];
const NOTHING: &[&str] = &[];

/// Returns a store whose `r1` has `value` in the keys `c` and `g`.
fn store<D: Disk>(value: &str) -> World<D> {
    let mut world = World::<D>::three_regions();
    for (id, key) in [(1, "c"), (1, "g"), (2, "n")] {
        world.put(id, key, value);
    }
    world.engine.sync().unwrap();
    world
}

/// Has placement respond that the keys in `bounds` are disputed.
fn respond(world: &World<impl Disk>, bounds: &[&'static str]) {
    let mut orders = StoreOrders {
        time_ms: 1,
        disputed_bounds: bounds.iter().map(|bound| (*bound).into()).collect(),
        ..StoreOrders::default()
    };
    let cache = ClusterCache::open(Arc::new(world.engine.clone())).unwrap();
    let update = cache.pending_update(&mut orders, Vec::new(), 1).unwrap();
    cache.persist(update, &world.directory()).unwrap();
}

fn disputed<D: Disk>() -> World<D> {
    let world = store("right");
    respond(&world, &["c", "d"]);
    world
}

/// Returns the raw pairs of all copies, as an export delivers them.
fn copies(engine: &dyn Engine) -> Vec<String> {
    let mut pairs = Vec::new();
    for copy in saved::list(engine).unwrap() {
        let reader = SavedReader::open(engine, &copy).unwrap().unwrap();
        let mut collect = |page: ReplicaPage| {
            let all = page.keys.iter().zip(&page.values);
            pairs.extend(all.map(|(k, v)| format!("{}={}", k.escape_ascii(), v.escape_ascii())));
            ControlFlow::Continue(())
        };
        let flow = export(&reader, &saved::keys_of(&copy), Part::Raw, 0, &mut collect);
        assert!(flow.unwrap().is_continue());
    }
    pairs
}

/// Stages a snapshot with all the metadata that its sender attaches.
fn snapshot(sender: &World, id: u64, engine: &dyn Engine) -> SnapshotInstall {
    let source = sender.applier.snapshot(RegionId(id)).unwrap().unwrap();
    let state = [source.state, source.local_state].concat().into();
    SnapshotInstall { state, ..receive(sender, id, engine) }
}

/// Installs a snapshot, and checks that its admission has foreseen whether a copy is made.
fn install(sender: &World, id: u64, world: &mut World<impl Disk>) {
    let install = snapshot(sender, id, &world.engine);
    let meta = SnapshotMeta { state: install.state.clone(), ..SnapshotMeta::default() };
    let message = Envelope { snapshot: Some(Box::new(meta)), ..Envelope::default() };
    let foreseen = saved_before_snapshot(&world.engine, &world.directory(), &message).len();
    let before = saved::list(&world.engine).unwrap().len();
    world.applier.install(install).unwrap();
    assert_eq!(saved::list(&world.engine).unwrap().len(), before + foreseen);
}

/// Returns a store on which `r1` was merged into `r2`, and the last metadata of `r1`.
fn merged() -> (World, Region) {
    let mut sender = store("wrong");
    let (source, frozen) = prepare(&mut sender, 1, 2);
    let commit = commit_command(&sender.region(2), &source, frozen);
    assert_eq!(sender.apply(2, commit).1, ApplyResponse::Done);
    (sender, source)
}

fn overwrite(world: &mut World) {
    install(&store("wrong"), 1, world);
}

fn overwrite_after_a_missed_split(world: &mut World) {
    let mut sender = store("wrong");
    sender.split(1, vec![child(4, "f")]);
    install(&sender, 1, world);
}

fn overwrite_after_a_missed_merge(world: &mut World) {
    install(&merged().0, 2, world);
}

fn rebuild(world: &mut World) {
    assert!(world.applier.quarantine(RegionId(1)).unwrap());
    overwrite(world);
}

fn remove(world: &mut World) {
    assert!(world.applier.remove_replica(RegionId(1), PeerId(11)).unwrap());
}

fn finish_a_removal_at_startup(world: &mut World) {
    use Role::{DemotingVoter, IncomingVoter, Learner, Voter};
    let with_role = |store, role| Peer { role, ..peer(1, store) };
    for (own, new) in [
        (Some(Voter), Learner),
        (Some(DemotingVoter), IncomingVoter),
        (Some(Learner), Voter),
        (None, Voter),
    ] {
        let others = [peer(1, 2), peer(1, 3), with_role(4, new)];
        let peers: Vec<_> = own.map(|role| with_role(1, role)).into_iter().chain(others).collect();
        let change = command::change_peers(stamp(&world.region(1), 0), &peers).unwrap();
        assert_eq!(world.apply(1, change).1, ApplyResponse::Done);
    }
    world.restart();
    assert_eq!(world.applier.finish_removals(u64::MAX).unwrap(), []);
}

fn remove_a_merged_replica(world: &mut World) {
    let notice =
        MergeNotice { group: RegionId(1), target: RegionId(7), region: (&merged().1).into() };
    assert!(world.applier.on_merge_notification(notice).is_some());
    remove(world);
}

fn split_off_a_removed_child(world: &mut World) {
    let tombstone =
        RegionState { state: PeerState::Tombstone.into(), peer_id: 41, ..RegionState::default() };
    let mut batch = WriteBatch::new();
    keys::put_region_state(&mut batch, RegionId(4), &tombstone);
    world.engine.write(batch).unwrap();
    world.restart();
    assert_eq!(world.split(1, vec![child(4, "h")]).1, ApplyResponse::Done);
}

/// The keys between `c` and `g` become unreadable, and then the replica is rebuilt.
fn excise_damage(world: &mut World) {
    world.put(1, "e", "unreadable");
    world.engine.corrupt(Cf::Data, b"d", b"f");
    let damage = world.engine.damage().remove(0);
    for _ in 0..2 {
        world.applier.contain(&damage, None).unwrap();
        world.put(1, "c", "skipped");
    }
    assert!(saved::list(&world.engine).unwrap().iter().all(|copy| copy.is_damaged));
    world.engine.excise(&damage).unwrap();
    (0..2).for_each(|_| world.applier.finish_excision(&damage));
    overwrite(world);
}

fn recover_other_keys(world: &mut World) {
    let mut retire = survey(&world.engine, &world.directory()).unwrap().replicas;
    retire.truncate(1);
    let new = Region { peers: vec![peer(9, 1)], ..region(9, "f", "m") };
    let create = vec![(&new).into()];
    let order = RecoveryOrder { store_id: 1, retire, create, ..RecoveryOrder::default() };
    world.applier.execute_recovery(order).unwrap();
}

#[test]
fn every_overwrite_and_removal_saves_exactly_the_disputed_replicas() {
    let ways: [fn(&mut World); 10] = [
        overwrite,
        overwrite_after_a_missed_split,
        overwrite_after_a_missed_merge,
        rebuild,
        remove,
        finish_a_removal_at_startup,
        remove_a_merged_replica,
        split_off_a_removed_child,
        excise_damage,
        recover_other_keys,
    ];
    let mut failures = Vec::new();
    for (number, destroy) in ways.into_iter().enumerate() {
        for (bounds, expected) in [(["c", "d"], RIGHT), (["x", ""], NOTHING)] {
            let world: World = store("right");
            respond(&world, &bounds);
            // Placement does not respond after this restart.
            let mut world = world.crash(0);
            destroy(&mut world);
            assert_ne!(world.get("c").as_deref(), Some("right"), "way {number} destroys nothing");
            let count = saved::list(&world.engine).unwrap().len() as u32;
            assert_eq!(world.directory().disputes().saved_copies(), count, "way {number}");
            let world = world.crash(0);
            assert_eq!(world.directory().disputes().saved_copies(), count, "way {number}");
            let found = copies(&world.engine);
            failures.extend((found != expected).then(|| format!("way {number} saved {found:?}")));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_removal_without_space_for_the_copy_waits_for_space_even_if_the_dispute_ends() {
    for bounds in [&["c", "d"][..], &[]] {
        let mut world: World = disputed();
        world.applier.finish_removals(0).unwrap();
        remove(&mut world);
        world.applier.destroy(RegionId(2)).unwrap();
        assert!(world.get("c").is_some() && world.get("n").is_none());
        respond(&world, bounds);
        assert_eq!(world.applier.finish_removals(10).unwrap(), [RegionId(1)]);
        assert_eq!(world.directory().disputes().saved_copies(), 1);

        assert_eq!(world.applier.finish_removals(1 << 20).unwrap(), []);
        assert!(world.get("c").is_none() && copies(&world.engine) == RIGHT);
        assert_eq!(world.directory().disputes().saved_copies(), 1);
    }
}

#[test]
fn damage_without_space_for_the_copy_is_quarantined_but_not_excised() {
    let mut world: World = disputed();
    world.engine.corrupt(Cf::Data, b"d", b"f");
    let damage = world.engine.damage().remove(0);
    world.applier.finish_removals(0).unwrap();
    let postponed = world.applier.contain(&damage, None).unwrap();
    assert!(postponed.to_excise.is_empty() && postponed.unsaved == [RegionId(1)]);
    assert!(world.local(1).view().is_quarantined() && copies(&world.engine).is_empty());
    world.applier.finish_removals(1 << 30).unwrap();
    assert_eq!(world.applier.contain(&damage, None).unwrap().to_excise, [damage]);
    assert_eq!(copies(&world.engine), RIGHT);
}

#[test]
fn a_store_that_has_missed_the_dispute_learns_it_from_the_snapshot() {
    // The snapshot's own keys are undisputed, but it deletes those of the other part.
    let mut sender: World = store("wrong");
    sender.split(1, vec![child(4, "f")]);
    let checked = sender.applier.snapshot(RegionId(1)).unwrap().unwrap().state;
    respond(&sender, &["", "f"]);
    assert_eq!(sender.applier.snapshot(RegionId(1)).unwrap().unwrap().state, checked);
    let mut world: World = store("right");
    install(&sender, 1, &mut world);
    assert_eq!(copies(&world.engine), RIGHT);
}

#[test]
fn a_dispute_that_placement_has_missed_lasts_until_it_is_listed_or_ended() {
    type End = fn(&World);
    let ends: [(End, &[&str]); 3] = [
        (|_| {}, RIGHT),
        (|world| respond(world, &["", "m"]), &[]),
        (|world| world.directory().disputes().observe(KeyRange::new("", "m"), false), &[]),
    ];
    for (end, expected) in ends {
        let world: World = store("right");
        world.directory().disputes().observe(KeyRange::new("", "m"), true);
        world.directory().disputes().persist(&world.engine).unwrap();
        let mut world = world.crash(0);
        assert!(world.local(1).view().is_disputed() && !world.local(2).view().is_disputed());
        end(&world);
        respond(&world, &[]);
        overwrite(&mut world);
        assert_eq!(copies(&world.engine), expected);
    }
}

#[test]
fn a_copy_that_was_made_in_doubt_stays_only_if_its_keys_are_disputed() {
    for (bounds, expected) in [(["c", "d"], RIGHT), (["x", ""], NOTHING)] {
        // The directory is from a release that recorded no disputes.
        let world: World = store("right");
        let mut batch = WriteBatch::new();
        batch.delete(Cf::Meta, "disputes");
        world.engine.write_synced(batch).unwrap();
        let mut world = world.restarted();
        overwrite(&mut world);
        let reported = || saved::settle(&world.engine, world.directory().disputes()).unwrap();
        assert!(reported().is_empty());
        assert_eq!(copies(&world.engine), RIGHT);
        respond(&world, &bounds);
        assert_eq!(reported().is_empty(), expected.is_empty());
        // The end of the dispute does not drop the copy.
        respond(&world, &[]);
        assert_eq!(reported().is_empty(), expected.is_empty());
        assert_eq!(copies(&world.engine), expected);
    }
}

#[test]
fn a_local_dispute_outlasts_a_rebuild_of_placement() {
    let mut world: World = store("right");
    respond(&world, &["c", "d", "n", "o"]);
    world.directory().disputes().keep_unlisted(&[KeyRange::new("", "m")].into_iter().collect());
    respond(&world, &[]);
    remove(&mut world);
    world.applier.destroy(RegionId(2)).unwrap();
    assert_eq!(copies(&world.engine), RIGHT);
}

#[test]
fn a_replica_that_a_repair_has_saved_is_overwritten_once_without_a_copy() {
    let mut world: World = disputed();
    assert!(world.applier.quarantine_saved(RegionId(1)).unwrap());
    let mut world = world.crash(0);
    install(&store("chosen"), 1, &mut world);
    assert!(copies(&world.engine).is_empty());
    overwrite(&mut world);
    assert_eq!(copies(&world.engine), ["c=chosen", "g=chosen"]);
}

#[test]
fn no_crash_loses_both_the_replica_and_its_copy() {
    let sender = store("wrong");
    let crashes = (0..16).flat_map(|writes| (0..=writes).map(move |keep| (writes, keep)));
    for (writes, keep) in crashes {
        let mut world: World = disputed();
        let install = snapshot(&sender, 1, &world.engine);
        world.engine.fail_after(writes);
        let result = world.applier.install(install);
        assert!(result.is_ok() || writes < 15, "the loop misses later crash points");
        let keep = keep.min(world.engine.unsynced());
        let mut world = world.crash(keep);
        if world.get("c").unwrap() == "right" {
            world.applier.install(snapshot(&sender, 1, &world.engine)).unwrap();
        }
        assert_eq!(copies(&world.engine), RIGHT, "{writes}, {keep}");
    }
}

crate::on_both!(a_copy_has_every_record_until_it_is_discarded);

fn a_copy_has_every_record_until_it_is_discarded<D: Disk>() {
    let mut world = World::<D>::on_disk(vec![region(1, "", "")]);
    let mut batch = WriteBatch::new();
    for cf in Cf::REGIONAL {
        for key in [vec![0], vec![b'k'; 600], vec![0xff; 4_096]] {
            batch.put(cf, key, cf.name().repeat(150_000));
        }
    }
    world.engine.write(batch).unwrap();
    let before = Cf::REGIONAL.map(|cf| dump(&world.engine, cf));
    respond(&world, &["", ""]);
    world.applier.destroy(RegionId(1)).unwrap();

    let world = world.restarted();
    let [copy] = &saved::list(&world.engine).unwrap()[..] else { panic!("expected one copy") };
    let reader = SavedReader::open(&world.engine, copy).unwrap().unwrap();
    assert!(Cf::REGIONAL.map(|cf| dump(&reader, cf)) == before);
    assert!(reader.get(Cf::Value, &[0]).unwrap().is_some());
    saved::discard(&world.engine, copy).unwrap();
    assert!(SavedReader::open(&world.engine, copy).unwrap().is_none());
    assert!(dump(&world.engine, Cf::Meta).keys().all(|key| !key.starts_with(b"kept")));
}
