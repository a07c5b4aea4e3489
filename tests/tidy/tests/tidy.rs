//! Runs the repository lints: module docs, no IO in deterministic (core) modules, dependency
//! direction, links and scripts.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::Path;

use quorate_tidy::{Workspace, crates, docs, layers, packages, source, tiers};

/// Fails with all problems, not only the first.
fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n  {}\n", problems.join("\n  "));
}

#[test]
fn source_files_are_tidy() {
    let files = Workspace::open().unwrap().texts("rs").unwrap();
    assert!(files.len() > 50, "only {} source files found", files.len());
    let mut problems = Vec::new();
    for (path, text) in &files {
        let rules = [
            source::check_module_doc(text),
            source::check_purity(path, text),
            source::check_no_terminal(path, text),
            source::check_no_text_matching(path, text),
        ];
        problems
            .extend(rules.into_iter().filter_map(Result::err).map(|why| format!("{path} {why}")));
    }
    assert!(files.iter().any(|(path, _)| source::is_core(path)), "no file matches `is_core`");
    assert_none(&problems);
}

#[test]
fn dependencies_point_down() {
    let manifests = Workspace::open().unwrap().texts("toml").unwrap();
    let mut checked = 0;
    let mut problems = Vec::new();
    for (path, text) in &manifests {
        let Some(dir) = path.strip_suffix("/Cargo.toml") else { continue };
        checked += 1;
        if let Err(why) = crates::check_dependencies(dir, text) {
            problems.push(format!("{dir} {why}"));
        }
    }
    assert_eq!(checked, crates::ALLOWED_DEPENDENCIES.len(), "unexpected number of crates");
    assert_none(&problems);
}

#[test]
fn shipped_code_uses_every_core_package() {
    let unused = packages::unused(&Workspace::open().unwrap().texts("rs").unwrap());
    assert!(unused.is_empty(), "no shipped code imports {unused:?}");
}

#[test]
fn layers_import_downwards() {
    let files = Workspace::open().unwrap().texts("rs").unwrap();
    for (dir, _) in layers::STACKS {
        assert!(files.iter().any(|(path, _)| path.starts_with(dir)), "{dir} has no files");
    }
    let problems = files.iter().filter_map(|(path, text)| {
        layers::imports_point_down(path, text).err().map(|why| format!("{path} {why}"))
    });
    assert_none(&problems.collect::<Vec<_>>());
}

#[test]
fn doc_links_and_paths_exist() {
    let workspace = Workspace::open().unwrap();
    let mut problems = Vec::new();
    let pages: BTreeMap<_, _> = workspace.texts("md").unwrap().into_iter().collect();
    for (page, text) in &pages {
        for target in docs::links(page, text) {
            if !workspace.has(&target) {
                problems
                    .push(format!("{page} links to {}, which does not exist", target.display()));
            }
        }
    }
    let kinds = ["rs", "proto", "toml", "sh", "yml"];
    for (path, text) in kinds.into_iter().flat_map(|kind| workspace.texts(kind).unwrap()) {
        // The link checker's unit tests mention made-up paths.
        if path != "tests/tidy/src/docs.rs" {
            let found = docs::check_references(&text, |target| workspace.has(target), &pages);
            problems.extend(found.into_iter().map(|why| format!("{path} {why}")));
        }
    }
    assert_none(&problems);
}

#[test]
fn scripts_can_be_run_and_stop_at_errors() {
    use std::os::unix::fs::PermissionsExt as _;
    let workspace = Workspace::open().unwrap();
    let mut scripts = workspace.files_under("scripts");
    scripts.extend(workspace.files_under(".ci"));
    scripts.retain(|(path, _)| path != "scripts/README.md");
    assert!(scripts.iter().any(|(path, _)| path == "scripts/up.sh"));
    let mut problems = Vec::new();
    for (path, full) in &scripts {
        let text = std::fs::read_to_string(full).unwrap();
        // `lib/` is only sourced, and the packaging files are inputs of dpkg, systemd and Docker.
        if path.starts_with("scripts/lib/") || path.starts_with("scripts/packaging/") {
            continue;
        }
        let executable = std::fs::metadata(full).unwrap().permissions().mode() & 0o111 != 0;
        if !executable {
            problems.push(format!("{path} is not executable: chmod +x {path}"));
        }
        if !text.starts_with("#!/usr/bin/env bash\n") || !text.contains("\nset -euo pipefail\n") {
            problems.push(format!("{path} does not begin with bash and `set -euo pipefail`"));
        }
    }
    assert_none(&problems);
    assert!(workspace.has(Path::new("scripts/test.sh")));
}

#[test]
fn the_default_tier_tests_every_guarantee() {
    let sources = Workspace::open().unwrap().texts("rs").unwrap();
    let guarantees = include_str!("../../../docs/guarantees.md");
    assert_none(&tiers::check_ci_only(include_str!("../../ci-only.txt"), guarantees, &sources));
}
