//! Checks the direction of dependencies between workspace crates.

/// Each crate, with the workspace crates that it may depend on.
pub const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("proto", &[]),
    ("common/budgets", &[]),
    ("common/settings", &[]),
    ("common/advice", &["proto"]),
    ("common/engine", &["proto"]),
    ("common/server", &["budgets", "proto", "settings"]),
    ("common/consensus", &["engine", "proto", "server", "settings"]),
    ("client", &["budgets", "proto"]),
    ("client/python", &["client"]),
    ("etcd", &["budgets", "client", "proto", "server"]),
    ("placement", &["advice", "consensus", "engine", "proto", "server", "settings"]),
    ("store", &["budgets", "client", "consensus", "engine", "proto", "server", "settings"]),
    ("cli/backup", &["client", "consensus", "engine", "etcd", "proto"]),
    (
        "cli/commands",
        &[
            "advice",
            "backup",
            "client",
            "consensus",
            "engine",
            "etcd",
            "placement",
            "proto",
            "server",
            "store",
        ],
    ),
    (
        "cli/node",
        &[
            "advice",
            "backup",
            "client",
            "commands",
            "consensus",
            "engine",
            "placement",
            "proto",
            "server",
            "store",
        ],
    ),
    ("cli/workloads", &["client", "commands", "etcd", "placement", "proto"]),
    ("cli", &["commands", "node", "placement", "server", "store", "workloads"]),
    ("tests", &["client", "consensus", "engine", "etcd", "placement", "proto", "store"]),
    ("tests/process", &["client", "engine", "etcd", "proto", "tests", "workloads"]),
    (
        "tests/simulator",
        &[
            "budgets",
            "client",
            "consensus",
            "engine",
            "etcd",
            "placement",
            "proto",
            "store",
            "tests",
        ],
    ),
    ("tests/support", &["client", "engine", "proto"]),
    ("tests/tidy", &[]),
];

/// The crates that the tests of any crate may use.
const FOR_TESTS: [&str; 3] = ["test-support", "tests", "tidy"];

/// Checks that the manifest of the crate in `dir` has only allowed dependencies.
pub fn check_dependencies(dir: &str, manifest: &str) -> Result<(), String> {
    let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(name, _)| *name == dir) else {
        return Err("has no allowed dependencies listed in tests/tidy/src/crates.rs".to_owned());
    };
    let mut is_for_tests = false;
    for line in manifest.lines() {
        if line.starts_with('[') {
            is_for_tests = line == "[dev-dependencies]";
        }
        let Some(name) = line.trim().strip_prefix("quorate-") else { continue };
        let name = name.split(['.', ' ', '=']).next().unwrap_or(name);
        if !(allowed.contains(&name) || is_for_tests && FOR_TESTS.contains(&name)) {
            return Err(format!("uses {name}, but may use only {allowed:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upward_and_sideways_dependencies_are_rejected() {
        let uses = |name: &str| format!("[dependencies]\nquorate-{name}.workspace = true\n");
        assert!(check_dependencies("store", &uses("consensus")).is_ok());
        assert!(check_dependencies("store", &uses("placement")).is_err());
        assert!(check_dependencies("placement", &uses("store")).is_err());
        assert!(check_dependencies("placement", &uses("client")).is_err());
        assert!(check_dependencies("client", &uses("consensus")).is_err());
        assert!(check_dependencies("client", &uses("test-support")).is_err());
        let for_tests = uses("test-support").replace("[dep", "[dev-dep");
        assert!(check_dependencies("client", &for_tests).is_ok());
        assert!(check_dependencies("elsewhere", "").is_err());
    }
}
