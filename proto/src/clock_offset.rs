//! The wording of clock offsets, shared by placement's conditions and the commands' warnings.

/// Formats a difference between clocks in at most two units: `8 h ahead of`, `1 min 5 s behind`.
pub fn describe_offset(ahead_ms: i64) -> String {
    let ms = ahead_ms.unsigned_abs();
    let (large, small, small_ms, ratio) = match ms / 1_000 {
        0..3_570 => ("min", "s", 1_000, 60),
        3_570..172_800 => ("h", "min", 60_000, 60),
        _ => ("days", "h", 3_600_000, 24),
    };
    let count = (ms + small_ms / 2) / small_ms;
    let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
    match (count / ratio, count % ratio) {
        (0, rest) => format!("{rest} {small} {direction}"),
        (whole, 0) => format!("{whole} {large} {direction}"),
        (whole, rest) => format!("{whole} {large} {rest} {small} {direction}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    const MONTH: i64 = 720 * HOUR;

    #[test]
    fn offsets_are_rounded_to_two_units() {
        assert_eq!(
            [2_600, -65_000, 8 * HOUR - 20, MONTH + HOUR].map(describe_offset),
            ["3 s ahead of", "1 min 5 s behind", "8 h ahead of", "30 days 1 h ahead of"]
        );
        assert!(describe_offset(i64::MIN).ends_with("behind"));
    }
}
