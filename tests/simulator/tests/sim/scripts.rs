//! Runs each script under several seeds, as it is and with its bug put back.
//!
//! `QUORATE_SCRIPT` selects the scripts whose names contain it. With `QUORATE_SEED`, only that seed
//! runs, and its events are printed.

use quorate_simulator::{Case, Script};

use super::{from_environment, is_caught_by, parallel_map, run_case};

/// Runs the selected scripts and seeds, and asserts that `problem` finds nothing in any of them.
fn check_scripts(test: &str, problem: impl Fn(&Script, Case) -> Option<String> + Sync) {
    let name = std::env::var("QUORATE_SCRIPT").unwrap_or_default();
    let printed = from_environment("QUORATE_SEED");
    let first = printed.or(from_environment("QUORATE_FIRST")).unwrap_or(0);
    let default_count = if cfg!(debug_assertions) { 1 } else { 10 };
    let count = printed.map_or(from_environment("QUORATE_SEEDS").unwrap_or(default_count), |_| 1);
    let scripts = Script::ALL.iter().filter(|script| script.name.contains(&name));
    let runs: Vec<_> =
        scripts.flat_map(|script| (first..first + count).map(move |seed| (script, seed))).collect();
    assert!(!runs.is_empty(), "no script has {name:?} in its name");
    let failures = parallel_map(&runs, |&(script, seed)| {
        let case = script.case(seed);
        let problem = problem(script, if printed.is_some() { case.printed() } else { case })?;
        Some(format!("QUORATE_SCRIPT={} QUORATE_SEED={seed}: {problem}", script.name))
    });
    let failures: Vec<String> = failures.into_iter().flatten().collect();
    assert!(
        failures.is_empty(),
        "\n{}\nreplay one by setting its variables for:\n  scripts/cargo.sh test --workspace \
         --test sim -- {test} --nocapture",
        failures.join("\n")
    );
}

#[test]
fn scripts_pass() {
    check_scripts("scripts_pass", |_, case| run_case(case).err());
}

#[test]
fn scripts_fail_with_their_bugs() {
    check_scripts("scripts_fail", |Script { mutant, .. }, case| {
        match run_case(case.with_mutant(*mutant)) {
            Ok(_) => Some(format!("passes with {mutant:?}, so it misses its race")),
            Err(violation) if is_caught_by(*mutant, &violation) => None,
            Err(violation) => {
                Some(format!("fails with {mutant:?} for another reason: {violation}"))
            }
        }
    });
}
