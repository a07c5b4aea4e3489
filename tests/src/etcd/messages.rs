//! Converts between the history's types and etcd's messages.

use std::ops::Range;

use bytes::Bytes;
use quorate_etcd::core::error::{Code, Error};
use quorate_etcd::pb::compare::{CompareTarget, TargetUnion};
use quorate_etcd::pb::{self, request_op::Request, response_op::Response};

use super::history::{Failure, Reply, Step, Txn, only};

impl Txn {
    /// Returns the request. A single step without a guard uses its own RPC.
    pub fn encode(&self) -> Request {
        if let (None, [step]) = (&self.guard, &self.steps[..]) {
            return step.encode();
        }
        let operation = |step: &Step| pb::RequestOp { request: Some(step.encode()) };
        let compare = self.guard.iter().map(|(key, revision)| pb::Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(*revision)),
            ..Default::default()
        });
        Request::RequestTxn(pb::TxnRequest {
            compare: compare.collect(),
            success: self.steps.iter().map(operation).collect(),
            failure: self.guard.iter().map(|(key, _)| operation(&Step::get(only(key)))).collect(),
        })
    }
}

impl Step {
    fn encode(&self) -> Request {
        match self.clone() {
            Self::Get { keys, limit, revision } => {
                let (key, range_end) = encode_range(keys);
                let get = pb::RangeRequest { key, range_end, ..Default::default() };
                Request::RequestRange(pb::RangeRequest { limit, revision, ..get })
            }
            Self::Put { key, value, lease, prev_kv } => {
                let put = pb::PutRequest { key, value, lease, prev_kv, ..Default::default() };
                Request::RequestPut(put)
            }
            Self::Delete { keys } => {
                let (key, range_end) = encode_range(keys);
                let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
                Request::RequestDeleteRange(delete)
            }
        }
    }
}

/// Returns the `key` and `range_end` of a request.
pub(super) fn encode_range(keys: Range<Bytes>) -> (Bytes, Bytes) {
    if keys == only(&keys.start) { (keys.start, Bytes::new()) } else { (keys.start, keys.end) }
}

impl Reply {
    /// Converts a response that has only a header.
    pub fn from_header(header: Option<pb::ResponseHeader>) -> Self {
        Self { revision: header.unwrap_or_default().revision, ..Self::default() }
    }

    /// Converts the response to a renewal.
    pub fn from_keep_alive(response: &pb::LeaseKeepAliveResponse) -> Result<Self, Failure> {
        if response.ttl > 0 { Ok(Self::default()) } else { Err(Failure::LeaseNotFound) }
    }

    /// Converts the response to a KV request.
    pub fn from_kv(response: Response) -> Self {
        let (header, count, found) = match response {
            Response::ResponseRange(it) => (it.header, it.count, it.kvs),
            Response::ResponsePut(it) => {
                (it.header, it.prev_kv.is_some().into(), Vec::from_iter(it.prev_kv))
            }
            Response::ResponseDeleteRange(it) => (it.header, it.deleted, it.prev_kvs),
            Response::ResponseTxn(it) => {
                let steps = it.responses.into_iter().filter_map(|step| step.response);
                let found = steps.flat_map(|step| Self::from_kv(step).found).collect();
                return Self { guard_failed: !it.succeeded, found, ..Self::from_header(it.header) };
            }
        };
        Self { found: vec![(found, count)], ..Self::from_header(header) }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let text = format!("{error:?}");
        match error.code() {
            _ if error.is_undetermined() => Self::Unknown(text),
            _ if error == Error::Compacted => Self::Compacted,
            Code::NotFound => Self::LeaseNotFound,
            // The Lock service reports its errors as `Unknown`.
            Code::Unavailable | Code::ResourceExhausted | Code::Unknown => Self::Refused(text),
            _ => Self::Unexpected(text),
        }
    }
}
