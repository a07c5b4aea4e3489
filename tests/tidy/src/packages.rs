//! Checks that shipped code uses each of the libraries on which the design rests.
//!
//! A line in a manifest is no evidence: the dependency may be unused, or used only by tests.

use crate::source;

/// The core packages, by the names under which they are imported.
const CORE_PACKAGES: [&str; 11] = [
    "clap",
    "crossbeam_channel",
    "moka",
    "parking_lot",
    "prost",
    "raft",
    "rocksdb",
    "serde",
    "tokio",
    "tonic",
    "tracing",
];

/// Returns the core packages that no shipped code in `sources` (paths and texts) imports.
pub fn unused(sources: &[(String, String)]) -> Vec<&'static str> {
    let shipped =
        sources.iter().filter(|(path, _)| path.contains("/src/") && !source::is_test(path));
    let imported: Vec<&str> = shipped.flat_map(|(_, text)| imports(text)).collect();
    CORE_PACKAGES.into_iter().filter(|package| !imported.contains(package)).collect()
}

/// Returns the crates that a file imports at its top level without an attribute. The compiler
/// warns if such an import is unused.
fn imports(text: &str) -> impl Iterator<Item = &str> {
    let with_previous = text.lines().zip(std::iter::once("").chain(text.lines()));
    with_previous
        .filter(|(_, previous)| !previous.starts_with("#["))
        .filter_map(|(line, _)| line.strip_prefix("use ")?.split("::").next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_import_in_shipped_code_counts() {
        let counts = |path: &str, text: &str| {
            !unused(&[(path.to_owned(), text.to_owned())]).contains(&"moka")
        };
        let (shipped, import) = ("client/src/cache.rs", "use moka::sync::Cache;");
        assert!(counts(shipped, import));
        assert!(!counts(shipped, "use moka_like::Cache;"));
        for before in ["// ", "#[cfg(test)]\n", "mod tests {\n    "] {
            assert!(!counts(shipped, &format!("{before}{import}")), "{before}");
        }
        for path in [
            "client/examples/cache.rs",
            "client/src/cache_tests.rs",
            "client/src/testing.rs",
            "tests/support/src/lib.rs",
        ] {
            assert!(!counts(path, import), "{path}");
        }
    }
}
