//! Tests of the forms and the limits of `--at`.

use super::*;

/// 2026-01-31T09:30:05Z.
const NOW: Timestamp = Timestamp { physical_ms: 1_769_851_805_000, logical: 7 };

fn resolve(text: &str) -> CliResult<Timestamp> {
    text.parse::<AsOf>().unwrap().resolve(NOW)
}

#[test]
fn all_forms_of_a_time_give_the_same_timestamp() {
    let expected = Timestamp { physical_ms: NOW.physical_ms - 90_000, ..LAST };
    for text in [
        "90s",
        "-90s",
        "1m 30s ago",
        "2026-01-31T09:28:35Z",
        "2026-01-31t09:28:35.0009z",
        "2026-01-31 14:58:35+05:30",
        "2026-01-30T23:28:35.000-10:00",
        &expected.as_u64().to_string(),
    ] {
        assert_eq!(resolve(text), Ok(expected), "{text}");
    }
}

#[test]
fn ambiguous_and_malformed_times_are_rejected() {
    for text in [
        "",
        "0",
        "300",
        "1769851805",
        "1769851805000",
        "18446744073709551616",
        "+5m",
        "2026-01-31",
        "2026-01-31T09:30:05",
        "2026-01-31T09:30:05.123456",
        "2026-02-30T09:30:05Z",
        "2026-01-31T09:30:05+25:00",
        "2026-01-31T09:30:05.1+0100Z",
        "2026-01-31T09:30:05Z+01:00",
        "1970-01-01T00:00:00+01:00",
        "日本語日本語x",
    ] {
        assert_eq!(text.parse::<AsOf>(), Err(SYNTAX_HELP), "{text}");
    }
}

#[test]
fn no_read_is_later_than_the_present() {
    for text in ["0s", "2026-01-31T09:30:05Z", &NOW.as_u64().to_string()] {
        assert_eq!(resolve(text), Ok(NOW), "{text}");
    }
    let [next, last] = [NOW.as_u64() + 1, u64::MAX].map(|number| number.to_string());
    for text in ["2026-01-31T09:30:05.001Z", "9999-12-31T23:59:59-23:59", &next, &last] {
        assert!(resolve(text).unwrap_err().message.contains("is in the future"), "{text}");
    }
}

#[test]
fn the_safe_point_is_the_oldest_readable_time() {
    assert_eq!(check_retained(NOW, NOW), Ok(()));
    for at in [Timestamp { logical: 6, ..NOW }, resolve("999999999years").unwrap()] {
        let message = check_retained(at, NOW).unwrap_err().message;
        let oldest = format!("time is {} (2026-01-31T09:30:05.000Z)", NOW.as_u64());
        assert!(message.contains(&oldest), "{message}");
    }
}
