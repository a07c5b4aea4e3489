//! Sets a saved configuration in the cluster that a restore is about to fill.
//!
//! The steps are not atomic, but each can be repeated, and no data is written before the last one.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Client, Error, Timestamp};
use quorate_proto::StoreId;
use quorate_proto::text::plural;
use quorate_proto::wire::access::RoleChange;
use quorate_proto::wire::placement::{
    CheckRestoreRequest, KeyspaceChange, Quota, QuotaChange, RestoreSettingsRequest,
    SavedConfiguration,
};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::PARTS;
use crate::error::{BackupError, BackupResult};
use crate::keyspaces::SavedKeyspace;
use crate::manifest::BackupManifest;
use crate::repository::Repository;
use crate::timeline::ReplayPlan;

/// Maximum number of passwords or quotas that are set at once.
const CONCURRENT_CHANGES: usize = 32;
/// How often the grants are sent to stores that do not confirm them. Each attempt waits 3 s.
const GRANT_ATTEMPTS: usize = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a restore waits for the next empty region to follow its placement rules.
const RULES_TIMEOUT: Duration = Duration::from_secs(30);
const RULES_POLL: Duration = Duration::from_millis(100);
/// The name and the lifetime of a restore's GC hold.
const GC_HOLD: &str = "restore";
const GC_HOLD_TTL: Duration = Duration::from_secs(120);

/// Restores one configuration into one cluster.
pub(crate) struct ConfigurationRestore {
    client: Client,
    repository: Repository,
    saved: SavedConfiguration,
    keyspaces: Vec<KeyspaceChange>,
}

impl ConfigurationRestore {
    /// Finds the configuration of a restore of `base`, followed by `plan`, which creates `keyspaces`.
    /// Returns `None` if an older release has written those files.
    pub(crate) async fn find(
        client: &Client,
        repository: &Repository,
        base: &BackupManifest,
        plan: Option<&ReplayPlan>,
        keyspaces: &[SavedKeyspace],
    ) -> BackupResult<Option<Self>> {
        let Some(mut saved) = super::log::find(repository, base, plan).await? else {
            repository.note(&format!(
                "backup {} is of an older release, and lacks the {PARTS}: set them before clients \
                 can connect",
                base.name()
            ));
            return Ok(None);
        };
        let keyspaces = Vec::from_iter(keyspaces.iter().map(SavedKeyspace::creation));
        // The keyspaces are read separately, so one may have been removed in between.
        saved.quotas.retain(|quota| {
            let id = quota.keys.as_ref().map_or(0, |keys| keys.keyspace_id);
            id == 0 || keyspaces.iter().any(|keyspace| keyspace.id == id)
        });
        Ok(Some(Self { client: client.clone(), repository: repository.clone(), saved, keyspaces }))
    }

    /// Fails if the configuration must not be set in this cluster. Changes nothing. Returns false if
    /// placement runs 0.1.8, which cannot set it, and it has nothing but `replicas`.
    pub(crate) async fn check(&self) -> BackupResult<bool> {
        let saved = &self.saved;
        let request = CheckRestoreRequest {
            configuration: Some(saved.clone()),
            keyspaces: self.keyspaces.clone(),
        };
        let is_default =
            saved.grants.is_empty() && saved.quotas.is_empty() && saved.settings.len() <= 1;
        let obstacle = match self.client.placement().check_restore(&request).await {
            Ok(is_supported) if is_supported || is_default => return Ok(is_supported),
            Ok(_) => "placement runs an older release, which cannot restore the backup's \
                      configuration: upgrade it"
                .to_owned(),
            Err(Error::Refused { reason, .. }) => reason,
            Err(error) => return Err(error.into()),
        };
        Err(BackupError::new(format!(
            "{obstacle}; or pass --data-only to restore the data without its {PARTS}"
        )))
    }

    /// Sets the configuration, and returns once it protects the data that follows.
    pub(crate) async fn apply(&self) -> BackupResult {
        let placement = self.client.placement();
        let saved = &self.saved;
        let mut restored = Vec::new();
        if !saved.grants.is_empty() {
            self.grant().await?;
            restored.push(plural(saved.grants.len(), "grant"));
        }

        let passwords = Vec::from_iter(saved.passwords.iter().filter(|it| !it.hash.is_empty()));
        let changes =
            passwords.iter().map(async |it| placement.change_password(it).await.map(drop));
        stream::iter(changes).buffer_unordered(CONCURRENT_CHANGES).try_collect::<()>().await?;
        restored.extend((!passwords.is_empty()).then(|| plural(passwords.len(), "password")));

        let changes = saved
            .quotas
            .iter()
            .map(async |quota| placement.change_quota(&quota_change(quota)).await.map(drop));
        stream::iter(changes).buffer_unordered(CONCURRENT_CHANGES).try_collect::<()>().await?;
        restored.extend((!saved.quotas.is_empty()).then(|| plural(saved.quotas.len(), "quota")));

        let before = placement.settings().await?;
        let request = RestoreSettingsRequest { settings: saved.settings.clone() };
        placement.restore_settings(request).await?;
        for (old, new) in before.into_iter().zip(placement.settings().await?) {
            if old.value != new.value {
                restored.push(format!("{}={:?} (was {:?})", new.name, new.value, old.value));
            }
        }
        if !restored.is_empty() {
            self.repository.note(&format!("restored {}", restored.join(", ")));
        }
        self.await_rules().await
    }

