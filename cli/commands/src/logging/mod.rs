//! Structured logs: to a file or to stderr, as text or as JSON lines.

pub(crate) mod log_file;
mod queue;

use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, reload};

use self::log_file::{LogFile, reopen_on_hangup};
use self::queue::LogQueue;
use crate::exit::{CliFailure, CliResult};

/// The most bytes of lines that wait to be written.
const QUEUE_BYTES: usize = 4 << 20;
/// How long an exiting process waits for its log, and then for stderr.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// The logging settings of a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogSettings {
    /// A level, or a filter such as `info,quorate_store=debug`.
    pub(crate) level: String,
    /// The file to append to, or empty for stderr.
    pub(crate) file: String,
    /// `text` or `json`.
    pub(crate) format: String,
    /// The threshold of the slow-request log. Only stores have one.
    pub(crate) slow_request_ms: Option<u64>,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            level: "info".to_owned(),
            file: String::new(),
            format: "text".to_owned(),
            slow_request_ms: None,
        }
    }
}

/// A handle for changing this process's log filter at runtime.
pub struct LogFilter(reload::Handle<EnvFilter, Registry>);

impl LogFilter {
    /// Replaces the filter.
    pub(crate) fn set(&self, filter: EnvFilter) {
        // This fails only if the subscriber is gone, but it lives as long as the process.
        let _ = self.0.reload(filter);
    }
}

/// Builds the filter for `log.level`. The audit log stays enabled unless the filter names it, so
/// that lowering verbosity does not stop auditing. Modules that the filter does not name log at
/// `info` unless it has a bare level, so that a misspelt module does not silence errors.
///
/// # Errors
/// The text is not a valid filter.
pub(crate) fn filter(level: &str) -> CliResult<EnvFilter> {
    let names_audit = level.split(',').any(|part| part.trim_start().starts_with("audit="));
    let directives = if names_audit { level.to_owned() } else { format!("{level},audit=info") };
    let has_default = level.split(',').any(|part| is_level(part.trim()));
    let directives = if has_default { directives } else { format!("info,{directives}") };
    EnvFilter::try_new(directives).map_err(|error| invalid_level(level, &error.to_string()))
}

/// Checks that every directive of a filter ends in a level. A misspelt level would otherwise be
/// silently accepted as a module name.
///
/// # Errors
/// A directive does not end in a level.
pub(crate) fn check_levels(filter: &str) -> CliResult {
    let is_good = |part: &str| {
        !part.contains(char::is_control) && part.rsplit('=').next().is_some_and(is_level)
    };
    match filter.split(',').find(|part| !is_good(part)) {
        Some(part) => Err(invalid_level(filter, &format!("{part:?} is unknown"))),
        None => Ok(()),
    }
}

fn is_level(word: &str) -> bool {
    !word.is_empty() && word.parse::<LevelFilter>().is_ok()
}

fn invalid_level(level: &str, why: &str) -> CliFailure {
    CliFailure::error(format!(
        "log.level = {level:?} is invalid: {why}; write error, warn, info, debug, trace, or a \
         filter such as info,quorate_store=debug"
    ))
}

/// Starts logging for the rest of the process's life.
///
/// # Errors
/// The level or format is unknown, or the log file cannot be opened.
pub fn start(settings: &LogSettings) -> CliResult<LogFilter> {
    let (filter, handle) = reload::Layer::new(filter(&settings.level)?);
    let subscriber = tracing_subscriber::registry().with(filter);
    let to_stderr = settings.file.is_empty();
    let file = (!to_stderr).then(|| LogFile::open(settings.file.as_ref()).map(Arc::new));
    let file = file.transpose().map_err(|error| {
        CliFailure::error(format!(
            "cannot open the log file {}: {error}; set log.file to a path that can be \
             written, or leave it empty for stderr",
            settings.file
        ))
    })?;
    reopen_on_hangup(file.clone())
        .map_err(|error| CliFailure::error(format!("cannot handle SIGHUP: {error}")))?;
    let queue = QUEUE.get_or_init(|| LogQueue::new(QUEUE_BYTES, to_stderr));
    let writer = thread::Builder::new().name("log".to_owned()).spawn(move || match file {
        Some(file) => queue.run(&mut &*file),
        None => queue.run(&mut io::stderr()),
    });
    writer.map_err(|error| CliFailure::error(format!("logging cannot start: {error}")))?;
    // Internal errors would go to stderr with `eprintln!`, which can block or panic.
    let logs = tracing_subscriber::fmt::layer().with_writer(queue).log_internal_errors(false);
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let colours = to_stderr && !plain && io::IsTerminal::is_terminal(&io::stderr());
    let logs = logs.with_ansi(colours);
    let result = match settings.format.as_str() {
        "text" => subscriber.with(logs).try_init(),
        "json" => subscriber.with(logs.json()).try_init(),
        other => {
            return Err(CliFailure::error(format!(
                "log.format = {other:?} is unknown: write text or json"
            )));
        }
    };
    result.map_err(|error| CliFailure::error(format!("logging cannot start: {error}")))?;
    Ok(LogFilter(handle))
}

/// Waits until the queued lines are written, or for `timeout`.
pub fn flush(timeout: Duration) {
    QUEUE.get().into_iter().for_each(|queue| queue.flush(timeout));
}

/// Writes the queued lines, and then runs `report`, which may write to stderr. A server waits only
/// briefly for each, so that a stalled reader cannot prevent its exit.
pub fn finish(report: impl Fn() + Send + Sync + 'static) {
    let Some(queue) = QUEUE.get() else { return report() };
    queue.flush(EXIT_TIMEOUT);
    let (report, (done, finished)) = (Arc::new(report), crossbeam_channel::bounded(1));
    let shared = Arc::clone(&report);
    let reporter = thread::Builder::new().spawn(move || {
        shared();
        done.send(())
    });
    match reporter {
        Ok(_) => _ = finished.recv_timeout(EXIT_TIMEOUT),
        Err(_) => report(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_that_a_filter_does_not_name_log_at_info() {
        let logs = |level: &str| {
            let subscriber = tracing_subscriber::registry().with(filter(level).expect("a filter"));
            tracing::subscriber::with_default(
                subscriber,
                || tracing::enabled!(target: "quorate_placement", tracing::Level::INFO),
            )
        };
        assert!(logs("quorate_stor=debug") && logs("audit=off"));
        assert!(!logs("warn") && !logs("quorate_store=debug,error"));
    }

    #[test]
    fn the_audit_log_is_disabled_only_explicitly() {
        let audits = |level: &str| {
            let subscriber = tracing_subscriber::registry().with(filter(level).expect("a filter"));
            tracing::subscriber::with_default(
                subscriber,
                || tracing::enabled!(target: "audit", tracing::Level::INFO),
            )
        };
        assert!(audits("info") && audits("error") && audits("warn,quorate_store=debug"));
        assert!(!audits("info,audit=off"));
    }
}
