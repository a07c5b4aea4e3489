//! Typed transactional requests and responses, sent through the ordinary retry loop.

use bytes::Bytes;
use quorate_proto::Region;
use quorate_proto::wire::kvrpcpb::{self, Context, TxnContext};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use crate::{
    base::error::{Error, Result},
    dispatch::{
        client::{Inner, unexpected_response},
        execute::{Exchange, OperationKind, RegionLookup, RetryState},
    },
    transport::command::StoreResponse,
};

/// A transactional request with its response type.
pub(super) trait TxnCall: Sized {
    type Response;
    /// Builds the command with the routing fields of `context`. All other fields of the request's
    /// own context are kept.
    fn command(self, context: Context) -> RequestCmd;
    fn response(wire: ResponseCmd) -> Option<Self::Response>;

    /// Extracts this request's response, or fails if the response has another type.
    fn extract_response(attempt: &RetryState, reply: StoreResponse) -> Result<Self::Response> {
        match reply {
            StoreResponse::Transactional(wire) => Self::response(*wire)
                .ok_or_else(|| unexpected_response(attempt, &StoreResponse::Unsupported)),
            other => Err(unexpected_response(attempt, &other)),
        }
    }
}

fn with_routing(own: Option<TxnContext>, to: Context) -> TxnContext {
    TxnContext {
        region_id: to.region_id,
        region_epoch: to.region_epoch,
        peer: to.peer,
        term: to.term,
        ignores_quotas: to.ignores_quotas,
        ..own.unwrap_or_default()
    }
}

macro_rules! calls {
    ($($kind:ident: $request:ident -> $response:ident),* $(,)?) => {
        $(impl TxnCall for kvrpcpb::$request {
            type Response = kvrpcpb::$response;

            fn command(mut self, context: Context) -> RequestCmd {
                self.context = Some(with_routing(self.context.take(), context));
                RequestCmd::$kind(self.into())
            }

            fn response(wire: ResponseCmd) -> Option<Self::Response> {
                if let ResponseCmd::$kind(response) = wire { Some(*response) } else { None }
            }
        })*
    };
}

calls! {
    Get: GetRequest -> GetResponse,
    BatchGet: BatchGetRequest -> BatchGetResponse,
    Scan: ScanRequest -> ScanResponse,
    Prewrite: PrewriteRequest -> PrewriteResponse,
    Commit: CommitRequest -> CommitResponse,
    BatchRollback: BatchRollbackRequest -> BatchRollbackResponse,
    PessimisticLock: PessimisticLockRequest -> PessimisticLockResponse,
    PessimisticRollback: PessimisticRollbackRequest -> PessimisticRollbackResponse,
    TxnHeartBeat: TxnHeartBeatRequest -> TxnHeartBeatResponse,
    CheckTxnStatus: CheckTxnStatusRequest -> CheckTxnStatusResponse,
    CheckSecondaryLocks: CheckSecondaryLocksRequest -> CheckSecondaryLocksResponse,
    DeleteRange: DeleteRangeRequest -> DeleteRangeResponse,
    ScanLock: ScanLockRequest -> ScanLockResponse,
    ResolveLock: ResolveLockRequest -> ResolveLockResponse,
}

/// The result of a transactional request to one region.
pub(super) enum RegionResponse<R> {
    /// The response, and the region's end as a decoded user key (empty for the last region).
    Response(R, Bytes),
    /// The response would be too large. Holds the store's message.
    TooLarge(String),
}

impl Inner {
    /// Returns the retry state for a transactional request that starts now.
    pub(crate) fn txn_retry_state(&self, operation: &'static str) -> RetryState {
        RetryState::new(
            operation,
            OperationKind::Transactional,
            self.options.deadline,
            self.io.now(),
        )
        .until(self.end)
    }

    /// Sends a request to the region that contains `key`. `make` receives the region's end as a
    /// decoded user key.
    pub(super) async fn call<C: TxnCall>(
        &self,
        attempt: &mut RetryState,
        key: &Bytes,
        make: impl Fn(&Bytes) -> C + Sync,
    ) -> Result<RegionResponse<C::Response>> {
        self.call_towards(attempt, key, |region| &region.range.end, make).await
    }

    /// Like [`Self::call`], but `make` and the response get the boundary that `boundary` selects.
    pub(super) async fn call_towards<C: TxnCall>(
        &self,
        attempt: &mut RetryState,
        key: &Bytes,
        boundary: fn(&Region) -> &Bytes,
        make: impl Fn(&Bytes) -> C + Sync,
    ) -> Result<RegionResponse<C::Response>> {
        let mode = attempt.key_mode();
        let end = |region: &Region| match boundary(region).is_empty() {
            true => Bytes::new(),
            false => mode.plain_key(boundary(region)),
        };
        let lookup = RegionLookup::At(mode.routing_key(key));
        let exchanged = self
            .send_with_retry(attempt, &lookup, &|region, context| {
                Some(make(&end(region)).command(context))
            })
            .await?;
        match exchanged {
            Exchange::Response(reply, route) => Ok(RegionResponse::Response(
                C::extract_response(attempt, reply)?,
                end(&route.region),
            )),
            Exchange::TooLarge(reason) => Ok(RegionResponse::TooLarge(reason)),
            Exchange::Moved => unreachable!("the request builder never returns `None`"),
        }
    }

    /// Sends a single-key request to the region that contains `key`.
    pub(super) async fn call_one<C: TxnCall + Clone + Sync>(
        &self,
        attempt: &mut RetryState,
        key: &Bytes,
        request: C,
    ) -> Result<C::Response> {
        match self.call(attempt, key, |_| request.clone()).await? {
            RegionResponse::Response(response, _) => Ok(response),
            RegionResponse::TooLarge(reason) => {
                Err(Error::Refused { operation: attempt.operation, reason })
            }
        }
    }
}
