//! The topmost settings layer: overrides that `quorate config set` makes in a running process.
//!
//! They are stored durably in the data directory before they take effect, so they survive a restart
//! (`docs/design/placement.md#settings`).

use std::collections::BTreeMap;
use std::path::Path;

use parking_lot::Mutex;
use quorate_engine::{RocksEngine, write_durably};
use quorate_placement::PlacementConfig;
use quorate_placement::core::replicated::settings::DEFINITIONS;
use quorate_proto::wire::placement::{ChangeConfigRequest, ConfigChange, ConfigEntry};
use quorate_server::config::ConfigSource;
use quorate_store::StoreConfig;
use toml::Value;

use super::{Layered, Layers, SLOW_REQUEST, Setting, Settings};
use super::{assign, defaults, file, flag, format_flag_value, get, help, variable};
use crate::exit::{CliFailure, CliResult};
use crate::logging::{self, LogFilter};
use crate::output;

/// Name of the overrides file in the data directory.
const FILE: &str = "overrides.toml";
const HEADER: &str = "# Written by `quorate config set`. Wins over flags, environment and file.\n";
const LOG_LEVEL_KEY: &str = "log.level";
const CACHE_KEY: &str = "engine.block_cache_mib";

/// Returns the keys that can be changed at runtime for this kind of process.
pub(super) fn keys<S: Settings>() -> impl Iterator<Item = &'static str> {
    let slow_request = S::SLOW_REQUEST_MS.map(|_| SLOW_REQUEST);
    [LOG_LEVEL_KEY].into_iter().chain(slow_request).chain(S::DYNAMIC.iter().copied())
}

fn is_dynamic<S: Settings>(key: &str) -> bool {
    keys::<S>().any(|dynamic| dynamic == key)
}

/// Returns advice on how to change `key`, if it is a cluster-wide setting.
pub(crate) fn cluster_setting_advice(key: &str) -> Option<String> {
    DEFINITIONS.iter().any(|known| known.name == key).then(|| {
        format!(
            "{key} is a cluster-wide setting: use `quorate settings list` or \
             `quorate settings set {key}=VALUE`"
        )
    })
}

/// Returns advice on how to change `key`, if it is a setting of processes and not of the cluster.
pub(crate) fn process_setting_advice(key: &str) -> Option<String> {
    fn advice<S: Settings>(key: &str, processes: &str) -> Option<String> {
        help::<S>().any(|(known, _)| *known == key).then(|| {
            if is_dynamic::<S>(key) {
                format!("use `quorate config set {processes} {key}=VALUE`")
            } else {
                let flag = flag(key);
                format!("see `quorate config get {processes} {key}`, and restart with --{flag}")
            }
        })
    }
    if cluster_setting_advice(key).is_some() {
        return None;
    }
    let advice = advice::<StoreConfig>(key, "stores")
        .or_else(|| advice::<PlacementConfig>(key, "placement"))?;
    Some(format!("{key} is a setting of each process: {advice}"))
}

/// Loads the overrides stored in a data directory.
///
/// # Errors
/// The file is damaged.
pub(super) fn load<S: Settings>(dir: &Path) -> CliResult<BTreeMap<String, Value>> {
    let path = dir.join(FILE);
    if !path.exists() {
        return Ok(BTreeMap::new());
    }
    let damaged = |what: &str| {
        CliFailure::error(format!(
            "{what}; correct or remove this file, which `quorate config set` writes"
        ))
    };
    let found = file::parse(&path, &file::read(&path)?, &defaults::<S>()?)
        .map_err(|failure| damaged(failure.message.trim_end_matches(file::ADVICE)))?;
    match found.iter().find(|(key, _)| !is_dynamic::<S>(key)) {
        Some((key, _)) => Err(damaged(&format!("{} sets non-dynamic key {key}", path.display()))),
        None => Ok(found.into_iter().map(|setting| clamp::<S>(&path, setting)).collect()),
    }
}

/// Clamps a stored override to its valid range. An earlier release may have accepted a value
/// outside the range, and that must not prevent the process from starting.
fn clamp<S: Settings>(path: &Path, (key, value): (String, Value)) -> (String, Value) {
    let range = S::RANGES.iter().find(|range| range.key == key);
    let stored = value.as_integer().and_then(|number| u64::try_from(number).ok());
    let (Some(range), Some(stored)) = (range, stored) else { return (key, value) };
    let used = stored.clamp(range.min, range.max);
    if used != stored {
        output::note(&format!(
            "{}: {key} = {stored} is out of range; using {used}",
            path.display()
        ));
    }
    (key, i64::try_from(used).map_or(value, Value::Integer))
}

fn save(dir: &Path, overrides: &BTreeMap<String, Value>) -> CliResult {
    let path = dir.join(FILE);
    let lines = overrides.iter().map(|(key, value)| format!("{key} = {value}\n"));
    let text: String = [HEADER.to_owned()].into_iter().chain(lines).collect();
    write_durably(&path, text.as_bytes()).map_err(|error| {
        CliFailure::error(format!("cannot write {}: {error}; check the disk", path.display()))
    })
}

/// The current settings of this process.
pub struct RunningSettings {
    layers: Mutex<Layers>,
    /// The size to which this process's block cache can grow.
    max_cache_mib: i64,
    /// `None` if other settings of the process control its log.
    log: Option<LogFilter>,
    /// Kept apart from `layers`, because the store reads it while a change holds that lock.
    slow_request_ms: Mutex<Option<u64>>,
}

