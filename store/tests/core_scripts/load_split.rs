//! Tests of splits by load: the store's background state machine (`Agent`) samples real requests,
//! and picks split keys that divide them evenly.

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::old_encodings::load_split_keys;
use quorate_proto::wire::kvrpcpb::{RawGetRequest, RawPutRequest};
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{Order, SplitStep, StoreOrders};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{PeerId, RegionId, Term, Tso, memcomparable};
use quorate_store::core::background::agent::{AgentEffect, AgentEvent};
use quorate_store::core::execution::read::TxnRead;
use quorate_store::core::mvcc::ReadAt;
use quorate_store::core::request::{ClientRequest, ReadStep};
use quorate_store::core::{AdmittedRead, RawScan, ReadMode, ReadPath};

use super::agent::{Script, describe, ids, reports};
use super::world::{World, context};

/// Number of requests in each sampling period.
const REQUESTS: u64 = 6_000;

fn key(number: u64) -> Bytes {
    format!("k{number:06}").into()
}

/// Sends requests to r1.
struct Client<'a> {
    world: &'a World,
    reads: ReadPath,
    permit: AdmittedRead,
}

impl<'a> Client<'a> {
    fn new(world: &'a World) -> Self {
        world.local(1).view().grant(Instant::from_millis(1_400), Instant::from_millis(1_300));
        let (reads, context) = (world.read_path(), Some(context(&world.region(1))));
        let request = RawGetRequest { context, key: key(0), ..Default::default() };
        let Some((_, Ok(ClientRequest::Read(read)))) =
            ClientRequest::parse(RequestCmd::RawGet(request))
        else {
            panic!("not a read");
        };
        let ReadStep::Execute(permit) = read.next(&reads, Instant::from_millis(1_000)) else {
            panic!("no lease");
        };
        Self { world, reads, permit }
    }

    fn get(&self, number: u64) {
        self.reads.get(&self.permit, &key(number), ReadMode::Blocking).unwrap();
    }

    fn batch_get(&self, number: u64) {
        self.reads.batch_get(&self.permit, &[key(number)], ReadMode::Blocking).unwrap();
    }

    fn scan(&self, number: u64) {
        let (start, end) = (key(number), key(999_999));
        let scan = RawScan { start, end, limit: 2, key_only: true, reverse: false };
        self.reads.scan(&self.permit, &scan, ReadMode::Blocking).unwrap();
    }

    fn txn_get(&self, number: u64) {
        let read = TxnRead::Get(ReadAt::new(Tso(20)), key(number));
        self.reads.txn_read(&self.permit, &read, ReadMode::Blocking).unwrap();
    }

    fn put(&self, number: u64) {
        let context = Some(context(&self.world.region(1)));
        let request =
            RawPutRequest { context, key: key(number), value: "v".into(), ..Default::default() };
        let Some((_, Ok(ClientRequest::Write(write)))) =
            ClientRequest::parse(RequestCmd::RawPut(request))
        else {
            panic!("not a write");
        };
        write.prepare(&self.world.directory(), 0).unwrap();
    }
}

fn by_load(load_parts: u32) -> SplitStep {
    SplitStep { load_parts, ..SplitStep::default() }
}

fn at_keys(keys: Vec<Bytes>) -> SplitStep {
    SplitStep { keys, ..SplitStep::default() }
}

/// Delivers placement's order to split r1.
fn order(script: &mut Script, operator_id: u64, step: SplitStep) -> Vec<AgentEffect> {
    let step = SplitStep { region_id: 1, epoch: Some(script.world.region(1).epoch.into()), ..step };
    let order = Order { operator_id, reason: String::new(), step: Some(Step::Split(step)) };
    script.step(AgentEvent::Orders(StoreOrders { orders: vec![order], ..StoreOrders::default() }))
}

