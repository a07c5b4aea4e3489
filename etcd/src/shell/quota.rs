//! Shows a quota on all of etcd's keys as etcd shows its backend quota: in the alarms, in `Status`
//! and in the metrics. Stores enforce the quota, and placement decides when it is exceeded.
//!
//! Unlike etcd's, the health checks ignore the alarm. A load balancer would otherwise drop every
//! gateway, and with them the reads and the deletions that end the alarm.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::quota::{self, Measure};
use quorate_proto::reason;
use quorate_proto::wire::placement::{Quota, QuotaUsage};
use quorate_server::metrics::Exposition;
use tokio::time::{sleep, timeout};

use crate::core::context::Context;
use crate::core::error::{Code, Error, Result};
use crate::pb::{self, AlarmType, alarm_request::AlarmAction};

/// Interval at which the quota is fetched for the metrics, which never wait for placement.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a call uses the last known state.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The size that is reported for no data. etcdctl divides by the size.
const MIN_SIZE: u64 = 4_096;

/// What a gateway knows of the quota.
pub(super) struct BackendQuota {
    context: Arc<Context>,
    /// `None` unless a quota limits all keys.
    known: Mutex<Option<KnownQuota>>,
}

#[derive(Clone)]
struct KnownQuota {
    quota: Quota,
    /// The size that counts toward the limit.
    size: u64,
}

impl KnownQuota {
    /// Returns `None` for a quota of other keys, or without a limit.
    fn of(usage: &QuotaUsage, last_size: u64) -> Option<Self> {
        let quota = usage.quota.clone().filter(|quota| quota.limit_bytes > 0)?;
        let keys = quota::keys(&quota);
        // After a restart, the quota refuses writes before its regions are measured again.
        let least = if quota.is_exceeded { quota.limit_bytes } else { 0 };
        // A region that has just split is not measured either, and a dip would reset the alerts.
        let least = if usage.is_complete { least } else { least.max(last_size) };
        let size = quota::counted_bytes(usage).max(least);
        (keys.is_etcd && keys.prefix.is_empty()).then_some(Self { quota, size })
    }
}

impl BackendQuota {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self { context, known: Mutex::default() }
    }

    /// Follows the quota until the future is dropped.
    pub(super) async fn run(&self) {
        loop {
            self.fetch().await;
            sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Fetches the quota, unless placement takes too long.
    pub(super) async fn refresh(&self) {
        timeout(REFRESH_TIMEOUT, self.fetch()).await.ok();
    }

    /// Lists or disarms the alarm. A full disk raises none.
    pub(super) async fn alarm(&self, request: pb::AlarmRequest) -> Result<pb::AlarmResponse> {
        let (revision, ()) = tokio::join!(self.context.current_revision(), self.refresh());
        let header = self.context.header(revision?);
        let is_selected = match request.alarm() {
            AlarmType::Nospace => true,
            AlarmType::None => request.action() == AlarmAction::Get,
            AlarmType::Corrupt => false,
        };
        let Some(exceeded) = self.known().filter(|known| is_selected && known.quota.is_exceeded)
        else {
            return Ok(pb::AlarmResponse { header, alarms: Vec::new() });
        };
        let mut member_id = self.context.identity.member_id;
        if request.action() == AlarmAction::Deactivate {
            // On etcd, the compaction that precedes this call frees the old versions. Here it does
            // not, so the operator's recovery must not seem to have worked.
            if quota::measure(&exceeded.quota) == Measure::Stored {
                let advice = reason::quota_exceeded(&exceeded.quota);
                return Err(Error::Other(Code::FailedPrecondition, advice));
            }
            // As on etcd, the call succeeds, and the alarm is back for as long as there is no room.
            member_id = request.member_id;
        }
        let alarm = pb::AlarmMember { member_id, alarm: AlarmType::Nospace.into() };
        Ok(pb::AlarmResponse { header, alarms: vec![alarm] })
    }

    /// Adds the limit and the alarm. Monitors compare the size with the limit, so it becomes the
    /// size that is limited.
    pub(super) fn add_to_status(&self, status: &mut pb::StatusResponse) {
        let Some(KnownQuota { quota, size }) = self.known() else { return };
        status.db_size = reported_size(size);
        status.db_size_in_use = status.db_size;
        status.db_size_quota = i64::try_from(quota.limit_bytes).unwrap_or(i64::MAX);
        if quota.is_exceeded {
            // This is the protobuf text of an `AlarmMember`, as etcd prints it.
            let member_id = self.context.identity.member_id;
            status.errors.push(format!("memberID:{member_id} alarm:NOSPACE"));
        }
    }

    /// Writes the metrics of etcd's alerts on space. They have no samples without a quota, or those
    /// alerts would divide by zero.
    pub(super) fn write_metrics(&self, page: &mut Exposition) {
        let known = self.known();
        let mut write = |name, help, value: fn(&KnownQuota) -> u64| {
            let mut family = page.labeled_gauge(name, help);
            if let Some(known) = &known {
                family.sample(&[], value(known));
            }
        };
        let help = "The limit of the quota on all of etcd's keys, if there is one.";
        write("etcd_server_quota_backend_bytes", help, |known| known.quota.limit_bytes);
        let help = "The size that counts toward etcd_server_quota_backend_bytes.";
        write("etcd_mvcc_db_total_size_in_bytes", help, |known| known.size);
        let help = "The same as etcd_mvcc_db_total_size_in_bytes.";
        write("etcd_mvcc_db_total_size_in_use_in_bytes", help, |known| known.size);
    }

    fn known(&self) -> Option<KnownQuota> {
        self.known.lock().clone()
    }

    /// Keeps the last known state if placement does not respond, as the stores do.
    async fn fetch(&self) {
        match self.context.client.placement().quotas().await {
            Ok(all) => {
                let mut known = self.known.lock();
                let last_size = known.as_ref().map_or(0, |known| known.size);
                *known = all.iter().find_map(|usage| KnownQuota::of(usage, last_size));
            }
            Err(error) => tracing::debug!(%error, "cannot fetch the quotas"),
        }
    }
}

/// Converts a size to the form that `Status` reports.
pub(super) fn reported_size(bytes: u64) -> i64 {
    i64::try_from(bytes.max(MIN_SIZE)).unwrap_or(i64::MAX)
}
