//! A client that measures availability. It repeats each kind of operation on each region, through
//! the SDK with its default options, and records when each last succeeded.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::{join, join_all};
use quorate_client::simulation::{self, TxnLimits};
use quorate_client::{Client, ClientOptions, Isolation, ReadFrom, TxnResult};

use super::SINGLE_WRITER_MARKER;
use super::change_feed::FeedConsumer;
use crate::client::environment::SdkEnvironment;
use crate::client::host::SimHandle;

/// Number of regions that are probed. Region `n` holds the keys that start with `k00n`.
pub(crate) const PROBED_REGIONS: u64 = 3;
/// The longest pause between two operations of a probe.
pub(super) const MAX_PAUSE_MS: u64 = 600;

/// An operation that is repeated, with the number of its region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Probe {
    Put(u64),
    Get(u64),
    FollowerGet(u64),
    /// Writes to this region and the next.
    Transaction(u64),
    Feed,
}

/// The virtual time since which each probe has been waiting for a success.
pub(crate) type Waiting = Rc<RefCell<BTreeMap<Probe, u64>>>;

/// Runs all probes until the client is stopped.
pub(super) async fn run(sim: SimHandle, waiting: Waiting) {
    let environment = SdkEnvironment::new(&sim);
    let sdk = simulation::client(environment, ClientOptions::default(), TxnLimits::default());
    let (sim, sdk, waiting) = (&sim, &sdk, &waiting);
    let repeat = |probe: Probe| async move {
        while !sim.is_stopped() {
            waiting.borrow_mut().insert(probe, sim.now());
            while !attempt(sdk, probe).await && !sim.is_stopped() {
                sim.sleep(25).await;
            }
            waiting.borrow_mut().remove(&probe);
            sim.sleep(sim.random_below(MAX_PAUSE_MS)).await;
        }
    };
    let probes = (0..PROBED_REGIONS).flat_map(|region| {
        [
            Probe::Put(region),
            Probe::Get(region),
            Probe::FollowerGet(region),
            Probe::Transaction(region),
        ]
    });
    waiting.borrow_mut().insert(Probe::Feed, sim.now());
    let feed = FeedConsumer::probe(sdk.clone(), sim.clone(), Rc::clone(waiting));
    join(join_all(probes.map(repeat)), feed.run(None)).await;
}

async fn attempt(sdk: &Client, probe: Probe) -> bool {
    match probe {
        // The value fills a packet.
        Probe::Put(region) => {
            sdk.put(key(region, 'r'), Bytes::from_static(&[0; 1_500])).await.is_ok()
        }
        Probe::Get(region) => sdk.get(key(region, 'r')).await.is_ok(),
        Probe::FollowerGet(region) => {
            sdk.with_consistency(ReadFrom::Follower).get(key(region, 'r')).await.is_ok()
        }
        Probe::Transaction(region) => transact(sdk, region).await.is_ok(),
        Probe::Feed => unreachable!("the feed is one long operation"),
    }
}

async fn transact(sdk: &Client, region: u64) -> TxnResult<()> {
    let txn = sdk.with_isolation(Isolation::Snapshot).begin().await?;
    let value = Bytes::from(txn.start().as_u64().to_string());
    txn.put(key(region, 'a'), value.clone())?;
    txn.put(key((region + 1) % PROBED_REGIONS, 'b'), value)?;
    txn.commit().await.map(drop)
}

/// Returns a key that the other raw clients ignore.
fn key(region: u64, name: char) -> Bytes {
    format!("k{region:03}{}{name}", SINGLE_WRITER_MARKER as char).into()
}
