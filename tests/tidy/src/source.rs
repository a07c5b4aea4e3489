//! Lints on a single source file: it has a module doc, searches no error message and, if it is part
//! of a *core* (deterministic logic), does no IO. The backup engine does not use the terminal.

/// Names banned in cores, each with the reason.
const BANNED_IN_CORES: [(&str, &str); 16] = [
    ("tokio", "deterministic code must not use an async runtime"),
    ("tonic::", "deterministic code must not make RPCs"),
    ("quorate_server", "deterministic code must not use threads or sockets"),
    ("shell::", "a core must not depend on a shell"),
    ("std::thread", "deterministic code must not use threads"),
    ("std::fs", "deterministic code must not use files"),
    ("std::net", "deterministic code must not use sockets"),
    ("Instant::now", "pass the time as an argument"),
    ("SystemTime", "pass the time as an argument"),
    (".elapsed()", "pass the time as an argument"),
    ("moka", "its caches read the clock and hash randomly"),
    ("rand::random", "pass the random generator as an argument"),
    ("entropy::random", "pass the random generator as an argument"),
    ("SysRng", "pass the random generator as an argument"),
    ("rand::rng", "pass the random generator as an argument"),
    ("make_rng", "pass the random generator as an argument"),
];

/// The parts of `consensus` and `engine` that may do IO (threads, sockets and disks).
const SHELLS: [&str; 4] = [
    "common/consensus/src/shell/",
    "common/engine/src/durable.rs",
    "common/engine/src/rocks/",
    "common/engine/src/writeback.rs",
];

/// The parts of `client/src` that may do IO. The rest reaches the outside only through `io.rs`.
const CLIENT_SHELLS: [&str; 16] = [
    "base/entropy.rs",
    "bulk/ingest.rs",
    "connection/grpc.rs",
    "connection/link/",
    "connection/runtime.rs",
    "dispatch/client.rs",
    "history.rs",
    "placement/",
    "raw_kv/fake/",
    "transport/addresses.rs",
    "transport/feed.rs",
    "transport/io.rs",
    "transport/lane/",
    "transport/stores.rs",
    "watch/mod.rs",
    "watch/timed.rs",
];

/// The modules that may search error messages, because only text reaches them.
const TEXT_READERS: [&str; 2] = ["common/engine/src/rocks/message.rs", "proto/src/reason.rs"];

/// Returns whether a file belongs to a core: deterministic logic without IO.
pub fn is_core(path: &str) -> bool {
    if let Some(file) = path.strip_prefix("client/src/") {
        // Tests need the clock for the origin of their virtual time.
        return !file.ends_with("tests.rs")
            && !CLIENT_SHELLS.iter().any(|shell| file.starts_with(shell));
    }
    path.contains("/src/core/")
        || ((path.starts_with("common/consensus/src/") || path.starts_with("common/engine/src/"))
            && !SHELLS.iter().any(|shell| path.starts_with(shell)))
}

/// Returns whether a file's path marks it as a test or a helper of tests.
pub fn is_test(path: &str) -> bool {
    path.split('/').any(|part| part == "tests" || part == "testing.rs")
        || path.ends_with("tests.rs")
}

/// Checks that a file starts with a `//!` module doc.
pub fn check_module_doc(text: &str) -> Result<(), String> {
    // Inner attributes and plain comments may precede it.
    let skipped =
        |line: &&str| line.trim().is_empty() || line.starts_with("#![") || line.starts_with("// ");
    let first = text.lines().find(|line| !skipped(line));
    match first {
        Some(line) if line.starts_with("//! ") && line.len() > 8 => Ok(()),
        Some(_) | None => Err("does not start with a `//!` module doc".to_owned()),
    }
}

/// Checks that a core file uses no IO, clock or randomness.
pub fn check_purity(path: &str, text: &str) -> Result<(), String> {
    if !is_core(path) {
        return Ok(());
    }
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.split("//").next().unwrap_or("");
        if let Some((used, why)) = BANNED_IN_CORES.iter().find(|(banned, _)| code.contains(banned))
        {
            return Err(format!("line {number} uses {used}: {why}"));
        }
    }
    Ok(())
}

