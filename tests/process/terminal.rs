//! `kv shell` and `top` on a terminal and without one; completions and man pages.

use std::os::unix::fs::MetadataExt as _;

use quorate_test_support::{Cluster, ClusterShape, until};
use rustix::process::Signal;
use serde_json::Value;

use crate::RECOVERY_TIMEOUT;
use crate::interactive::{InteractiveCommand, sh};

/// The escape sequence that the line editor prints when it starts reading a line.
pub(crate) const LINE_EDITOR_START: &str = "\x1b[?2004h";
/// The escape sequence that leaves the alternate screen.
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?1049l";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shell_top_and_completions_work_on_a_terminal() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    a_script_ends_at_its_first_failure(&cluster);
    the_shell_completes_hints_and_remembers(&cluster);
    top_puts_the_hot_range_first(&cluster);
    top_restores_the_terminal_on_any_exit(&cluster);
    completions_and_man_pages_list_the_commands(&cluster);
}

fn a_script_ends_at_its_first_failure(cluster: &Cluster) {
    let script =
        "# why\r\nput a\\x00 'b c'\r\n\nget a\\x00\nget none\nimport -\nput a it's\nget a\\x00";
    std::fs::write(cluster.home().join("script"), script).unwrap();
    let output = sh(cluster, "$Q kv shell < script").with_code(1);
    assert_eq!(
        (&*output.stdout, &*output.stderr),
        ("b c\n", "quorate: line 5: no value under none\n")
    );
    let output = sh(cluster, "$Q kv shell --keep-going < script");
    assert_eq!(output.stdout, "b c\nb c\n");
    output
        .assert_fails(1, &["line 6: cannot read data from stdin", "line 7: a quote is not closed"]);
    let output = sh(cluster, r"yes 'get a\x00' | { $Q kv shell; echo ended $? >&2; } | head -1");
    assert_eq!((&*output.stdout, output.stderr.contains("quorate")), ("b c\n", false));
    assert!(output.stderr.contains("ended 1"), "{}", output.stderr);
}

fn the_shell_completes_hints_and_remembers(cluster: &Cluster) {
    cluster.quorate(&["kv", "put", "user/ada l", "Lovelace"]).with_code(0);
    let mut shell = InteractiveCommand::on_terminal(cluster, "$Q kv shell");
    shell.expect(LINE_EDITOR_START);
    shell.send("nonsense\r").expect("unrecognized");
    shell.expect(LINE_EDITOR_START);
    shell.send("watch\r").expect("watching from");
    shell.send("\x03").expect("to resume");
    shell.expect(LINE_EDITOR_START);
    // Enter must work after a Tab with no completions, and after typing past an open menu.
    for keys in ["get none\t\r", "get \tnone\r"] {
        shell.send(keys).expect("no value under none");
        shell.expect(LINE_EDITOR_START);
    }
    shell.send("pu\t").expect("<KEY> <VALUE>");
    shell.send("\x15ge\t").expect("none");
    shell.send("us\t").expect("get user/");
    shell.send("\t").expect(r"get user/ada\x20l");
    shell.send("\r").expect("Lovelace");
    shell.expect(LINE_EDITOR_START);
    assert!(shell.is_raw());
    assert_eq!(shell.signal(Signal::TERM).wait_for_exit(), Some(1));
    assert!(!shell.is_raw());

    let mut shell = InteractiveCommand::on_terminal(cluster, "$Q kv shell");
    shell.expect(LINE_EDITOR_START);
    shell.send("\x1b[A\r").expect("Lovelace");
    shell.expect(LINE_EDITOR_START);
    // Ctrl-R finds the line. The first Enter accepts it, and the second runs it.
    shell.send("\x12nonsen\r\r").expect("unrecognized");
    shell.expect(LINE_EDITOR_START);
    assert_eq!(shell.send("\x04").wait_for_exit(), Some(0));
    let history = cluster.home().join("state/quorate/history").metadata().unwrap();
    assert_eq!(history.mode() & 0o077, 0, "other users can read the shell's history");
}

fn top_puts_the_hot_range_first(cluster: &Cluster) {
    sh(cluster, r"$Q region split 'v\x1b]0;title\x07'").with_code(0);
    until("`top` lists the written region first", RECOVERY_TIMEOUT, || {
        sh(cluster, "seq -f 'w%g,1' 500 | $Q kv import - --no-header").with_code(0);
        let top: Value = serde_json::from_str(&sh(cluster, "$Q top -o json").stdout).unwrap();
        let first = top["regions"][0]["start"] == r"v\x1b]0;title\x07";
        let busy = top["stores"][0]["writes_per_second"].as_u64() > Some(0);
        if first && busy { Ok(()) } else { Err(top.to_string()) }
    });
    let plain = sh(cluster, "$Q top | grep -v '^operator' | cut -f1").stdout;
    assert_eq!(plain, "health\nstore\nregion\nregion\nregion\n");
}

fn top_restores_the_terminal_on_any_exit(cluster: &Cluster) {
    let mut top = InteractiveCommand::on_terminal(cluster, "env NO_COLOR=1 $Q top --interval 3600");
    let wide = top.expect("by load");
    assert!(wide.contains(r"v\x1b]0;title\x07") && wide.contains("ADDRESS"), "{wide:?}");
    assert!(!wide.contains('\x07') && !wide.contains("\x1b[7m"), "{wide:?}");
    top.send("k").expect("by key");
    top.resize(40);
    let narrow = top.expect("by key");
    assert!(narrow.contains("WRITES/S") && !narrow.contains("ADDRESS"), "{narrow:?}");
    top.send("q").expect(LEAVE_ALTERNATE_SCREEN);
    assert_eq!((top.wait_for_exit(), top.is_raw()), (Some(0), false));

    for signal in [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT] {
        let mut top = InteractiveCommand::on_terminal(cluster, "$Q top");
        assert!(top.expect("q quit").contains("\x1b[7m") && top.is_raw());
        top.signal(signal).expect(LEAVE_ALTERNATE_SCREEN);
        assert_eq!((top.wait_for_exit(), top.is_raw()), (Some(0), false));
    }
}

fn completions_and_man_pages_list_the_commands(cluster: &Cluster) {
    let tab = r#"bash -c 'eval "$($Q completions bash)"; COMP_WORDS=(quorate kv cas --ab)
        COMP_CWORD=3; _quorate "${COMP_WORDS[0]}" --ab cas; echo "${COMPREPLY[@]}"'"#;
    assert_eq!(sh(cluster, tab).stdout, "--absent\n");
    for shell in ["zsh", "fish"] {
        assert!(
            cluster.quorate(&["completions", shell]).with_code(0).stdout.contains("keep-going")
        );
    }
    let page = sh(cluster, "$Q man pages/man1 && cat pages/man1/quorate-kv-cas.1").stdout;
    assert!(page.contains(r"\-\-absent") && page.contains(r"\-\-placement"), "{page}");
    cluster.quorate(&["man", "script"]).assert_fails(1, &["cannot write into script"]);
}
