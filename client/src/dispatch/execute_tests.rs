//! Tests of the retry loop in virtual time, against one region with scripted stores.

use futures::{FutureExt, executor::block_on};
use parking_lot::Mutex;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::{errorpb, metapb};
use quorate_proto::{StoreId, Tso};

use super::*;
use crate::{
    base::{limits::TxnLimits, options::ClientOptions},
    dispatch::client::Client,
    placement::RegionInfo,
    transport::environment::{Environment, SendError},
};

type Reply = Result<kvrpcpb::RawPutResponse, SendError>;

struct ScriptedStores<F> {
    origin: Instant,
    time: Mutex<Duration>,
    /// The time of each attempt.
    attempts: Mutex<Vec<Duration>>,
    /// Returns the reply of a store to the attempt with the given index.
    reply: F,
}

fn peer(store_id: u64) -> metapb::Peer {
    metapb::Peer { id: 10 + store_id, store_id, ..Default::default() }
}

impl<F: Fn(StoreId, usize) -> Reply + Send + Sync> Environment for ScriptedStores<F> {
    fn now(&self) -> Instant {
        self.origin + *self.time.lock()
    }

    fn wall_ms(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        7
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        async move { *self.time.lock() += duration }.boxed()
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {
        panic!("a put has no background task");
    }

    fn send(
        &self,
        store: StoreId,
        _: RequestCmd,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ResponseCmd, SendError>> {
        let mut attempts = self.attempts.lock();
        let reply = (self.reply)(store, attempts.len());
        attempts.push(*self.time.lock());
        if reply == Err(SendError::TimedOut) {
            *self.time.lock() = deadline - self.origin;
        }
        std::future::ready(reply.map(ResponseCmd::RawPut)).boxed()
    }

    fn timestamps(&self, _: u32, _: Duration) -> BoxFuture<'_, Result<Tso>> {
        panic!("a put needs no timestamp");
    }

    fn region(&self, _: Bytes, _: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        let region = Region::try_from(metapb::Region {
            id: 1,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: (1..=3).map(peer).collect(),
            ..Default::default()
        });
        let region = region.expect("the region is valid");
        std::future::ready(Ok(RegionInfo { leader: Some(region.peers[0]), region })).boxed()
    }

    fn region_below(&self, end: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        self.region(end, deadline)
    }
}

/// Runs a put. Returns its result, and the times of its attempts followed by that of its end.
fn put(
    reply: impl Fn(StoreId, usize) -> Reply + Send + Sync + 'static,
) -> (Result<()>, Vec<Duration>) {
    let (time, attempts) = Default::default();
    let stores = Arc::new(ScriptedStores { origin: Instant::now(), time, attempts, reply });
    let (io, options) = (Io::Simulated(stores.clone()), ClientOptions::default().clamped());
    let client = Client::new(io, Arc::default(), options, TxnLimits::default());
    let result = block_on(client.put("key", "value"));
    let mut times = stores.attempts.lock().clone();
    times.push(*stores.time.lock());
    (result, times)
}

fn refusal(error: errorpb::Error) -> Reply {
    Ok(kvrpcpb::RawPutResponse { region_error: Some(error.into()), ..Default::default() })
}

#[test]
fn attempts_are_at_most_20_ms_apart_during_an_election() {
    for dead_leader in [None, Some(peer(1))] {
        let (result, times) = put(move |store, attempt| match attempt {
            _ if dead_leader.is_some_and(|dead| dead.store_id == store.0) => {
                Err(SendError::Unreachable)
            }
            0..300 => {
                let not_leader = Some(errorpb::NotLeader { region_id: 1, leader: dead_leader });
                refusal(errorpb::Error { not_leader, ..Default::default() })
            }
            _ => Ok(Default::default()),
        });
        assert_eq!(result, Ok(()));
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= Duration::from_millis(20)));
        assert!(times[300] > Duration::from_millis(300), "the client did not back off");
    }
}

#[test]
fn a_lost_quorum_fails_within_4_s() {
    // The cached leader is down, and the next store reports the loss.
    let (result, times) = put(|store, _| match store.0 {
        1 => Err(SendError::Unreachable),
        _ => {
            let mut error = errorpb::Error::default();
            error.no_quorum.get_or_insert_default().silent_store_ids = vec![1, 3];
            refusal(error)
        }
    });
    assert!(matches!(result, Err(Error::NoQuorum { .. })), "{result:?}");
    assert!(times.iter().all(|time| *time < Duration::from_secs(4)), "{times:?}");
}

fn no_quorum(silent_store_ids: Vec<u64>) -> Reply {
    let message = "no quorum".to_owned();
    let mut error = errorpb::Error { message, ..Default::default() };
    error.no_quorum.get_or_insert_default().silent_store_ids = silent_store_ids;
    refusal(error)
}

#[test]
fn an_isolated_store_is_left_although_placement_names_it() {
    for election_attempts in [0, 10] {
        let (result, times) = put(move |store, attempt| match store.0 {
            1 => no_quorum(vec![2, 3]),
            3 if attempt > election_attempts => Ok(Default::default()),
            _ => refusal(errorpb::Error {
                not_leader: Some(Default::default()),
                ..Default::default()
            }),
        });
        assert_eq!(result, Ok(()));
        assert!(times.iter().all(|time| *time < Duration::from_secs(2)), "{times:?}");
    }
}

#[test]
fn a_refusal_after_a_lost_attempt_is_undetermined() {
    for reason in ["quota exceeded", "shop lacks the role write"] {
        let refused =
            move || Ok(kvrpcpb::RawPutResponse { region_error: None, error: reason.to_owned() });
        assert!(matches!(put(move |_, _| refused()).0, Err(Error::Refused { .. })));
        for loss in [SendError::Disconnected, SendError::TimedOut] {
            let (result, _) =
                put(move |_, attempt| if attempt == 0 { Err(loss) } else { refused() });
            let error = result.expect_err("the retry is refused");
            assert!(error.is_undetermined() && error.to_string().contains(reason), "{error}");
        }
    }
}

#[test]
fn a_follower_read_does_not_repeat_the_replica_that_has_just_failed() {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&asked);
    let reply = move |store: StoreId, _: usize| -> Reply {
        log.lock().push(store.0);
        Err(SendError::TimedOut)
    };
    let (time, attempts) = Default::default();
    let stores = Arc::new(ScriptedStores { origin: Instant::now(), time, attempts, reply });
    let (io, options) = (Io::Simulated(stores.clone()), ClientOptions::default());
    let client = Client::new(io, Arc::default(), options, TxnLimits::default());
    let limit = Duration::from_secs(5);
    let client = client.with_consistency(ReadFrom::Follower).until(Some(stores.origin + limit));
    assert!(matches!(block_on(client.get("key")), Err(Error::Timeout { .. })));
    assert_eq!((asked.lock().clone(), *stores.time.lock()), (vec![2, 3, 1], limit));
}
