//! The mutants of gateways, which alter the requests and responses of their cores.

use bytes::Bytes;
use quorate_etcd::core::gateway::Gateway;
use quorate_etcd::core::record::MAX_HEADER_BYTES;
use quorate_etcd::pb::{WatchRequest, WatchResponse, watch_request::RequestUnion};
use quorate_tests::etcd::{Failure, Reply, Request, Step, Txn, lock_key};

use super::requests;
use crate::mutant::Mutant;

pub(super) async fn call(
    gateway: &Gateway,
    mut request: Request,
    mutant: Option<Mutant>,
) -> Result<Reply, Failure> {
    match (mutant, &mut request) {
        (Some(Mutant::KeepAliveNotStored), Request::KeepAlive { .. }) => {
            return Ok(Reply::default());
        }
        (Some(Mutant::LockIgnoresQueue), &mut Request::Lock { lease }) => {
            request = Request::Kv(
                Step::Put { key: lock_key(lease), value: Bytes::new(), lease, prev_kv: true }
                    .into(),
            );
        }
        (Some(Mutant::RangeReadsAtFeedPosition), Request::Kv(Txn { steps, .. })) => {
            let revision = gateway.watches.stats().resolved;
            if let [Step::Get { revision: requested @ 0, .. }] = &mut steps[..] {
                *requested = revision;
                let reply = requests::call(gateway, request).await;
                let reply = reply.map_err(|failure| Failure::Refused(format!("{failure:?}")))?;
                return Ok(Reply { revision, ..reply });
            }
        }
        (Some(Mutant::ComparisonsNotValidated), Request::Kv(txn)) if txn.guard.is_some() => {
            let comparison = Txn { guard: txn.guard.take(), steps: Vec::new() };
            let reply = requests::call(gateway, Request::Kv(comparison)).await?;
            if reply.guard_failed {
                return Ok(reply);
            }
        }
        (Some(Mutant::CachedHeaderTakenForValue), Request::Kv(Txn { steps, guard: None }))
            if matches!(steps[..], [Step::Put { .. }]) =>
        {
            let mut reply = requests::call(gateway, request).await?;
            reply.found[0].0.iter_mut().for_each(|pair| pair.value.truncate(MAX_HEADER_BYTES));
            return Ok(reply);
        }
        (Some(Mutant::OvertakenReadCompacted), _) => {
            return requests::call(gateway, request).await.map_err(|failure| match failure {
                Failure::Refused(why) if why.contains("GC has passed") => Failure::Compacted,
                failure => failure,
            });
        }
        _ => {}
    }
    requests::call(gateway, request).await
}

pub(super) fn alter_watch(mut request: WatchRequest, mutant: Option<Mutant>) -> WatchRequest {
    if mutant == Some(Mutant::WatchSkipsCatchUp)
        && let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union
    {
        create.start_revision = 0;
    }
    request
}

pub(super) async fn alter_progress(
    gateway: &Gateway,
    response: &mut WatchResponse,
    mutant: Option<Mutant>,
) {
    if mutant == Some(Mutant::ProgressAtCurrentRevision)
        && response.watch_id < 0
        && let Ok(revision) = gateway.context.current_revision().await
    {
        response.header = gateway.context.header(revision);
    }
}
