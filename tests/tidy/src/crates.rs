//! Checks the direction of dependencies between workspace crates.

/// Each crate, with the workspace crates that it may depend on.
pub const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("proto", &[]),
    ("wire", &["proto"]),
    ("engine", &["proto"]),
    ("server", &["proto", "wire"]),
    ("consensus", &["engine", "proto", "server", "wire"]),
    ("client", &["proto", "wire"]),
    ("etcd", &["client", "proto", "server", "wire"]),
    ("placement", &["consensus", "engine", "proto", "server", "wire"]),
    ("store", &["client", "consensus", "engine", "proto", "server", "wire"]),
    (
        "commands",
        &[
            "client",
            "consensus",
            "engine",
            "etcd",
            "placement",
            "proto",
            "server",
            "store",
            "tidy",
            "wire",
        ],
    ),
    ("workloads", &["client", "commands", "etcd", "placement", "proto"]),
    ("cli", &["client", "commands", "placement", "proto", "server", "store", "tidy", "workloads"]),
    (
        "tests",
        &[
            "cli",
            "client",
            "consensus",
            "engine",
            "etcd",
            "placement",
            "proto",
            "store",
            "tidy",
            "wire",
        ],
    ),
    ("tests/process", &["client", "engine", "etcd", "proto", "tests", "wire"]),
    ("tests/tidy", &[]),
];

/// Checks that the manifest of the crate in `dir` has only allowed dependencies.
pub fn check_dependencies(dir: &str, manifest: &str) -> Result<(), String> {
    let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(name, _)| *name == dir) else {
        return Err("has no allowed dependencies listed in tests/tidy/src/crates.rs".to_owned());
    };
    for line in manifest.lines() {
        let Some(name) = line.trim().strip_prefix("quorate-") else { continue };
        let name: String = name.chars().take_while(char::is_ascii_alphanumeric).collect();
        if !allowed.contains(&name.as_str()) {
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
        assert!(check_dependencies("elsewhere", "").is_err());
    }
}
