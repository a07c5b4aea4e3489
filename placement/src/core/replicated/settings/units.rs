//! Durations and sizes in settings: `2h`, `1h30m`, `10MiB`, `1.5 GiB`.
//!
//! The suffix of a setting's name gives the unit of a number written without one. Values are
//! converted on input: only plain numbers are stored or replicated.

/// The unit of a numeric setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingUnit {
    /// A plain count.
    Count,
    /// A duration, in units of this many milliseconds.
    Duration(u64),
    /// A size, in units of this many bytes.
    Size(u64),
}

const DURATIONS: &[(&str, u64)] =
    &[("ms", 1), ("s", 1_000), ("m", 60_000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
const SIZES: &[(&str, u64)] = &[
    ("b", 1),
    ("kib", 1 << 10),
    ("mib", 1 << 20),
    ("gib", 1 << 30),
    ("tib", 1 << 40),
    // Kubernetes' spelling.
    ("ki", 1 << 10),
    ("mi", 1 << 20),
    ("gi", 1 << 30),
    ("ti", 1 << 40),
    ("kb", 1_000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("tb", 1_000_000_000_000),
];

impl SettingUnit {
    /// Returns the unit of the setting with that name.
    pub fn of(name: &str) -> Self {
        let suffixes = [
            ("_ms", Self::Duration(1)),
            ("_secs", Self::Duration(1_000)),
            ("_bytes", Self::Size(1)),
            ("_mib", Self::Size(1 << 20)),
            ("_mib_per_sec", Self::Size(1 << 20)),
        ];
        let found = suffixes.into_iter().find(|(suffix, _)| name.ends_with(suffix));
        found.map_or(Self::Count, |(_, unit)| unit)
    }

    /// Converts `text` to this unit. Returns `None` unless the result is a whole number that fits.
    pub fn parse(self, text: &str) -> Option<u64> {
        let text = text.trim();
        if let Ok(plain) = text.parse() {
            return Some(plain);
        }
        let (total, step) = match self {
            Self::Count => return None,
            Self::Duration(step) => (sum(text, DURATIONS)?, step),
            Self::Size(step) => (sum(&text.to_ascii_lowercase(), SIZES)?, step),
        };
        total.is_multiple_of(step).then(|| total / step)
    }

    /// Returns the text that follows "a whole number" in an error message: the unit, and an example
    /// with a unit suffix.
    pub fn hint(self) -> &'static str {
        match self {
            Self::Count => "",
            Self::Duration(1) => " of milliseconds, or a duration such as \"2h\" or \"500ms\"",
            Self::Duration(_) => " of seconds, or a duration such as \"2h\" or \"30s\"",
            Self::Size(1) => " of bytes, or a size such as \"10MiB\"",
            Self::Size(_) => " of MiB, or a size such as \"2GiB\"",
        }
    }
}

/// Adds up one or more terms, each a decimal number followed by one of `units`.
fn sum(mut text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let mut total: u64 = 0;
    loop {
        let (number, rest) = split_while(text, |c| c.is_ascii_digit() || c == '.');
        let (unit, rest) = split_while(rest, |c| c.is_ascii_alphabetic());
        let (_, factor) = units.iter().find(|(name, _)| *name == unit)?;
        total = total.checked_add(multiply(number, *factor)?)?;
        if rest.is_empty() {
            return Some(total);
        }
        text = rest;
    }
}

/// Splits off the leading characters that match, and drops the spaces after them.
fn split_while(text: &str, matches: fn(char) -> bool) -> (&str, &str) {
    let (head, rest) = text.split_at(text.find(|c| !matches(c)).unwrap_or(text.len()));
    (head, rest.trim_start())
}

/// Multiplies a decimal number exactly. Returns `None` unless the product is whole and fits.
fn multiply(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = [whole, fraction].concat().parse().ok()?;
    let scale = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let product = digits.checked_mul(factor.into())?;
    u64::try_from(product / scale).ok().filter(|_| product.is_multiple_of(scale))
}
