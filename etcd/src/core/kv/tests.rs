//! Compares the evaluator with the model, and tests its checks and its use of memory.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::{
    FutureExt, TryStreamExt,
    executor::block_on,
    future::{BoxFuture, err, ok},
};
use quorate_proto::KeyRange;
use rand::{SeedableRng, rngs::SmallRng};

use super::{
    link::{Link, PREVIOUS, Reads},
    model::{Generator, LEASES, Model},
    sequence::{LeaseChanges, OneKey},
    view::{Page, Scan, SharedKeys},
    *,
};
use crate::core::{limits::MAX_TXN_OPS, record::Record};

/// Serves pages of at most three pairs, which also end at region boundaries.
impl Keys for Model {
    fn page(&self, mut range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>> {
        let mut pairs = Vec::from_iter(self.pairs.values().filter(|it| range.contains(&it.key)));
        let mut cuts = vec![Bytes::from("d"), Bytes::from("h")];
        if scan.reverse {
            pairs.reverse();
        }
        cuts.extend(
            pairs.get(scan.limit.min(3) - usize::from(scan.reverse)).map(|it| it.key.clone()),
        );
        let cuts =
            Vec::from_iter(cuts.into_iter().filter(|cut| range.can_split_at(cut))).into_iter();
        let rest =
            if scan.reverse { cuts.max() } else { cuts.min() }.map(|cut| match scan.reverse {
                true => KeyRange::new(std::mem::replace(&mut range.start, cut.clone()), cut),
                false => KeyRange::new(cut.clone(), std::mem::replace(&mut range.end, cut)),
            });
        let mut pairs =
            Vec::from_iter(pairs.into_iter().filter(|it| range.contains(&it.key)).cloned());
        pairs.iter_mut().filter(|_| !scan.with_values).for_each(|pair| pair.value.clear());
        ok(Page { pairs, rest }).boxed()
    }

    fn count(&self, range: KeyRange) -> BoxFuture<'_, Result<i64>> {
        ok(self.pairs.keys().filter(|key| range.contains(key)).count() as i64).boxed()
    }

    fn share(&self) -> SharedKeys {
        Arc::new(self.clone())
    }
}

impl View for Model {
    fn has_lease(&self, lease: i64) -> BoxFuture<'_, Result<bool>> {
        ok(LEASES.contains(&lease)).boxed()
    }

    fn historical<'a>(&'a self, _: &'a pb::RangeRequest) -> BoxFuture<'a, Result<SharedKeys>> {
        err(Error::Compacted).boxed()
    }
}

fn valid_txn(generator: &mut Generator, model: &Model) -> pb::TxnRequest {
    generator.revision = model.revision;
    std::iter::repeat_with(|| generator.txn(2))
        .find(|txn| check_txn(txn, MAX_TXN_OPS).is_ok())
        .expect("endless")
}