    /// Returns whether the backup's data was protected by roles.
    pub(crate) fn has_roles(&self) -> bool {
        !self.saved.grants.is_empty()
    }

    /// Returns the names whose passwords the backup lacks, unless the cluster has one for them.
    pub(crate) async fn missing_passwords(&self) -> BackupResult<Vec<String>> {
        let unhashed = self.saved.passwords.iter().filter(|it| it.hash.is_empty());
        let mut names = Vec::from_iter(unhashed.map(|it| it.name.clone()));
        if !names.is_empty() {
            let existing = self.client.placement().passwords(0).await?.passwords;
            names.retain(|name| existing.iter().all(|it| it.name != *name));
        }
        Ok(names)
    }

    /// Grants the roles, and waits until every running store enforces them.
    async fn grant(&self) -> BackupResult {
        let change = RoleChange { grant: self.saved.grants.clone(), ..RoleChange::default() };
        let mut behind = Vec::new();
        for _ in 0..GRANT_ATTEMPTS {
            behind.clear();
            for store in self.client.placement().change_roles(&change).await?.behind_store_ids {
                if !self.is_stopped(StoreId(store)).await? {
                    behind.push(StoreId(store).to_string());
                }
            }
            if behind.is_empty() {
                return Ok(());
            }
        }
        Err(BackupError::new(format!(
            "the roles are not confirmed by {}, which could serve the data to anyone: see `quorate \
             status`, and remove a store that is lost with `quorate store remove --dead`",
            behind.join(", ")
        )))
    }

    /// Returns whether a store is certain not to run. When it starts, it serves no client until it
    /// has the roles.
    async fn is_stopped(&self, store: StoreId) -> BackupResult<bool> {
        let address = self.client.placement().get_store(store).await?.address;
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        Ok(matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused))
    }

    /// Waits until the empty regions are on the stores that their rules allow. Paused checkers or
    /// the restored limits can prevent that, so it gives up if there is no progress.
    async fn await_rules(&self) -> BackupResult {
        let mut progress = RuleProgress::default();
        let mut deadline = Instant::now();
        loop {
            let misplaced = self.client.placement().misplaced_regions().await?;
            if misplaced == 0 {
                return Ok(());
            }
            if progress.advance(misplaced) {
                deadline = Instant::now() + RULES_TIMEOUT;
            } else if Instant::now() >= deadline {
                self.repository.note(&format!(
                    "warning: placement has yet to move {} for the rules, and will move their data \
                     with them: see `quorate status`",
                    plural(misplaced, "region")
                ));
                return Ok(());
            }
            sleep(RULES_POLL).await;
        }
    }

    /// Runs `work` under a GC hold. A restored `gc.retention_ms` may be shorter than the restore's
    /// transactions take.
    pub(crate) async fn holding_gc<T>(
        &self,
        work: impl Future<Output = BackupResult<T>>,
    ) -> BackupResult<T> {
        if self.saved.settings.iter().all(|setting| setting.name != "gc.retention_ms") {
            return work.await;
        }
        let placement = self.client.placement();
        let start = placement.timestamp().await?;
        placement.hold_safe_point(GC_HOLD, start, GC_HOLD_TTL).await?;
        let result = tokio::select! {
            result = work => result,
            never = self.renew_hold(start) => match never {},
        };
        // If the release fails, the hold expires.
        let _ = placement.hold_safe_point(GC_HOLD, start, Duration::ZERO).await;
        result
    }

    /// Renews the GC hold. A failed renewal is harmless, because more follow before it expires.
    async fn renew_hold(&self, at: Timestamp) -> Infallible {
        loop {
            sleep(GC_HOLD_TTL / 6).await;
            let _ = self.client.placement().hold_safe_point(GC_HOLD, at, GC_HOLD_TTL).await;
        }
    }
}

/// Follows the number of regions that must still split or move for the rules. Splits first raise
/// it, and moves then lower it.
#[derive(Default)]
pub(super) struct RuleProgress {
    highest: u64,
    /// The lowest number since `highest`.
    lowest: u64,
}

impl RuleProgress {
    /// Records a number, and returns whether it shows progress. One that only oscillates does not.
    pub(super) fn advance(&mut self, misplaced: u64) -> bool {
        if (self.lowest..=self.highest).contains(&misplaced) {
            return false;
        }
        self.highest = self.highest.max(misplaced);
        self.lowest = misplaced;
        true
    }
}

/// Returns the change that sets a quota.
fn quota_change(quota: &Quota) -> QuotaChange {
    QuotaChange {
        keys: quota.keys.clone(),
        limit_bytes: quota.limit_bytes,
        counts_old_versions: !quota.limits_live_data,
        remove: false,
    }
}
