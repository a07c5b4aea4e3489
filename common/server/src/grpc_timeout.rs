//! Reads gRPC's `grpc-timeout` header.

use std::time::Duration;

use tonic::codegen::http::HeaderMap;

/// Returns how long a client waits for its call, if it says so.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get("grpc-timeout")?.to_str().ok()?)
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeouts_are_parsed_and_malformed_ones_ignored() {
        let millis = |text| parse_timeout(text).map(|it| it.as_millis());
        assert_eq!(["2000000u", "15m", "2M"].map(millis), [2_000, 15, 120_000].map(Some));
        assert_eq!(["", "S", "5", "-1S", "5é"].map(millis), [None; 5]);
    }
}
