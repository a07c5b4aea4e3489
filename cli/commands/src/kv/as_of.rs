//! The value of `--at`: a past time, and its conversion to a read timestamp.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use quorate_client::Timestamp;

use crate::exit::{CliFailure, CliResult};
use crate::output;

/// The start of the year 2000 in Unix milliseconds. A number that decodes to an earlier time is
/// probably a Unix time or a duration without a unit.
const MIN_PHYSICAL_MS: u64 = 946_684_800_000;
const LAST: Timestamp = Timestamp::from_u64(u64::MAX);
const SYNTAX_HELP: &str = "write a duration ago (90s, 5m, 1h30m), an RFC 3339 time with a zone \
    (2026-01-31T09:30:05Z, 2026-01-31T10:30:05.250+01:00), or a timestamp from `quorate txn show`";

/// The time as of which transactional keys are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AsOf {
    Timestamp(Timestamp),
    /// Milliseconds since the Unix epoch.
    Time(u64),
    /// A duration before the present, by placement's clock.
    Ago(Duration),
}

impl AsOf {
    /// Returns the read timestamp. A time includes all commits within its millisecond.
    ///
    /// # Errors
    /// The time is after `now`.
    pub(crate) fn resolve(self, now: Timestamp) -> CliResult<Timestamp> {
        let end_of = |physical_ms| Timestamp { physical_ms, ..LAST }.min(now);
        match self {
            Self::Timestamp(at) if at <= now => Ok(at),
            Self::Time(ms) if ms <= now.physical_ms => Ok(end_of(ms)),
            Self::Ago(ago) => {
                let ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
                Ok(end_of(now.physical_ms.saturating_sub(ms)))
            }
            Self::Timestamp(_) | Self::Time(_) => Err(CliFailure::error(format!(
                "{self} is in the future: the cluster is at {}; omit the time to use the present",
                Self::Timestamp(now)
            ))),
        }
    }
}

/// Fails if garbage collection may have removed the versions that a read at `at` needs.
pub(super) fn check_retained(at: Timestamp, safe_point: Timestamp) -> CliResult {
    if at >= safe_point {
        return Ok(());
    }
    Err(CliFailure::error(format!(
        "{} is behind the GC safe point: the oldest readable time is {}; raise the setting \
         gc.retention_ms to keep versions longer from now on",
        AsOf::Timestamp(at),
        AsOf::Timestamp(safe_point)
    )))
}

impl FromStr for AsOf {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        if let Ok(at) = text.parse().map(Timestamp::from_u64) {
            return (at.physical_ms >= MIN_PHYSICAL_MS)
                .then_some(Self::Timestamp(at))
                .ok_or(SYNTAX_HELP);
        }
        let duration = text.strip_prefix('-').or(text.strip_suffix("ago")).unwrap_or(text);
        let ago = crate::duration::parse(duration.trim()).map(Self::Ago);
        ago.or_else(|| parse_rfc3339(text).map(Self::Time)).ok_or(SYNTAX_HELP)
    }
}

/// Parses a time into Unix milliseconds. Applies the offset here, as `humantime` accepts only UTC.
pub(super) fn parse_rfc3339(text: &str) -> Option<u64> {
    let utc_ms = |text: String| {
        let time = humantime::parse_rfc3339(&text).ok()?;
        u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
    };
    let text = text.to_ascii_uppercase().replace(' ', "T").replace('Z', "+00:00");
    let (local, zone) = text.split_at_checked(text.len().checked_sub("+00:00".len())?)?;
    if !local.bytes().all(|byte| byte.is_ascii_digit() || b"-T:.".contains(&byte)) {
        return None;
    }
    let (sign, offset) = zone.split_at_checked(1)?;
    let local = utc_ms(format!("{local}Z"))?;
    let offset = utc_ms(format!("1970-01-01T{offset}:00Z"))?;
    match sign {
        "+" => local.checked_sub(offset),
        "-" => Some(local + offset),
        _ => None,
    }
}

impl fmt::Display for AsOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Timestamp(at) => write!(f, "{} ({})", at.as_u64(), Self::Time(at.physical_ms)),
            Self::Time(ms) => {
                // `utc_time` treats 0 as a missing time.
                let seconds = output::utc_time(ms.max(1));
                write!(f, "{}.{:03}Z", seconds.trim_end_matches('Z'), ms % 1_000)
            }
            Self::Ago(ago) => write!(f, "{} ago", humantime::format_duration(ago)),
        }
    }
}

#[cfg(test)]
#[path = "as_of_tests.rs"]
mod tests;