/// Checks that a file of the backup engine does not use the terminal.
pub fn check_no_terminal(path: &str, text: &str) -> Result<(), String> {
    const BANNED: [&str; 7] =
        ["print!", "println!", "stdin", "stdout", "stderr", "clap::", "indicatif"];
    if !path.starts_with("cli/backup/src/") {
        return Ok(());
    }
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.split("//").next().unwrap_or("");
        if let Some(used) = BANNED.iter().find(|banned| code.contains(**banned)) {
            return Err(format!("line {number} uses {used}: report through the `Observer`"));
        }
    }
    Ok(())
}

/// Checks that product code does not search an error's text for a literal. It knows such a text
/// only by the usual names.
pub fn check_no_text_matching(path: &str, text: &str) -> Result<(), String> {
    const TEXTS: [&str; 6] = ["cause", "error", "message", "message()", "reason", "to_string()"];
    const SEARCHES: [&str; 6] =
        ["contains", "ends_with", "split", "split_once", "starts_with", "strip_prefix"];
    if is_test(path) || TEXT_READERS.contains(&path) {
        return Ok(());
    }
    for (number, line) in (1..).zip(text.lines().take_while(|line| *line != "mod tests {")) {
        let searches_text = |(at, _)| {
            let (receiver, method) = line[..at].rsplit_once('.').unwrap_or_default();
            SEARCHES.contains(&method) && TEXTS.iter().any(|name| receiver.ends_with(name))
        };
        if line.match_indices("(\"").any(searches_text) {
            return Err(format!(
                "line {number} searches an error's text: match on a variant or category, or add \
                 the text to one of {TEXT_READERS:?}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_must_start_with_a_doc_comment() {
        assert!(check_module_doc("//! What it is for.\nuse a;\n").is_ok());
        assert!(check_module_doc("#![allow(x)]\n//! What it is for.\n").is_ok());
        assert!(check_module_doc("use a;\n//! Too late.\n").is_err());
        assert!(check_module_doc("//! x\n").is_err());
        assert!(check_module_doc("").is_err());
    }

    #[test]
    fn searching_an_error_message_is_caught_outside_tests() {
        let (product, search) = ("etcd/src/core/error.rs", "if reason.contains(\"disk full\") {");
        assert!(check_no_text_matching(product, search).is_err());
        assert!(check_no_text_matching(product, "error.to_string().starts_with(\"a\")").is_err());
        assert!(check_no_text_matching(product, "path.starts_with(\"/v3\")").is_ok());
        assert!(check_no_text_matching(product, &format!("mod tests {{\n{search}")).is_ok());
        for allowed in ["store/tests/txn/wire.rs", "cli/src/args_tests.rs", TEXT_READERS[0]] {
            assert!(check_no_text_matching(allowed, search).is_ok());
        }
    }

    #[test]
    fn cores_are_distinguished_from_shells() {
        assert!(is_core("store/src/core/applier/mod.rs"));
        assert!(is_core("common/consensus/src/multi_raft/mod.rs"));
        assert!(!is_core("common/consensus/src/shell/mod.rs"));
        assert!(is_core("common/engine/src/memory/mod.rs"));
        assert!(!is_core("common/engine/src/rocks/mod.rs"));
        assert!(!is_core("store/src/shell/run/mod.rs"));
        assert!(is_core("client/src/txn/resolve.rs"));
        assert!(!is_core("client/src/transport/lane/mod.rs"));
    }

    #[test]
    fn a_backup_engine_that_prints_is_caught() {
        let engine = "cli/backup/src/create.rs";
        assert!(check_no_terminal(engine, "observer.note(text); // not to stderr").is_ok());
        assert!(check_no_terminal(engine, "eprintln!(\"retrying\");").is_err());
        assert!(check_no_terminal(engine, "writeln!(io::stdout())").is_err());
        assert!(check_no_terminal("cli/commands/src/output/mod.rs", "io::stdout()").is_ok());
    }

    #[test]
    fn a_core_that_reads_the_clock_is_caught() {
        let core = "placement/src/core/mod.rs";
        assert!(check_purity(core, "// as in tokio\nlet a = 1;\n").is_ok());
        assert_eq!(
            check_purity(core, "\nlet now = std::time::Instant::now();\n"),
            Err("line 2 uses Instant::now: pass the time as an argument".to_owned())
        );
        assert!(check_purity(core, "use tokio::sync::mpsc;\n").is_err());
        assert!(check_purity("placement/src/shell/mod.rs", "use tokio::sync::mpsc;\n").is_ok());
    }
}