impl RunningSettings {
    /// Creates the runtime settings from the startup layers and the settings that they produced.
    pub fn new(layers: Layers, settings: &[Setting], log: Option<LogFilter>) -> Self {
        let max_cache_mib = cache_mib(settings).saturating_mul(RocksEngine::CACHE_GROWTH as i64);
        let slow_request_ms = Mutex::new(integer(settings, SLOW_REQUEST).map(i64::unsigned_abs));
        Self { layers: Mutex::new(layers), max_cache_mib, log, slow_request_ms }
    }

    /// Returns the current layers.
    pub fn layers(&self) -> Layers {
        self.layers.lock().clone()
    }

    fn try_change<S: Settings>(
        &self,
        request: &ChangeConfigRequest,
        apply: &dyn Fn(&S, &str),
    ) -> CliResult<Vec<ConfigEntry>> {
        let mut layers = self.layers.lock();
        let before = layers.clone().apply::<S>()?.settings;
        let next = with_changes::<S>(layers.clone(), &request.changes)?;
        let Layered { node, log, settings } = next.clone().apply::<S>()?;
        node.validate().map_err(CliFailure::error)?;
        let dir =
            node.dir().ok_or_else(|| CliFailure::error("this process cannot save settings"))?;
        let filter = logging::filter(&log.level)?;
        let (cache, max) = (cache_mib(&settings), self.max_cache_mib);
        if cache != cache_mib(&before) && !(1..=max).contains(&cache) {
            return Err(CliFailure::error(format!(
                "{CACHE_KEY} would be {cache}; the running process accepts 1 to {max} ({} times \
                 the cache's size at startup). For a larger cache, restart with --{} after \
                 removing the setting from {}",
                RocksEngine::CACHE_GROWTH,
                flag(CACHE_KEY),
                dir.join(FILE).display()
            )));
        }
        if !request.dry_run && settings != before {
            save(dir, &next.overrides)?;
            *layers = next;
            if let Some(log) = &self.log {
                log.set(filter);
            }
            *self.slow_request_ms.lock() = log.slow_request_ms;
            apply(&node, &difference(&before, &settings));
        }
        let changed_keys: Vec<String> =
            request.changes.iter().map(|change| change.key.clone()).collect();
        entries::<S>(settings, &changed_keys)
    }
}

impl<S: Settings> ConfigSource<S> for RunningSettings {
    fn get(&self, keys: &[String]) -> Result<Vec<ConfigEntry>, String> {
        let layered = self.layers.lock().clone().apply::<S>();
        let found = layered.and_then(|layered| entries::<S>(layered.settings, keys));
        found.map_err(|failure| failure.message)
    }

    fn change(
        &self,
        request: &ChangeConfigRequest,
        apply: &dyn Fn(&S, &str),
    ) -> Result<Vec<ConfigEntry>, String> {
        self.try_change(request, apply).map_err(|failure| failure.message)
    }

    fn slow_request_ms(&self) -> Option<u64> {
        *self.slow_request_ms.lock()
    }
}

/// Returns `layers` with the changes applied to its overrides. A change without a value removes the
/// override.
fn with_changes<S: Settings>(mut layers: Layers, changes: &[ConfigChange]) -> CliResult<Layers> {
    let mut table = defaults::<S>()?;
    for ConfigChange { key, value } in changes {
        check_known::<S>(key)?;
        // Placement's own `replicas` is only the initial value of the cluster's.
        if let Some(advice) = cluster_setting_advice(key) {
            return Err(CliFailure::error(advice));
        }
        if !is_dynamic::<S>(key) {
            return Err(CliFailure::error(format!(
                "{key} cannot be changed at runtime: set it in the configuration file, in {} or with \
                 --{}, and restart the process",
                variable(key),
                flag(key)
            )));
        }
        layers.overrides.remove(key);
        let Some(text) = value else { continue };
        assign(&mut table, key, text, key)?;
        layers.overrides.extend(get(&table, key).map(|value| (key.clone(), value.clone())));
    }
    Ok(layers)
}

fn check_known<S: Settings>(key: &str) -> CliResult {
    let known: Vec<String> = help::<S>().map(|(key, _)| (*key).to_owned()).collect();
    if known.iter().any(|known| known == key) {
        return Ok(());
    }
    let advice = if let Some(advice) = cluster_setting_advice(key) {
        advice
    } else if let Some(near) = file::nearest(key, &known) {
        format!("did you mean {near}?")
    } else {
        "`quorate config get` lists all settings".to_owned()
    };
    Err(CliFailure::error(format!("the process has no setting {key:?}; {advice}")))
}

/// Returns the settings named in `keys`, or all if it is empty.
fn entries<S: Settings>(settings: Vec<Setting>, keys: &[String]) -> CliResult<Vec<ConfigEntry>> {
    keys.iter().try_for_each(|key| check_known::<S>(key))?;
    let selected =
        settings.into_iter().filter(|setting| keys.is_empty() || keys.contains(&setting.key));
    let entry = |Setting { key, value, origin, .. }| {
        let dynamic = is_dynamic::<S>(&key);
        ConfigEntry { key, value: format_flag_value(&value), origin: origin.to_string(), dynamic }
    };
    Ok(selected.map(entry).collect())
}

fn difference(before: &[Setting], after: &[Setting]) -> String {
    let changed = before.iter().zip(after).filter(|(old, new)| old != new).map(|(old, new)| {
        format!("{} from {} to {} ({})", new.key, old.value, new.value, new.origin)
    });
    changed.collect::<Vec<_>>().join(", ")
}

fn cache_mib(settings: &[Setting]) -> i64 {
    integer(settings, CACHE_KEY).unwrap_or_default()
}

fn integer(settings: &[Setting], key: &str) -> Option<i64> {
    settings.iter().find(|setting| setting.key == key)?.value.as_integer()
}
