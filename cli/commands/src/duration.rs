//! Parses durations in command-line arguments.

use std::time::Duration;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overflowing_duration_is_rejected() {
        assert_eq!(parse("1h 30m"), Some(Duration::from_secs(5_400)));
        assert_eq!(parse("3600000000000ns"), Some(Duration::from_secs(3_600)));
        assert_eq!(parse("18446744073709551615s 1000ms"), None);
        assert_eq!(parse("18446744073709551615y"), None);
    }
}
