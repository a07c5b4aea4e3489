//! A plain model of etcd's KV semantics, which works on whole maps, and random requests for it.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::{RngExt, rngs::SmallRng};

use crate::{
    core::error::{Error, Result},
    pb::{self, compare::TargetUnion, request_op::Request, response_op::Response},
};

/// The leases that exist.
pub(super) const LEASES: [i64; 2] = [1, 2];

#[derive(Clone, Default)]
pub(super) struct Model {
    pub(super) pairs: BTreeMap<Bytes, pb::KeyValue>,
    pub(super) revision: i64,
    /// The keys that the last transaction wrote, in order.
    pub(super) written: Vec<Bytes>,
}

impl Model {
    pub(super) fn txn(&mut self, txn: &pb::TxnRequest) -> Result<pb::TxnResponse> {
        self.written.clear();
        let mut next = self.clone();
        let response = next.branch(txn, self)?;
        *self = next;
        Ok(pb::TxnResponse { header: self.header(), ..response })
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.revision, ..Default::default() })
    }

    fn select(&self, key: &Bytes, end: &Bytes) -> Vec<pb::KeyValue> {
        let selects = |it: &Bytes| match end[..] {
            [] => it == key,
            [0] => it >= key,
            _ => it >= key && it < end,
        };
        self.pairs.values().filter(|pair| selects(&pair.key)).cloned().collect()
    }

    fn holds(&self, compare: &pb::Compare) -> bool {
        let operand = compare.target_union.as_ref().expect("an operand");
        let mut pairs = self.select(&compare.key, &compare.range_end);
        if pairs.is_empty() && matches!(operand, TargetUnion::Value(_)) {
            return false;
        }
        pairs.resize(pairs.len().max(1), pb::KeyValue::default());
        pairs.iter().all(|pair| {
            let order = match operand {
                TargetUnion::Version(it) => pair.version.cmp(it),
                TargetUnion::CreateRevision(it) => pair.create_revision.cmp(it),
                TargetUnion::ModRevision(it) => pair.mod_revision.cmp(it),
                TargetUnion::Value(it) => pair.value.cmp(it),
                TargetUnion::Lease(it) => pair.lease.cmp(it),
            };
            [order.is_eq(), order.is_gt(), order.is_lt(), order.is_ne()][compare.result as usize]
        })
    }

    fn branch(&mut self, txn: &pb::TxnRequest, before: &Self) -> Result<pb::TxnResponse> {
        let succeeded = txn.compare.iter().all(|compare| before.holds(compare));
        let (mut responses, commit) = (Vec::new(), before.revision + 1);
        for operation in if succeeded { &txn.success } else { &txn.failure } {
            let response = Some(match operation.request.as_ref().expect("an operation") {
                Request::RequestRange(it) => Response::ResponseRange(self.range(it)),
                Request::RequestPut(it) => Response::ResponsePut(self.put(it, commit)?),
                Request::RequestDeleteRange(it) => {
                    Response::ResponseDeleteRange(self.delete(it, commit))
                }
                Request::RequestTxn(it) => Response::ResponseTxn(self.branch(it, before)?),
            });
            responses.push(pb::ResponseOp { response });
        }
        Ok(pb::TxnResponse { header: Some(Default::default()), succeeded, responses })
    }

    fn range(&self, range: &pb::RangeRequest) -> pb::RangeResponse {
        let mut kvs = self.select(&range.key, &range.range_end);
        let count = kvs.len() as i64;
        let limit = if range.limit > 0 { range.limit as usize } else { kvs.len() };
        let (min, max) = (range.min_mod_revision, range.max_create_revision);
        if (range.sort_order, min, max) == (0, 0, 0) {
            kvs.truncate(limit + 1);
        }
        kvs.retain(|it| it.mod_revision >= min && (max == 0 || it.create_revision <= max));
        kvs.retain(|_| !range.count_only);
        let rank = |it: &pb::KeyValue| match range.sort_target {
            0 => (0, it.key.clone()),
            4 => (0, it.value.clone()),
            n => ([it.version, it.create_revision, it.mod_revision][n as usize - 1], Bytes::new()),
        };
        match range.sort_order {
            2 => kvs.sort_by_key(|it| std::cmp::Reverse(rank(it))),
            _ => kvs.sort_by_key(rank),
        }
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        for pair in kvs.iter_mut().filter(|_| range.keys_only) {
            pair.value.clear();
            pair.lease *= i64::from(range.sort_target == 4);
        }
        pb::RangeResponse { header: self.header(), kvs, more, count }
    }

    fn put(&mut self, put: &pb::PutRequest, commit: i64) -> Result<pb::PutResponse> {
        let previous = self.pairs.get(&put.key).cloned();
        if put.lease != 0 && !LEASES.contains(&put.lease) {
            return Err(Error::LeaseNotFound);
        }
        if previous.is_none() && (put.ignore_value || put.ignore_lease) {
            return Err(Error::KeyNotFound);
        }
        let new =
            pb::KeyValue { key: put.key.clone(), create_revision: commit, ..Default::default() };
        let pair = self.pairs.entry(put.key.clone()).or_insert(new);
        (pair.version, pair.mod_revision, self.revision) = (pair.version + 1, commit, commit);
        if !put.ignore_value {
            pair.value = put.value.clone();
        }
        if !put.ignore_lease {
            pair.lease = put.lease;
        }
        self.written.push(put.key.clone());
        Ok(pb::PutResponse { header: self.header(), prev_kv: previous.filter(|_| put.prev_kv) })
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest, commit: i64) -> pb::DeleteRangeResponse {
        let mut prev_kvs = self.select(&delete.key, &delete.range_end);
        let deleted = prev_kvs.len() as i64;
        for pair in &prev_kvs {
            self.pairs.remove(&pair.key);
            self.written.push(pair.key.clone());
            self.revision = commit;
        }
        prev_kvs.retain(|_| delete.prev_kv);
        pb::DeleteRangeResponse { header: self.header(), deleted, prev_kvs }
    }
}

