//! Parses durations in command-line arguments.

use std::time::Duration;

/// Fewer years than this fit into a [`Duration`].
const MAX_YEARS: f64 = 5e11;

/// Parses a duration such as `90s` or `1h 30m`. Returns `None` if it is invalid or too long.
pub(crate) fn parse(text: &str) -> Option<Duration> {
    // humantime panics if several parts add up to exactly 2^64 seconds. It ignores spaces in numbers.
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