fn txn(operations: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn put(key: impl Into<Bytes>) -> Request {
    let (key, value) = (key.into(), Bytes::from_static(&[0; 1_000]));
    Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
}

fn delete(key: &'static str, end: &'static str) -> Request {
    let (key, range_end) = (key.into(), end.into());
    Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
}

fn whole(paged: Result<Paged<pb::TxnResponse>>) -> Result<pb::TxnResponse> {
    let memory = Budget::new(usize::MAX).reservation();
    block_on(Paged { memory, ..paged? }.whole(list::lists))
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

/// Returns 100 keys with values of 1,000 bytes, which were written in descending order.
fn filled() -> Model {
    let mut model = Model::default();
    (1..=100).rev().for_each(|key| drop(model.txn(&txn([put(vec![key])])).expect("a commit")));
    model
}

#[test]
fn transactions_match_the_model() {
    let mut tails = 0;
    for seed in 0..80 {
        // In odd seeds, all lists are tails, and a sorted batch has room for about three pairs.
        let budget = Budget::tiered(if seed % 2 == 0 { 1 << 20 } else { 100_000 });
        let mut others = budget.reservation();
        others.set(30_000);
        let allowance = || match seed % 2 {
            0 => Allowance::new(&budget),
            _ => Allowance::large(&budget, usize::MAX),
        };
        let mut generator = Generator { rng: SmallRng::seed_from_u64(seed), keys: 12, revision: 0 };
        let mut model = Model::default();
        for _ in 0..200 {
            let (request, before) = (valid_txn(&mut generator, &model), model.clone());
            let expected = model.txn(&request);
            let plan = block_on(Plan::new(&request, &before, allowance()));
            let response = plan.and_then(|plan| {
                assert_eq!(plan.write_order(), Vec::from_iter(&model.written), "seed {seed}");
                let mut pairs = before.pairs.clone();
                for (key, change) in plan.writes() {
                    let key = key.clone();
                    assert_eq!(
                        change.old_lease,
                        pairs.remove(&key).map(|it| it.lease),
                        "seed {seed}"
                    );
                    let pair =
                        change.record.map(|it| it.into_key_value(key.clone(), model.revision));
                    pairs.extend(pair.map(|pair| (key, pair)));
                }
                assert_eq!(pairs, model.pairs, "seed {seed}: {request:?}");
                let paged = block_on(plan.respond(&before, before.revision))?;
                assert_eq!(paged.has_written, !model.written.is_empty(), "seed {seed}");
                tails += paged.tails.len();
                whole(Ok(paged))
            });
            assert_eq!(response, expected, "seed {seed}: {request:?}");
        }
        assert_eq!(budget.used(), others.amount());
    }
    assert!(tails > 1_000, "only {tails} lists were read twice");
}

#[test]
fn a_sequence_equals_its_requests_one_at_a_time() {
    let (mut longest, mut attached) = (0, 0);
    for seed in 0..40 {
        let mut generator = Generator { rng: SmallRng::seed_from_u64(seed), keys: 1, revision: 0 };
        let mut model = Model::default();
        for _ in 0..40 {
            let requests = [(); 8].map(|()| valid_txn(&mut generator, &model));
            let (state, before) = (OneKey(model.pairs.values().next().cloned()), model.revision);
            let lease = |model: &Model| model.pairs.values().map(|it| it.lease).sum::<i64>();
            let announced = [&[][..], &[1], &[1, 2]][seed as usize % 3];
            let changes = LeaseChanges::Allowed { announced };
            let (sequence, mut held) =
                (state.clone().sequence(&requests, changes), vec![lease(&model)]);
            if sequence.values.is_empty() {
                let expected = (sequence.requests > 0).then_some(model.txn(&requests[0]));
                assert_eq!(state.read(&requests[0], before).map(whole), expected, "seed {seed}");
                continue;
            }
            longest = longest.max(sequence.values.len());
            let mut replay = state.replay((before + 1..).take(sequence.values.len()).collect());
            let mut values = sequence.values.into_iter();
            for request in &requests[..sequence.requests] {
                let old_lease = lease(&model);
                assert_eq!(whole(replay(request)), model.txn(request), "seed {seed}: {request:?}");
                let new_lease = lease(&model);
                if new_lease != old_lease {
                    let is_fenced =
                        sequence.attached.contains(&new_lease) && announced.contains(&new_lease);
                    assert!(new_lease == 0 || is_fenced, "seed {seed}: the index would be wrong");
                    attached += usize::from(is_fenced);
                    held.push(new_lease);
                }
                if !model.written.is_empty() {
                    let stored = values.next().expect("a value").map(|it| {
                        Record::decode(it)
                            .expect("a record")
                            .into_key_value("a".into(), model.revision)
                    });
                    assert_eq!(stored.as_ref(), model.pairs.values().next(), "seed {seed}");
                }
            }
            assert_eq!(values.next(), None, "seed {seed}");
            held.retain(|it| ![0, lease(&model)].contains(it));
            assert_eq!(BTreeSet::from_iter(sequence.left_leases), BTreeSet::from_iter(held));
        }
    }
    assert!(longest >= 4, "writes are not batched");
    assert!(attached > 10, "only {attached} keys were attached");
}

#[test]
fn a_sequence_that_uses_no_value_is_the_same_with_any() {
    let mut compared = 0;
    for seed in 0..40 {
        let mut generator = Generator { rng: SmallRng::seed_from_u64(seed), keys: 1, revision: 0 };
        let mut model = Model::default();
        for _ in 0..200 {
            let requests = [(); 3].map(|()| valid_txn(&mut generator, &model));
            let pair = model.pairs.values().next().cloned();
            let guessed = pair.clone().map(|it| pb::KeyValue { value: "wrong".into(), ..it });
            let [real, guessed] = [pair, guessed].map(|pair| {
                let sequence = OneKey(pair.clone()).sequence(&requests, LeaseChanges::Any);
                let commits = (model.revision + 1..).take(sequence.values.len().max(1)).collect();
                let mut replay = OneKey(pair).replay(commits);
                let responses = requests[..sequence.requests].iter().map(|it| whole(replay(it)));
                (sequence.uses_value, sequence.values, Vec::from_iter(responses))
            });
            if !guessed.0 {
                assert_eq!(guessed, real, "seed {seed}: {requests:?}");
                compared += usize::from(!real.1.is_empty() && !model.pairs.is_empty());
            }
            let _ = model.txn(&requests[0]);
        }
    }
    assert!(compared > 100, "only {compared} writes needed no value");
}

#[test]
fn links_with_distinct_secondaries_equal_their_requests_one_at_a_time() {
    let (key, budget, mut followers) = (Bytes::from("a"), Budget::tiered(1 << 24), 0);
    for seed in 0..20 {
        let mut generator = Generator { rng: SmallRng::seed_from_u64(seed), keys: 5, revision: 0 };
        let mut model = Model::default();
        for _ in 0..30 {
            model.txn(&txn([put("a")])).unwrap();
            let (snapshot, mut used, mut last) = (model.clone(), BTreeSet::new(), None::<Link>);
            let stored = &snapshot.pairs[&key];
            for number in 0..60 {
                let request = valid_txn(&mut generator, &model);
                let reads = Reads::new(key.clone(), number, &budget);
                let state = last.as_ref().map_or(Some(stored.clone()), |it| it.result(&key));
                drop(block_on(reads.plan(&request, Some(stored), Some(&snapshot))));
                let Some(mut link) = reads.link(&request, state.as_ref()) else { continue };
                if last.as_ref().is_some_and(|it| it.condition_for(&request, stored).is_none())
                    || link.secondaries.keys().any(|it| used.contains(it))
                {
                    continue;
                }
                followers += usize::from(last.is_some());
                used.extend(link.secondaries.into_keys());
                let pairs = link.plan.replaced_pairs().into_iter();
                pairs
                    .filter(|it| it.mod_revision == PREVIOUS)
                    .for_each(|it| it.mod_revision = model.revision);
                let response = whole(block_on(link.plan.respond(&model, model.revision)));
                assert_eq!(response, model.txn(&request), "seed {seed}: {request:?}");
                let written = link.record.map(|it| it.into_key_value(key.clone(), model.revision));
                assert_eq!(written.as_ref(), model.pairs.get(&key), "seed {seed}");
                last = reads.link(&request, state.as_ref());
            }
        }
    }
    assert!(followers > 200, "only {followers} links followed another");
}

#[test]
fn requests_are_checked_and_classified() {
    let nested = |operation| Request::RequestTxn(txn([operation]));
    let either = pb::TxnRequest { failure: txn([put("a")]).success, ..txn([put("a")]) };
    let many = |count| (0..count).map(|key: u8| put(vec![key]));
    for (request, expected) in [
        (txn([]), Ok(Footprint::ReadOnly)),
        (txn([Request::RequestTxn(either)]), Ok(Footprint::OneKey("a".into()))),
        (txn([put("a"), put("a")]), Err(Error::DuplicateKey)),
        (txn([put("a"), nested(put("a"))]), Err(Error::DuplicateKey)),
        (txn([put("b"), nested(delete("a", "c"))]), Err(Error::DuplicateKey)),
        (txn([nested(delete("a", "")), nested(put("a"))]), Err(Error::DuplicateKey)),
        (txn([nested(put("a")), nested(delete("a", ""))]), Ok(Footprint::OneKey("a".into()))),
        (txn([put("a"), delete("a", "\0")]), Ok(Footprint::ManyKeys)),
        (txn([put("c"), delete("a", "c")]), Ok(Footprint::ManyKeys)),
        (txn([delete("b", "c"), delete("a", "e"), put("d")]), Err(Error::DuplicateKey)),
        (txn([delete("a", "e"), delete("b", "c"), put("d")]), Err(Error::DuplicateKey)),
        (txn([delete("a", "c"), delete("b", "d"), put("d")]), Ok(Footprint::ManyKeys)),
        (txn([nested(put(""))]), Err(Error::EmptyKey)),
        (txn(many(128)), Ok(Footprint::ManyKeys)),
        (txn(many(129)), Err(Error::TooManyOps)),
        (txn([Request::RequestTxn(txn(many(128)))]), Err(Error::TooManyOps)),
    ] {
        assert_eq!(check_txn(&request, MAX_TXN_OPS), expected, "{request:?}");
    }
    for key in [vec![1; layout::MAX_KEY_BYTES + 1].into(), layout::order_key(b"a", 1)] {
        assert_eq!(
            check_txn(&txn([put(key)]), MAX_TXN_OPS).map_err(|it| it.code()),
            Err(Code::InvalidArgument)
        );
    }
}

#[test]
fn a_large_value_has_a_sequence_of_its_own() {
    let requests = [1, 7 << 20, 1].map(|bytes| {
        let value = vec![0; bytes].into();
        txn([Request::RequestPut(pb::PutRequest { key: "a".into(), value, ..Default::default() })])
    });
    let stored =
        pb::KeyValue { key: "a".into(), create_revision: 1, version: 1, ..Default::default() };
    for waiting in [&requests[..], &requests[1..]] {
        assert_eq!(OneKey(Some(stored.clone())).sequence(waiting, LeaseChanges::Any).requests, 1);
    }
}

#[test]
fn a_list_of_any_size_and_order_stays_within_the_budget() {
    let (mut model, budget) = (filled(), Budget::tiered(40_000));
    for (sort_target, sort_order) in (0..5).flat_map(|target| (0..3).map(move |it| (target, it))) {
        for (limit, keys_only) in [(0, false), (0, true), (2, false), (60, false), (100, true)] {
            let range =
                pb::RangeRequest { sort_target, sort_order, limit, keys_only, ..all_keys() };
            let request = txn([Request::RequestRange(range)]);
            let plan = block_on(Plan::new(&request, &model, Allowance::new(&budget))).unwrap();
            let mut paged = block_on(plan.respond(&model, model.revision)).unwrap();
            assert_eq!(paged.tails.is_empty(), limit == 2, "{request:?}");
            if let Some(mut tail) = paged.tails.remove(&0) {
                while let Some(page) = block_on(tail.next()).unwrap() {
                    assert!(budget.used() <= budget.capacity() / 8, "{request:?}");
                    list::lists(&mut paged.response)[0].extend(page);
                }
            }
            assert!(Ok(paged.response) == model.txn(&request), "{request:?}");
        }
    }
    assert_eq!(budget.used(), 0);
}

#[test]
fn a_list_is_served_while_others_have_all_the_memory() {
    let (mut model, budget) = (filled(), Budget::tiered(40_000));
    let mut others = budget.reservation();
    others.set(budget.capacity());
    let request = txn([Request::RequestRange(pb::RangeRequest { limit: 1, ..all_keys() })]);
    let plan = block_on(Plan::new(&request, &model, Allowance::new(&budget))).unwrap();
    assert_eq!(whole(block_on(plan.respond(&model, model.revision))), model.txn(&request));
}

#[test]
fn a_deletion_stops_at_the_end_of_its_memory() {
    let (model, budget) = (filled(), Budget::tiered(40_000));
    let run = |memory| {
        let plan = block_on(Plan::new(&txn([delete("\0", "\0")]), &model, memory)).unwrap();
        let deleted = Vec::from_iter(plan.writes().map(|(key, _)| key[0]));
        assert!(deleted.iter().copied().eq(1..=deleted.len() as u8));
        (deleted.len(), plan.rest.map(|key| key[0]))
    };
    assert_eq!(run(Allowance::new(&budget)), (7, Some(8)));
    assert_eq!(run(Allowance::large(&budget, 20_000)), (31, Some(32)));
    assert_eq!(run(Allowance::large(&budget, 70_000)), (100, None));
    assert_eq!(budget.used(), 0);
}

#[test]
fn the_chunks_of_a_stream_merge_to_the_range() {
    let (mut model, budget) = (filled(), Budget::tiered(40_000));
    let header = Some(pb::ResponseHeader { revision: model.revision, ..Default::default() });
    for (limit, count_only) in (-1..=100).map(|limit| (limit, false)).chain([(0, true)]) {
        let range = pb::RangeRequest { limit, count_only, ..all_keys() };
        let chunks = list::chunks(&range, model.share(), header, &budget);
        let chunks = chunks.map_ok(|it| it.range_response.unwrap()).try_collect();
        let mut chunks: Vec<_> = block_on(chunks).unwrap();
        assert!(chunks.iter().all(|it| it.kvs.is_empty() == count_only), "limit {limit}");
        let kvs = chunks.iter_mut().flat_map(|it| std::mem::take(&mut it.kvs)).collect();
        let merged = pb::RangeResponse { kvs, ..chunks.pop().unwrap() };
        assert!(chunks.is_empty() == count_only || (1..100).contains(&limit), "limit {limit}");
        assert!(chunks.iter().all(|it| *it == pb::RangeResponse::default()));
        let expected = model.txn(&txn([Request::RequestRange(range)])).unwrap().responses.remove(0);
        assert!(expected.response == Some(Response::ResponseRange(merged)), "limit {limit}");
    }
}
