//! A client that follows one watch across gateways, and resumes after the last header it received.
//!
//! Each of its streams also carries a short-lived watch from another revision, so that progress
//! requests meet watches at different positions.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use quorate_etcd::pb::watch_request::RequestUnion;
use quorate_etcd::pb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};

use super::history::{Delivery, Watch, all_keys};
use super::messages::encode_range;
use super::workload::{Activity, Workload};

const RESUMED_ID: i64 = 1;
const SHORT_LIVED_ID: i64 = 2;
/// The id of a progress notification for all watches of a stream.
const BROADCAST_ID: i64 = -1;

pub(super) struct Watcher<'a> {
    load: &'a Workload,
    number: usize,
    /// The index of its resumed watch in the history.
    index: usize,
    /// The indexes of the watches that the current stream has confirmed, by id.
    active: BTreeMap<i64, usize>,
}

impl<'a> Watcher<'a> {
    /// Adds a watch to the history. That of watcher 0 covers all keys.
    pub(super) fn new(load: &'a Workload, number: usize, after: i64) -> Self {
        let keys = if number == 0 { all_keys() } else { load.random_range() };
        load.positions[number].store(after, Relaxed);
        let index = add(&mut load.history.lock().watches, Watch::new(keys, after));
        Self { load, number, index, active: BTreeMap::new() }
    }

    pub(super) async fn run(mut self) {
        loop {
            self.follow_stream().await;
            let max_ms = if self.load.once_in(8) { 1_500 } else { 100 };
            self.load.endpoints.sleep(1 + self.load.random_below(max_ms)).await;
        }
    }

    /// Reads one stream for a few seconds, or until it fails.
    async fn follow_stream(&mut self) {
        let load = self.load;
        let (requests, receiver) = mpsc::unbounded();
        // If the stream has failed, its responses end too.
        let send =
            |request| drop(requests.unbounded_send(WatchRequest { request_union: Some(request) }));
        let keys = load.history.lock().watches[self.index].keys.clone();
        send(create(RESUMED_ID, keys, load.positions[self.number].load(Relaxed) + 1));
        let (keys, start) =
            (load.random_range(), if load.once_in(3) { 0 } else { load.recent_revision() });
        send(create(SHORT_LIVED_ID, keys.clone(), start));
        self.active.clear();
        let mut responses = load.endpoints.watch(load.random_gateway(), receiver);
        for _ in 0..=load.random_below(16) {
            let mut interval =
                responses.by_ref().take_until(load.endpoints.sleep(load.random_below(500)));
            while let Some(response) = interval.next().await {
                if !response.is_ok_and(|response| self.record(response, &keys, start)) {
                    return;
                }
            }
            if interval.take_result().is_none() {
                return;
            }
            send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        }
    }

    /// Returns false if the resumed watch has ended. `keys` and `start` describe the other one.
    fn record(&mut self, response: WatchResponse, keys: &Range<Bytes>, start: i64) -> bool {
        let (id, revision) = (response.watch_id, response.header.unwrap_or_default().revision);
        let watches = &mut self.load.history.lock().watches;
        if response.canceled {
            if let Some(index) = self.active.remove(&id)
                && response.compact_revision > 0
            {
                watches[index].is_compacted = true;
                if id == RESUMED_ID {
                    let keys = watches[index].keys.clone();
                    self.index = add(watches, Watch::new(keys, response.compact_revision - 1));
                }
            }
        } else if response.created {
            let after = if start == 0 { revision } else { start - 1 };
            let index = if id == RESUMED_ID {
                self.index
            } else {
                add(watches, Watch::new(keys.clone(), after))
            };
            watches[index].connections += 1;
            self.active.insert(id, index);
        } else {
            assert!(
                id == BROADCAST_ID || self.active.contains_key(&id),
                "no watch for {response:?}"
            );
            for (_, index) in self.active.iter().filter(|it| [*it.0, BROADCAST_ID].contains(&id)) {
                let (time, events) = (self.load.endpoints.now(), response.events.clone());
                watches[*index].deliveries.push(Delivery { time, revision, events });
            }
            if id == RESUMED_ID && !response.events.is_empty() {
                self.load.count_success(Activity::Watch);
            }
        }
        self.load.positions[self.number].store(watches[self.index].position(), Relaxed);
        !response.canceled || id == SHORT_LIVED_ID
    }
}

fn add(watches: &mut Vec<Watch>, watch: Watch) -> usize {
    watches.push(watch);
    watches.len() - 1
}

fn create(watch_id: i64, keys: Range<Bytes>, start_revision: i64) -> RequestUnion {
    let (key, range_end) = encode_range(keys);
    RequestUnion::CreateRequest(WatchCreateRequest {
        key,
        range_end,
        start_revision,
        watch_id,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    })
}
