//! The `Quotas` gRPC service, and the metrics of quotas.

use std::sync::Arc;

use quorate_proto::access::{AccessRole, Permissions};
use quorate_proto::keys::{ETCD_GRANT_PREFIX, Scope};
use quorate_proto::wire::placement::quotas_server::Quotas;
use quorate_proto::wire::placement::{
    ListQuotasRequest, ListQuotasResponse, Quota, QuotaChange, QuotaKeys, QuotaUsage,
};
use quorate_proto::{KeyRange, key, keyspace, quota};
use quorate_server::listen::Caller;
use quorate_server::metrics::Exposition;
use tonic::Request;

use super::GrpcResult;
use super::context::ServiceContext;

/// Implements the `Quotas` gRPC service.
pub(crate) struct QuotaService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Quotas for QuotaService {
    async fn list(&self, request: Request<ListQuotasRequest>) -> GrpcResult<ListQuotasResponse> {
        let permissions = Caller::of(request.extensions())?.permissions();
        let mut response = self.0.handle(request).await?;
        response.get_mut().quotas.retain(|usage| {
            usage.quota.as_ref().is_some_and(|it| may_see(&permissions, &quota::keys(it)))
        });
        Ok(response)
    }

    async fn change(&self, request: Request<QuotaChange>) -> GrpcResult<ListQuotasResponse> {
        self.0.administer(request, |change| change).await
    }
}

/// Returns whether the caller is a monitor, or may read all of a quota's keys.
fn may_see(permissions: &Permissions, keys: &QuotaKeys) -> bool {
    let may_read = |outer: &[u8]| {
        let range = KeyRange::with_prefix(&[outer, &keys.prefix].concat());
        permissions.check_range(AccessRole::Read, &range.start, &range.end).is_ok()
    };
    permissions.has(AccessRole::Monitor)
        || match quota::scope(keys) {
            Scope::Plain => may_read(b""),
            Scope::Etcd => may_read(ETCD_GRANT_PREFIX),
            Scope::Keyspace(id) => keyspace::prefixes(id).iter().all(|outer| may_read(outer)),
        }
}

/// Writes the sizes, the limit and the verdict of each quota.
pub(super) fn write_metrics(page: &mut Exposition, all: &[QuotaUsage]) {
    let mut write = |name, help, value: fn(&Quota, &QuotaUsage) -> Option<u64>| {
        let mut family = page.labeled_gauge(name, help);
        for usage in all {
            let Some(known) = &usage.quota else { continue };
            let Some(value) = value(known, usage) else { continue };
            let keys = quota::keys(known);
            let (scope, prefix) = (quota::scope_name(&keys), key::display(&keys.prefix));
            let labels =
                [("keyspace", keys.keyspace.as_str()), ("prefix", &prefix), ("scope", scope)];
            family.sample(&labels, value);
        }
    };
    let help = "size of the keys of each quota, with their old versions (leader only)";
    write("quorate_placement_quota_used_bytes", help, |_, usage| Some(usage.used_bytes));
    let help = "size of the newest versions of the existing keys of each quota (leader only)";
    write("quorate_placement_quota_live_bytes", help, |_, usage| usage.live_bytes);
    let help = "the live or the used size, whichever each quota limits (leader only)";
    write("quorate_placement_quota_counted_bytes", help, |_, it| Some(quota::counted_bytes(it)));
    let help = "limit of each quota; 0 if it only measures (leader only)";
    write("quorate_placement_quota_limit_bytes", help, |quota, _| Some(quota.limit_bytes));
    let help = "1 for each quota whose writes are refused (leader only)";
    write("quorate_placement_quota_exceeded", help, |quota, _| Some(quota.is_exceeded.into()));
}