/// Generates requests on `keys` keys. With one key, they use no ranges.
pub(super) struct Generator {
    pub(super) rng: SmallRng,
    pub(super) keys: u8,
    /// The revision near which comparisons and filters lie.
    pub(super) revision: i64,
}

impl Generator {
    pub(super) fn txn(&mut self, depth: u32) -> pb::TxnRequest {
        pb::TxnRequest {
            compare: (0..self.below(3)).map(|_| self.compare()).collect(),
            success: (0..self.below(5)).map(|_| self.operation(depth)).collect(),
            failure: (0..self.below(4)).map(|_| self.operation(depth)).collect(),
        }
    }

    fn operation(&mut self, depth: u32) -> pb::RequestOp {
        let (key, range_end, prev_kv) = (self.key(), self.range_end(), self.one_in(2));
        let request = Some(match self.below(12) {
            0 if depth > 0 => Request::RequestTxn(self.txn(depth - 1)),
            1 => Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv }),
            ..7 => {
                let (ignore_value, ignore_lease) = (self.one_in(12), self.one_in(12));
                let value = if ignore_value { Bytes::new() } else { self.value() };
                let lease = if !ignore_lease && self.one_in(4) { self.below(4) } else { 0 };
                let put = pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease };
                Request::RequestPut(put)
            }
            _ => Request::RequestRange(pb::RangeRequest {
                key,
                range_end,
                limit: self.below(5) - 1,
                sort_order: self.below(3) as i32,
                sort_target: self.below(5) as i32,
                keys_only: self.one_in(4),
                count_only: self.one_in(8),
                min_mod_revision: self.revision() * i64::from(self.one_in(5)),
                max_create_revision: self.revision() * i64::from(self.one_in(5)),
                ..Default::default()
            }),
        });
        pb::RequestOp { request }
    }

    fn compare(&mut self) -> pb::Compare {
        let (target, result) = (self.below(5) as i32, self.below(4) as i32);
        let target_union = Some(match target {
            0 => TargetUnion::Version(self.below(4)),
            1 => TargetUnion::CreateRevision(self.revision()),
            2 => TargetUnion::ModRevision(self.revision()),
            3 => TargetUnion::Value(self.value()),
            _ => TargetUnion::Lease(self.below(3)),
        });
        pb::Compare { result, target, key: self.key(), range_end: self.range_end(), target_union }
    }

    fn key(&mut self) -> Bytes {
        vec![b'a' + self.rng.random_range(0..self.keys)].into()
    }

    fn range_end(&mut self) -> Bytes {
        match self.below(3) {
            1 if self.keys > 1 => "\0".into(),
            2 if self.keys > 1 => self.key(),
            _ => Bytes::new(),
        }
    }

    fn value(&mut self) -> Bytes {
        "v".repeat(self.below(3) as usize).into()
    }

    fn revision(&mut self) -> i64 {
        self.revision + 3 - self.below(10)
    }

    fn one_in(&mut self, chances: i64) -> bool {
        self.below(chances) == 0
    }

    fn below(&mut self, end: i64) -> i64 {
        self.rng.random_range(0..end)
    }
}
