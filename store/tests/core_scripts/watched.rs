//! Tests that a region records all changes to watched keys, and no others.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_client::only;
use quorate_engine::Cf;
use quorate_proto::KeyRange;
use quorate_proto::limits::{KNOWN_VERSION, SPARSE_FEEDS_SINCE};
use quorate_store::core::ApplyResponse;
use quorate_store::core::journal::{feed, watched};
use quorate_store::core::request::ClientRequest;
use quorate_wire::kvrpcpb::RawPutRequest;
use quorate_wire::raw::{Cursor, WatchRequest};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::merge::{commit_command, prepare};
use super::world::{World, child, context, dump, region};

const NOW: u64 = 1_800_000_000_000;
const KEYS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

struct Script {
    world: World,
    version: u32,
    time_ms: u64,
}

impl Script {
    fn new(version: u32) -> Self {
        Self { world: World::new(vec![region(1, "", "")]), version, time_ms: NOW }
    }

    fn write(&mut self, id: u64, request: RequestCmd) {
        self.world.lead(id);
        self.world.directory().set_cluster_version(self.version);
        let Some((_, Ok(ClientRequest::Write(write)))) = ClientRequest::parse(request) else {
            panic!("expected a write")
        };
        let command = write.prepare_command(&self.world.directory(), self.time_ms).unwrap().1;
        let result = self.world.apply(id, command).1;
        assert!(!matches!(result, ApplyResponse::Refused(_)), "{result:?}");
    }

    fn watch(&mut self, id: u64, KeyRange { start, end }: KeyRange) {
        let cursor = Some(Cursor { start, end, ..Cursor::default() });
        let context = Some(context(&self.world.region(id)));
        self.write(
            id,
            RequestCmd::Watch(Box::new(WatchRequest { context, cursor, limit_bytes: 0 })),
        );
    }

    /// Writes the key, and returns true if the change was recorded.
    fn write_is_recorded(&mut self, id: u64, key: impl Into<Bytes>) -> bool {
        let before = self.world.local(id).raw().revision();
        let (key, context) = (key.into(), Some(context(&self.world.region(id))));
        self.write(id, RequestCmd::RawPut(RawPutRequest { context, key, ..Default::default() }));
        self.world.local(id).raw().revision() > before
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn exactly_the_watched_keys_are_recorded_through_restarts_a_split_and_a_merge(
        watches in prop::collection::vec((0..KEYS.len(), 0..4_usize, any::<bool>()), 1..7),
        boundary in 1..KEYS.len(),
    ) {
        let (mut script, mut ranges) = (Script::new(KNOWN_VERSION), Vec::new());
        let check = |script: &mut Script, ranges: &[KeyRange], left: u64| {
            for (at, key) in KEYS.into_iter().enumerate() {
                let is_watched = ranges.iter().any(|range| range.contains(key.as_bytes()));
                let id = if at < boundary { left } else { 1 };
                assert_eq!(script.write_is_recorded(id, key), is_watched, "{key} of {ranges:?}");
            }
        };
        for (first, length, restarts) in watches {
            let end = KEYS.get(first + length).copied().unwrap_or_default();
            let keys = if length == 0 { only(KEYS[first]) } else { KeyRange::new(KEYS[first], end) };
            script.watch(1, keys.clone());
            ranges.push(keys);
            if restarts {
                script.world.restart();
            }
            check(&mut script, &ranges, 1);
        }
        script.world.restart();
        script.world.split(1, vec![child(7, KEYS[boundary])]);
        check(&mut script, &ranges, 7);
        script.world.restart();
        let (frozen_source, frozen) = prepare(&mut script.world, 7, 1);
        let merge = commit_command(&script.world.region(1), &frozen_source, frozen);
        assert_eq!(script.world.apply(1, merge).1, ApplyResponse::Done);
        script.world.restart();
        check(&mut script, &ranges, 1);
    }
}

#[test]
fn older_cluster_version_records_all_keys_between_watched_ones() {
    let mut script = Script::new(SPARSE_FEEDS_SINCE - 1);
    script.watch(1, only("b"));
    script.watch(1, only("d"));
    assert_eq!(["a", "c", "e"].map(|key| script.write_is_recorded(1, key)), [false, true, false]);
    script.version = SPARSE_FEEDS_SINCE;
    script.watch(1, only("f"));
    assert_eq!(["c", "e", "f"].map(|key| script.write_is_recorded(1, key)), [true, false, true]);
}

#[test]
fn too_many_watched_ranges_are_coalesced_and_expire_with_their_watchers() {
    let mut script = Script::new(KNOWN_VERSION);
    for number in 0..watched::LOG_LIMITS.0 {
        script.watch(1, only(format!("{number:05}")));
    }
    assert!(!script.write_is_recorded(1, "00007+"));
    script.watch(1, only("a"));
    assert!(dump(&script.world.engine, Cf::Journal).is_empty());
    assert!(script.write_is_recorded(1, "00007+"));

    script.watch(1, only("c"));
    script.time_ms += 2 * feed::RETENTION_MS;
    script.write_is_recorded(1, "b");
    assert!(dump(&script.world.engine, Cf::Journal).is_empty());
    script.watch(1, only("e"));
    assert_eq!(["c", "e"].map(|key| script.write_is_recorded(1, key)), [false, true]);
}
