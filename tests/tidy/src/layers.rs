//! The direction of imports between the layers of a crate.

/// The directories whose modules are layers, each with its layers, lowest first.
pub const STACKS: [(&str, &[&str]); 11] = [
    (
        "cli/commands/src/",
        &[
            "exit",
            "output",
            "bounds",
            "local_path",
            "dashes",
            "id",
            "duration",
            "cutoff",
            "screen",
            "terminal",
            "logging",
            "settings",
            "cert",
            "names",
            "health",
            "cluster",
            "init",
            "runtime",
            "stream_gaps",
            "kv",
            "txn",
            "backup",
            "etcd",
            "admin",
            "dispatch",
        ],
    ),
    ("cli/node/src/", &["console", "process", "start", "standalone"]),
    (
        "common/consensus/src/",
        &[
            "time",
            "options",
            "members",
            "host",
            "liveness",
            "changed",
            "view",
            "api",
            "group",
            "multi_raft",
            "snapshot",
            "worker",
            "consistency",
            "shell",
        ],
    ),
    (
        "etcd/src/core/",
        &[
            "error",
            "limits",
            "revision",
            "layout",
            "record",
            "headers",
            "large",
            "context",
            "kv",
            "members",
            "lease",
            "epoch",
            "watch",
            "concurrency",
            "passwords",
            "access",
            "gateway",
        ],
    ),
    (
        "etcd/src/shell/",
        &[
            "cork",
            "flow",
            "authority",
            "grpc",
            "json",
            "outbound",
            "inbound",
            "parts",
            "unsent",
            "logins",
            "quota",
            "node",
            "user",
            "peer",
            "pacing",
            "call",
            "events",
            "lists",
            "outcome",
            "routes",
            "pages",
            "connection",
            "server",
        ],
    ),
    (
        "placement/src/core/",
        &["cluster", "changes", "replicated", "scheduling", "health", "leader", "driver"],
    ),
    (
        "placement/src/core/leader/",
        &[
            "oracle",
            "ids",
            "deadlocks",
            "raft_progress",
            "quorum",
            "node_counts",
            "clock",
            "journal",
            "quotas",
            "settings",
            "reports",
            "damage",
            "facts",
            "running",
            "monitor",
            "rounds",
            "membership",
        ],
    ),
    ("store/src/", &["core", "error", "config", "shell"]),
    (
        "store/src/core/",
        &["format", "mvcc", "state", "replica", "execution", "request", "background"],
    ),
    ("store/src/shell/", &["process", "in_flight", "cluster", "service", "tasks", "admin", "run"]),
    (
        "client/src/",
        &[
            "base",
            "connection",
            "placement",
            "router",
            "transport",
            "idempotency",
            "dispatch",
            "raw",
            "txn",
            "history",
            "watch",
            "change_feed",
            "bulk",
            "raw_kv",
            "simulation",
        ],
    ),
];

/// Files that continue the root module of their stack, and so may use all of its layers.
const PARTS_OF_ROOTS: [&str; 3] = [
    "placement/src/core/leader/on_report.rs",
    "placement/src/core/leader/queries.rs",
    "placement/src/core/leader/requests.rs",
];

