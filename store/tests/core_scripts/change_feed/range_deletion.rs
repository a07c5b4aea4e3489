//! Tests that a range deletion ends no continuous backup, and no feed of other keys.

use prost::Message as _;
use quorate_proto::wire::command::Command;
use quorate_proto::wire::command::command::Raw;
use quorate_proto::wire::kvrpcpb::DeleteRangeRequest;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_store::core::execution::result::RequestOutput;
use quorate_store::core::state::journal::watch_log::RETENTION_MS;

use super::*;

fn apply(world: &mut World, id: u64, command: Command) {
    let command = Command { version: world.region(id).epoch.version, ..command };
    world.apply(id, command.encode_length_delimited_to_vec().into());
}

impl Store {
    fn put_at(&mut self, key: impl Into<Bytes>, commit_ts: u64) {
        let key = key.into();
        self.lock_keys(commit_ts - 1, std::slice::from_ref(&key));
        self.unlock_key(commit_ts - 1, key, commit_ts);
    }

    /// Deletes a prefix with the timestamps 100, 110 and so on. `resolve` gets the locked keys.
    fn delete_prefix(&mut self, prefix: &str, mut resolve: impl FnMut(&mut Self, Vec<Bytes>)) {
        let KeyRange { start: start_key, end: end_key } = KeyRange::with_prefix(prefix.as_bytes());
        let request = DeleteRangeRequest {
            context: Some(self.context()),
            start_key,
            end_key,
            ..Default::default()
        };
        let mut task = parse(RequestCmd::DeleteRange(request.into()));
        let (mut step, mut timestamps) = (TxnStep::Continue, (100..).step_by(10).map(Tso));
        loop {
            step = match step {
                TxnStep::Continue => self.advance(&mut task, "task"),
                TxnStep::FetchTimestamp => {
                    task.on_timestamp(&self.scheduler, timestamps.next(), 0, &mut self.woken)
                }
                TxnStep::ConfirmLease(_) => {
                    task.on_lease_checked(&self.scheduler, (NOW, 0), &mut self.woken)
                }
                TxnStep::Propose(..) => self.replicate(&mut task, step),
                TxnStep::ResolveTxn(locks) => {
                    resolve(self, locks.into_iter().map(|lock| lock.key).collect());
                    TxnStep::Continue
                }
                TxnStep::Respond(Ok(RequestOutput::Wire(response))) => {
                    return assert_eq!(*response, ResponseCmd::DeleteRange(Box::default()));
                }
                other => panic!("{other:?}"),
            };
        }
    }

    fn value_exists(&self, key: &[u8], at: u64) -> bool {
        let view = mvcc::MvccReader::new(&self.world.engine, Tso::ZERO);
        mvcc::get(&view, &mvcc::ReadAt::new(Tso(at)), &key.to_vec().into()).unwrap().is_some()
    }
}

#[test]
fn a_deletion_under_a_timed_watch_commits_a_delete_of_each_key() {
    let mut store = Store::new();
    let raw = Some(Raw::Subscribe(Box::default()));
    apply(
        &mut store.world,
        1,
        Command { raw, records_times: true, keeps_holes: true, ..Command::default() },
    );
    // These keys take several pages.
    let mut deleted = Vec::from_iter((0..40).map(|it| Bytes::from(format!("k/{it:04000}"))));
    for key in deleted.iter().cloned().chain(["k".into(), "k0".into(), "k/rewritten".into()]) {
        store.put_at(key, 10);
    }
    let locked = ["k/resolved", "k/unreachable"].map(Bytes::from);
    store.lock_keys(20, &locked);
    store.delete_prefix("k/", |store, keys| {
        assert_eq!(keys, locked);
        store.unlock_key(20, "k/resolved", 21);
        store.put_at("k/rewritten", 105);
    });
    store.unlock_key(20, "k/unreachable", 21);
    deleted.extend(locked);
    assert!(deleted.iter().all(|key| store.value_exists(key, 99) && !store.value_exists(key, 500)));
    assert!(["k", "k0", "k/rewritten"].iter().all(|key| store.value_exists(key.as_bytes(), 500)));
    let mut feed = Feed::of_all_keys(&store, 105);
    assert_eq!(feed.read_page(&store, 500), Ok(500));
    let (times, keys): (Vec<_>, Vec<_>) = feed.delivered.into_iter().unzip();
    assert!(keys == deleted && times[0] < times[39]);

    // Once the watch has expired, a deletion removes all versions.
    apply(&mut store.world, 1, Command { time_ms: 2 * RETENTION_MS, ..Command::default() });
    store.delete_prefix("k/", |_, _| {});
    assert!(!store.value_exists(&deleted[0], 99));
}

#[test]
fn no_number_or_length_of_deleted_ranges_ends_a_feed_of_other_keys() {
    for prefix in [String::new(), "long".repeat(100)] {
        let mut store = Store::new();
        for number in 0..200 {
            let key = format!("{prefix}{number:03}/deleted");
            store.put_at(key.clone(), 10);
            store.delete_prefix(&key, |_, _| {});
            assert!(!store.value_exists(key.as_bytes(), 500));
        }
        assert!(stored_gaps(&store.world, 1).len() < 100);
        for number in 0..200 {
            let between = KeyRange::with_prefix(format!("{prefix}{number:03}/kept").as_bytes());
            assert_eq!(Feed::new(&store, between, 0, AMPLE_LIMITS).read_page(&store, 500), Ok(500));
        }
    }
}

#[test]
fn splits_and_merges_neither_widen_nor_multiply_gaps() {
    let mut world = World::new(vec![region(1, "", "")]);
    let key = |number: u64| format!("{number:03}{}", "-".repeat(100));
    // All of these ranges are adjacent, except for one hole.
    for number in (1..200).filter(|number| *number != 50) {
        let range = mvcc::encoded_range(key(number).as_bytes(), key(number + 1).as_bytes());
        let stamp = stamp(&world.region(1), 0);
        world.apply(1, command::delete_versions(stamp, Term(6), range).unwrap());
        apply(&mut world, 1, Command { close_gaps_ts: number, ..Command::default() });
        world.split(1, vec![child(100 + number, &format!("{number:03}x"))]);
        assert_eq!(stored_gaps(&world, 1).len(), 1);
        let (source, frozen) = merge::prepare(&mut world, 100 + number, 1);
        world.apply(1, merge::commit_command(&world.region(1), &source, frozen));
    }
    let gaps = stored_gaps(&world, 1);
    assert!(gaps.len() < 100);
    for number in 1..200 {
        let key = mvcc::Key::new(key(number).as_bytes());
        let gap = gaps.iter().find(|gap| (&gap.start..&gap.end).contains(&key.encoded()));
        assert_eq!(gap.map(|gap| gap.until_ts >= number), (number != 50).then_some(true));
    }
}
