//! Parses durations in command-line arguments.
//!
//! Every flag accepts units, such as `90s` or `1h30m`. A bare number has the flag's own unit.

use std::ops::RangeInclusive;
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

/// A number of years that safely fits into a [`Duration`].
const MAX_YEARS: f64 = 5e11;

/// Parses a duration such as `90s` or `1h 30m`. Returns `None` if it is invalid or too long.
pub(crate) fn parse(text: &str) -> Option<Duration> {
    // humantime panics if several parts add up to exactly 2^64 seconds. To prevent that, limit the
    // sum of the numbers as if each counted years, the largest unit. Spaces are removed first,
    // because humantime ignores them within a number.
    let compact: String = text.split_whitespace().collect();
    let numbers = compact.split(char::is_alphabetic).filter_map(|it| it.parse::<f64>().ok());
    if numbers.clone().count() > 1 && numbers.sum::<f64>() > MAX_YEARS {
        return None;
    }
    humantime::parse_duration(text).ok()
}

/// Returns a flag's parser for a number of seconds in `range`. It rounds a fraction up.
pub fn seconds<T: TryFrom<u64>>(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| count(text, SECOND, "seconds", &range)
}

/// Like [`seconds`], for milliseconds.
pub fn milliseconds<T: TryFrom<u64>>(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| count(text, MILLISECOND, "milliseconds", &range)
}

/// Like [`seconds`], for days.
pub(crate) fn days<T: TryFrom<u64>>(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| count(text, DAY, "days", &range)
}

/// Parses a number of seconds that may have a fraction. The caller checks its range.
///
/// # Errors
/// The text is neither a number nor a duration.
pub fn fractional_seconds(text: &str) -> Result<f64, String> {
    let seconds = text.parse().ok().or_else(|| Some(parse(text)?.as_secs_f64()));
    seconds.ok_or_else(|| "expected seconds, or a duration such as 500ms or 2m".to_owned())
}

/// Parses `--timeout`, which is not rounded.
pub(crate) fn timeout(text: &str) -> Result<Duration, String> {
    let range = MILLISECOND..=Duration::from_secs(3_600);
    with_unit(text, SECOND).filter(|timeout| range.contains(timeout)).ok_or_else(|| {
        "expected seconds, or a duration such as 500ms or 2m, above 0 and up to 1h".to_owned()
    })
}

/// Parses a duration in which a bare number counts `unit`.
fn with_unit(text: &str, unit: Duration) -> Option<Duration> {
    if let Ok(number) = text.parse::<u32>() {
        return unit.checked_mul(number);
    }
    match text.parse::<f64>() {
        Ok(number) => Duration::try_from_secs_f64(number * unit.as_secs_f64()).ok(),
        Err(_) => parse(text),
    }
}

fn count<T: TryFrom<u64>>(
    text: &str,
    unit: Duration,
    name: &str,
    range: &RangeInclusive<u64>,
) -> Result<T, String> {
    let (min, max) = (*range.start(), *range.end());
    let converted = || {
        let nanos = with_unit(text, unit)?.as_nanos();
        let count = u64::try_from(nanos.div_ceil(unit.as_nanos())).ok()?;
        (nanos >= u128::from(min) * unit.as_nanos()).then_some(count)
    };
    let count = text.parse().ok().or_else(converted).filter(|count| range.contains(count));
    count.and_then(|count| T::try_from(count).ok()).ok_or_else(|| {
        let bounds =
            if max == u64::MAX { format!("{min} or more") } else { format!("{min} to {max}") };
        format!("expected {bounds} {name}, as a number or with a unit (ms, s, m, h or d)")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_has_the_unit_of_its_flag() {
        let wait = seconds::<u64>(1..=3_600);
        for (text, wanted) in [("5", 5), ("5s", 5), ("2m", 120), ("1h", 3_600), ("1500ms", 2)] {
            assert_eq!(wait(text), Ok(wanted), "{text}");
        }
        for text in ["", "0", "500ms", "2h", "-1", "5x", "nan", "1e30"] {
            assert!(wait(text).unwrap_err().contains("1 to 3600 seconds"), "{text}");
        }
        let within = milliseconds::<u64>(0..=u64::MAX);
        assert_eq!((within("20"), within("1.5s")), (Ok(20), Ok(1_500)));
        assert_eq!(days::<u32>(1..=99)("2w"), Ok(14));
        assert_eq!(timeout("250ms"), timeout("0.25"));
        assert_eq!(fractional_seconds("250ms"), Ok(0.25));
    }

    #[test]
    fn an_overflowing_duration_is_rejected() {
        assert_eq!(parse("1h 30m"), Some(Duration::from_secs(5_400)));
        assert_eq!(parse("3600000000000ns"), Some(Duration::from_secs(3_600)));
        assert_eq!(parse("18446744073709551615s 1000ms"), None);
        assert_eq!(parse("18446744073709551615y"), None);
    }
}