/// Checks that a file in one of the [`STACKS`] belongs to a layer, and that no path in its code
/// leads to a higher layer, or to a re-export that hides the layer. Comments may link to any layer.
pub fn imports_point_down(path: &str, text: &str) -> Result<(), String> {
    let module = module_of(path);
    for (dir, layers) in STACKS.iter().filter(|(dir, _)| path.starts_with(dir)) {
        let root = module_of(dir);
        // The root module only declares the layers.
        let Some(own) = module.get(root.len()) else { continue };
        if PARTS_OF_ROOTS.contains(&path) && module.len() == root.len() + 1 {
            continue;
        }
        let Some(height) = layers.iter().position(|layer| layer == own) else {
            return Err(format!("is in none of the layers {}", layers.join(", ")));
        };
        for (line, target) in crate_paths(&module, text) {
            let Some(inside) = target.strip_prefix(root.as_slice()) else { continue };
            match inside.first() {
                Some(used) if layers[..=height].contains(used) => {}
                Some(used) if layers.contains(used) => {
                    return Err(format!("line {line} uses `{used}`, a layer above `{own}`"));
                }
                Some(_) | None => {
                    let used = target.join("::");
                    return Err(format!(
                        "line {line} uses `crate::{used}`; name its layer instead"
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Returns the module path of a file or directory in `CRATE/src`.
fn module_of(path: &str) -> Vec<&str> {
    let names = path.trim_end_matches(".rs").split('/').skip_while(|name| *name != "src").skip(1);
    names.filter(|name| !["", "mod", "lib"].contains(name)).collect()
}

/// Returns each path that starts with `crate` or `super`, relative to the crate's root, with its
/// line number. Expands the groups of `use` declarations.
fn crate_paths<'a>(module: &[&'a str], text: &'a str) -> Vec<(usize, Vec<&'a str>)> {
    let mut found = Vec::new();
    let mut scope = module.to_vec();
    let mut path: Option<Vec<&str>> = None;
    let mut groups = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let tokens = tokens(line.split("//").next().unwrap_or(""));
        if let [.., "mod", name, "{"] = tokens[..] {
            scope.push(name);
        } else if line == "}" {
            scope.truncate(module.len());
        }
        for (at, &token) in tokens.iter().enumerate() {
            let continues = tokens.get(at + 1) == Some(&":");
            let is_visibility = tokens[..at].ends_with(&["(", "in"]);
            match token {
                ":" | "," => {}
                "{" => groups.extend(path.take()),
                "}" => drop(groups.pop()),
                "crate" if continues && !is_visibility => path = Some(Vec::new()),
                "super" if continues && !is_visibility => {
                    let start = groups.last().unwrap_or(&scope);
                    path.get_or_insert_with(|| start.clone()).pop();
                }
                name => {
                    let Some(mut names) = path.take().or_else(|| groups.last().cloned()) else {
                        continue;
                    };
                    names.push(name);
                    match continues {
                        true => path = Some(names),
                        false => found.push((number, names)),
                    }
                }
            }
        }
    }
    found
}

/// Splits a line into identifiers and single punctuation marks, without the aliases of imports.
fn tokens(line: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let word = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (token, after) = rest.split_at(word.max(first.len_utf8()));
        if tokens.last() == Some(&"as") && !after.starts_with(':') {
            tokens.pop();
        } else {
            tokens.push(token);
        }
        rest = after.trim_start();
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upward_imports_are_rejected() {
        let check = |text| imports_point_down("placement/src/core/health/holes.rs", text);
        assert_eq!(check("use crate::core::cluster::tree::RegionTree;"), Ok(()));
        assert_eq!(check("evict_leader::NAME // see leader::Leader"), Ok(()));
        assert_eq!(
            check("\nuse crate::core::leader::Leader;"),
            Err("line 2 uses `leader`, a layer above `health`".to_owned())
        );
        assert!(check("use super::super::{cluster::tree, driver::DriverEvent};").is_err());
    }

    #[test]
    fn no_part_of_the_leader_sees_the_leader() {
        let check = |file: &str, text| {
            imports_point_down(&format!("placement/src/core/leader/{file}"), text)
        };
        assert!(check("rounds/mod.rs", "use super::Leader;").is_err());
        assert_eq!(check("queries.rs", "use super::Leader;"), Ok(()));
        assert!(check("queries.rs", "use crate::core::driver::Driver;").is_err());
    }

    #[test]
    fn every_file_of_the_core_is_in_a_layer() {
        assert!(imports_point_down("placement/src/core/stray.rs", "").is_err());
        assert_eq!(imports_point_down("placement/src/core/mod.rs", ""), Ok(()));
        assert_eq!(imports_point_down("placement/src/shell/mod.rs", "driver::X"), Ok(()));
    }

    #[test]
    fn groups_and_relative_paths_are_resolved() {
        let check = |text| imports_point_down("client/src/raw/mod.rs", text);
        assert_eq!(check("use crate::{base::{txn, error::Error}, router as routes};"), Ok(()));
        assert_eq!(check("use tokio::sync::watch::Sender;"), Ok(()));
        assert_eq!(check("mod tests {\n    use super::*;\n}"), Ok(()));
        assert_eq!(
            check("use crate::{\n    base::{limits, range},\n    txn,\n};"),
            Err("line 3 uses `txn`, a layer above `raw`".to_owned())
        );
        assert!(check("mod tag {\n}\nfn f() { super::watch::poll() }").is_err());
    }

    #[test]
    fn re_exports_cannot_hide_a_layer() {
        let check = |text| imports_point_down("store/src/core/mvcc/gc.rs", text);
        assert_eq!(check("pub(in crate::core) fn collect() {}"), Ok(()));
        assert_eq!(
            check("use crate::core::Applier;"),
            Err("line 1 uses `crate::core::Applier`; name its layer instead".to_owned())
        );
        for text in ["use crate::core;", "use super::super::*;", "use crate::StoreConfig;"] {
            assert!(check(text).is_err(), "{text}");
        }
    }
}
