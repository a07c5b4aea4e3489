//! Checks that gateways can hold the source's data, and that its clients can write it again.

use prost::Message as _;
use quorate_proto::key::display;

use super::Failure;
use super::source::{ALL, Source};
use crate::core::epoch::refusal;
use crate::core::error::Result;
use crate::core::kv::check_pair;
use crate::core::limits::{Limits, MIN_MEMORY_MIB};
use crate::core::revision::Spacing;
use crate::pb::{self, request_op::Request};

/// The number of unstorable keys that an error names.
const NAMED_KEYS: usize = 10;
/// Room for the rest of a transaction that writes the largest value.
const MARGIN_BYTES: usize = 64 << 10;

/// Reads the whole source, and fails with all that exceeds the limits.
pub(super) async fn check_source(source: &mut Source) -> Result<(), Failure> {
    let (mut findings, mut next) = (Findings::new(source.limits), Some(ALL));
    while let Some(start) = next {
        let page = source.page(&start).await?;
        page.kvs.iter().for_each(|kv| findings.add_pair(kv));
        next = page.kvs.last().filter(|_| page.more).map(|kv| quorate_client::only(&kv.key).end);
    }
    check_totals(source, findings).await
}

/// Adds the source's revision and its number of leases to `findings`, and fails if there are any.
pub(super) async fn check_totals(source: &Source, mut findings: Findings) -> Result<(), Failure> {
    findings.revision = source.header().await?.revision;
    findings.spacing = source.spacing;
    findings.leases = source.lease_ids().await?.len();
    Ok(findings.verdict()?)
}

/// Checks the pairs that are about to be copied.
pub(super) fn check_pairs<'a>(
    limits: Limits,
    pairs: impl IntoIterator<Item = &'a pb::KeyValue>,
) -> Result<()> {
    let mut findings = Findings::new(limits);
    pairs.into_iter().for_each(|kv| findings.add_pair(kv));
    findings.verdict()
}

/// The extremes of the source's data.
#[derive(Default)]
pub(super) struct Findings {
    limits: Limits,
    /// The number of pairs that no setting admits, and the reasons for the first ones.
    unstorable: (usize, Vec<String>),
    /// The size of the largest put that exceeds the limit, and its key.
    largest: Option<(usize, String)>,
    leases: usize,
    revision: i64,
    spacing: Spacing,
}

impl Findings {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    fn add_pair(&mut self, kv: &pb::KeyValue) {
        let name = || display(&kv.key[..kv.key.len().min(128)]).to_string();
        if let Err(reason) = check_pair(&kv.key, &kv.value) {
            let (count, reasons) = &mut self.unstorable;
            *count += 1;
            if reasons.len() < NAMED_KEYS {
                reasons.push(format!("{} ({reason})", name()));
            }
            return;
        }
        let bytes = put_bytes(kv);
        if bytes > self.largest.as_ref().map_or(self.limits.request.max_bytes, |(most, _)| *most) {
            self.largest = Some((bytes, name()));
        }
    }

    fn verdict(self) -> Result<()> {
        let Self { limits, unstorable: (count, reasons), largest, leases, revision, spacing } =
            self;
        let mut problems = Vec::new();
        if count > 0 {
            problems.push(format!(
                "{count} of its keys cannot be stored, so delete or shorten them in the source: {}",
                reasons.join(", ")
            ));
        }
        if let Some((bytes, key)) = largest {
            problems.push(format!(
                "a put of {key} has {bytes} bytes, over the limit of {}, so pass \
                 --max-request-bytes={enough} to this command and to every gateway (in a node, \
                 --etcd-max-request-bytes={enough})",
                limits.request.max_bytes,
                enough = (bytes + MARGIN_BYTES).next_multiple_of(1 << 20),
            ));
        }
        if leases >= limits.leases {
            let per_mib = Limits::for_memory_mib(MIN_MEMORY_MIB).leases / MIN_MEMORY_MIB as usize;
            problems.push(format!(
                "it has {leases} leases, and the limit is {}, so give every gateway {enough} MiB of \
                 memory and pass --gateway-memory-mib={enough} to this command",
                limits.leases,
                enough = (2 * leases).div_ceil(per_mib),
            ));
        }
        let highest = spacing.max_start();
        if revision > highest {
            let fine = if revision > Spacing::Fine.max_start() {
                ""
            } else {
                "pass --fine-revisions, or "
            };
            problems.push(format!(
                "its revision {revision} is over the limit of {highest}, so {fine}copy its keys with \
                 `etcdctl make-mirror`, which gives them new revisions"
            ));
        }
        if problems.is_empty() {
            return Ok(());
        }
        Err(refusal(format!("the source exceeds the gateways' limits: {}", problems.join("; "))))
    }
}

/// Returns the size that a gateway checks when a client puts this pair.
fn put_bytes(kv: &pb::KeyValue) -> usize {
    let (key, value, lease) = (kv.key.clone(), kv.value.clone(), kv.lease);
    let put = Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() });
    let success = vec![pb::RequestOp { request: Some(put) }];
    pb::TxnRequest { success, ..Default::default() }.encoded_len()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::core::{layout, limits::RequestLimits};

    fn pair(key: impl Into<Bytes>, bytes: usize) -> pb::KeyValue {
        pb::KeyValue { key: key.into(), value: vec![0; bytes].into(), ..Default::default() }
    }

    #[test]
    fn the_advised_request_limit_admits_the_largest_value() {
        let pairs = [pair("a", 2_000_000), pair("largest", 3 << 20), pair("z", 2 << 20)];
        let text = check_pairs(Limits::default(), &pairs).unwrap_err().to_string();
        assert!(text.contains("largest") && text.contains("--max-request-bytes=4194304"), "{text}");
        let advised = RequestLimits { max_bytes: 4_194_304, ..RequestLimits::DEFAULT };
        assert_eq!(check_pairs(Limits::default().with_request(advised), &pairs), Ok(()));
    }

    #[test]
    fn one_error_names_every_exceeded_limit() {
        let limits = Limits::default().with_request(RequestLimits::HIGHEST);
        let mut findings = Findings {
            leases: 300_000,
            revision: Spacing::Default.max_revision(),
            ..Findings::new(limits)
        };
        for kv in
            [pair(vec![b'k'; 8_001], 0), pair(layout::order_key(b"a", 1), 0), pair("v", 8 << 20)]
        {
            findings.add_pair(&kv);
        }
        let text = findings.verdict().unwrap_err().to_string();
        for part in ["3 of its keys", "8001 bytes", "suffix", "value has", "mib=2344", "mirror"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(Limits::for_memory_mib(2_344).leases >= 600_000);
    }
}
