//! The report of `scripts/test.sh --repeat`, for phases that print a test harness's lines.

use std::path::Path;
use std::process::Command;

/// Runs `round` three times as a shell function. Returns the success and the words of the output.
fn repeat(name: &str, round: &str) -> (bool, String) {
    let library = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/lib");
    let script = format!(
        r#"set -euo pipefail; exec 2>&1; . "$0/common.sh"; . "$0/phases.sh"; QUORATE_ROOT="$1"
        one_round() {{ {round}; }}
        begin_phases; repeat_phases 3 one_round; end_phases"#
    );
    let root =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
    let mut bash = Command::new("bash");
    let output = bash.args(["-c", &script, library]).arg(&root).output().expect("cannot run bash");
    std::fs::remove_dir_all(root).expect("cannot remove the logs");
    let text = String::from_utf8_lossy(&output.stdout);
    (output.status.success(), Vec::from_iter(text.split_whitespace()).join(" "))
}

#[test]
fn failures_are_counted_by_test_and_a_later_pass_hides_none() {
    let round = r#"
        harness() {
            [ "$phase_round" -lt 3 ] || return 0
            printf '%s\n' 'test often ... FAILED' '---- often stdout ----'
            [ "$phase_round" -eq 1 ] || echo 'test once ... FAILED'
            false
        }
        phase tests harness; phase crash test "$phase_round" -eq 0"#;
    let (passed, output) = repeat("counted", round);
    assert!(!passed && output.contains("after round 3: 3 (crash) 2 often 1 once"), "{output}");
}

#[test]
fn a_test_that_skips_itself_does_not_count_as_run() {
    let phase = r"phase tests printf '%s\n' 'SKIPPED page: no browser' 'test page ... ok'";
    let (passed, output) = repeat("skipped", &format!("{phase}; require_tests page"));
    assert!(!passed && output.contains("no browser"), "{output}");
}

#[test]
fn a_name_that_selects_no_running_test_is_an_error() {
    let phase = r"phase tests printf '%s\n' 'test a::b ... ok' 'test disk ... ignored, needs root'";
    for (names, expected) in [("a:: typo", "has 'typo' in its name"), ("disk", "needs root")] {
        let (passed, output) = repeat("names", &format!("{phase}; require_tests {names}"));
        assert!(!passed && output.contains(expected), "{output}");
    }
    let (passed, output) = repeat("names", &format!("{phase}; require_tests a::"));
    assert!(passed, "{output}");
}