/// Sends the [`REQUESTS`] requests of sampling period `index`, and lets that period pass.
fn run_period(
    script: &mut Script,
    index: u64,
    send: impl Fn(&Client<'_>, u64),
) -> Vec<AgentEffect> {
    let client = Client::new(&script.world);
    (index * REQUESTS..(index + 1) * REQUESTS).for_each(|number| send(&client, number));
    script.advance_ms(1_020)
}

fn refusal(effects: &[AgentEffect]) -> Option<String> {
    let mut refusals = reports(effects).into_iter().flat_map(|report| &report.refusals);
    refusals.next().map(|refusal| refusal.reason.clone())
}

fn asks_for_ids(effects: &[AgentEffect]) -> Option<usize> {
    effects.iter().find_map(|effect| match effect {
        AgentEffect::AskSplit(_, count) => Some(*count),
        _ => None,
    })
}

/// Orders a split of r1 into three parts under a load. Returns the new boundaries, or the refusal.
fn split(mut script: Script, send: impl Fn(&Client<'_>, u64)) -> Result<Vec<Bytes>, String> {
    order(&mut script, 9, by_load(3));
    let mut effects = run_period(&mut script, 0, &send);
    // A repeated order does not restart the sampling.
    effects.extend(order(&mut script, 9, at_keys(load_split_keys(3))));
    effects.extend(run_period(&mut script, 1, &send));
    if let Some(why) = refusal(&effects) {
        return Err(why);
    }
    let count = asks_for_ids(&effects).unwrap() as u64;
    let proposed = script.step(AgentEvent::SplitIds(RegionId(1), Ok(ids(count))));
    script.apply(proposed);
    Ok((100..100 + count).map(|id| script.world.region(id).range.end.clone()).collect())
}

/// Asserts that each boundary is within `tolerance` keys of the expected one.
#[track_caller]
fn assert_near(found: &[Bytes], expected: [u64; 2], tolerance: u64) {
    assert_eq!(found.len(), 2, "{found:?}");
    for (found, expected) in found.iter().zip(expected) {
        let range = key(expected - tolerance)..=key(expected + tolerance);
        assert!(range.contains(found), "{found:?} is not in {range:?}");
    }
}

#[test]
fn uniform_load_is_split_evenly_for_each_kind_of_request() {
    // The keys repeat every 256 requests, which would bias a sampler that takes every nth request.
    let kinds: [fn(&Client<'_>, u64); 3] =
        [|it, n| it.get(n % 256), |it, n| it.batch_get(n % 256), |it, n| it.put(n % 256)];
    for send in kinds {
        assert_near(&split(Script::connected(), send).unwrap(), [85, 171], 16);
    }

    let mut script = Script::connected();
    for number in 0..9 {
        script.world.put(1, &format!("k{number:06}"), "v");
    }
    assert_near(&split(script, |client, n| client.scan(n % 9)).unwrap(), [3, 6], 1);

    let boundaries = split(Script::connected(), |client, n| client.txn_get(n % 256)).unwrap();
    let decode = |key: &Bytes| Bytes::from(memcomparable::decode(key).unwrap());
    assert_near(&boundaries.iter().map(decode).collect::<Vec<_>>(), [85, 171], 16);
}

#[test]
fn skewed_load_is_split_by_cost() {
    // Writes to keys 0 to 99 cost eight times as much as the reads of keys 100 to 199.
    let mixed = |client: &Client<'_>, n: u64| match n % 200 {
        n @ 0..100 => client.put(n),
        n => client.get(n),
    };
    assert_near(&split(Script::connected(), mixed).unwrap(), [37, 75], 10);

    // A key with two thirds of the load gets a region of its own.
    let skewed =
        |client: &Client<'_>, n: u64| client.get(if n.is_multiple_of(3) { n % 100 } else { 50 });
    assert_near(&split(Script::connected(), skewed).unwrap(), [50, 51], 2);
}

#[test]
fn load_that_no_split_divides_is_refused() {
    let why = |send: fn(&Client<'_>, u64)| split(Script::connected(), send).unwrap_err();
    assert_eq!(why(|client, _| client.put(7)), "a single key takes most of the load");
    let mostly_one_key =
        why(|client, n| client.get(if n.is_multiple_of(11) { n % 100 } else { 50 }));
    assert_eq!(mostly_one_key, "a single key takes most of the load");
    assert!(why(|client, n| client.put(n)).starts_with("the load moves through the keys"));
    assert!(why(|client, n| client.put(900_000 - n)).starts_with("the load moves"));
    assert!(why(|_, _| ()).starts_with("too few requests"));
}

#[test]
fn sampling_yields_to_other_changes_of_the_region() {
    let uniform = |client: &Client<'_>, n: u64| client.get(n % 256);

    // A manually requested split.
    let mut script = Script::connected();
    order(&mut script, 9, by_load(3));
    run_period(&mut script, 0, uniform);
    assert_eq!(describe(&order(&mut script, 10, at_keys(vec!["b".into()]))), ["ask to split r1 1"]);
    let effects = run_period(&mut script, 1, uniform);
    assert_eq!((asks_for_ids(&effects), refusal(&effects)), (None, None));

    // A split by size, which placement must not mistake for the one that it ordered.
    let mut script = Script::connected();
    for number in 0..20 {
        script.world.put(1, &format!("k{number:06}"), "v");
    }
    order(&mut script, 9, by_load(3));
    assert_eq!(refusal(&script.advance_ms(2_100)).unwrap(), "the region is already being split");

    // A new leader, to which placement sends the order again.
    let mut script = Script::connected();
    order(&mut script, 9, by_load(3));
    run_period(&mut script, 0, uniform);
    script.world.local(1).view().set_leader(Term(7), Some(PeerId(12)));
    let effects = script.advance_ms(2_000);
    assert_eq!((asks_for_ids(&effects), refusal(&effects)), (None, None));
}

#[test]
fn reads_weigh_by_their_size() {
    let mut script = Script::connected();
    for number in 0..9 {
        script.world.put(1, &format!("k{number:06}"), &"v".repeat(100_000));
    }
    let client = Client::new(&script.world);
    client.get(0);
    client.batch_get(1);
    // This scan returns only keys.
    client.scan(2);
    assert_eq!(script.world.local(1).stats().read_bytes() / 1_000, 200);
    drop(client);
    assert_near(&split(script, |client, n| client.get(n % 27)).unwrap(), [3, 6], 1);
}

#[test]
fn sampling_is_extended_if_requests_are_rare() {
    let mut script = Script::connected();
    order(&mut script, 9, by_load(3));
    let nine = |client: &Client<'_>, n| (n..9).take(1).for_each(|n| client.get(n));
    let effects: Vec<_> = (0..8).flat_map(|_| run_period(&mut script, 0, nine)).collect();
    assert_eq!((refusal(&effects), asks_for_ids(&effects)), (None, Some(2)));
}
