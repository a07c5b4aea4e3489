//! Configuration files: BOMs and CRLF line endings are accepted, and each mistake gives a one-line
//! error.

use std::path::Path;

use quorate_test_support::{CommandOutput, run};

fn show(home: &Path, file: &Path, more: &[&str]) -> CommandOutput {
    let file = file.display().to_string();
    run(home, &[&["config", "show", "store", "-o", "plain", "--config", &file], more].concat())
}

#[test]
fn bom_and_crlf_are_accepted() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("my settings.toml");
    let text = "# with a comment\n\n[split]\nregion_bytes = 7_000\n\n[raft]\ntick_ms = 50\n";
    for text in [text.to_owned(), text.replace('\n', "\r\n"), format!("\u{feff}{text}")] {
        for text in [text.clone(), text.trim_end().to_owned()] {
            std::fs::write(&file, &text).unwrap();
            let shown = show(home.path(), &file, &["--origin"]).with_code(0).stdout;
            let line = |key: &str| shown.lines().find(|line| line.starts_with(key)).unwrap_or("");
            let origin = format!("file {}", file.display());
            assert_eq!(line("split.region_bytes\t"), format!("split.region_bytes\t7000\t{origin}"));
            assert_eq!(line("raft.tick_ms\t"), format!("raft.tick_ms\t50\t{origin}"));
            assert_eq!(line("split.region_keys\t"), "split.region_keys\t960000\tdefault");
        }
    }
}

#[test]
fn config_errors_take_one_line() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("bad.toml");
    let utf16: Vec<u8> = "[raft]\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (bytes, words) in [
        (
            &b"[raft]\r\ntik_ms = 1\r\n"[..],
            &["line 2", "`raft.tik_ms`, did you mean `raft.tick_ms`?"][..],
        ),
        (b"\xef\xbb\xbfdatta = 'x'\n", &["line 1", "did you mean `data`?"]),
        (b"'raft.tick_ms' = 50\n", &["line 1", "write `raft.tick_ms` without quotes"]),
        (b"[raft]\ntick_ms = '50'\n", &["line 2", "`raft.tick_ms` must be a whole number"]),
        (b"[raft]\ntick_ms = 5.5\n", &["line 2", "`raft.tick_ms` must be a whole number"]),
        (b"[raft]\ntick_ms = -5\n", &["raft.tick_ms is -5", "bad.toml", "write 1 to 10000"]),
        (b"[engine]\nopen_files = 5000000000\n", &["engine.open_files", "not valid"]),
        (b"placement = 'a:1'\n", &["line 1", "`placement` must be a list of strings in quotes"]),
        (b"placement = ['a:1'\n", &["bad.toml line", "correct it"]),
        (b"data = C:\\data\n", &["bad.toml line 1", "correct it"]),
        (b"data = 'a'\ndata = 'b'\n", &["bad.toml line 2", "duplicate key"]),
        (&utf16, &["bad.toml is not UTF-8", "save it as UTF-8"]),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let output = show(home.path(), &file, &[]).with_code(1);
        let printed = &output.stderr;
        let text = String::from_utf8_lossy(bytes);
        assert_eq!((output.stdout.as_str(), printed.lines().count()), ("", 1), "{text}: {printed}");
        assert!(words.iter().all(|word| printed.contains(word)), "{text}: {printed}");
    }
    show(home.path(), home.path(), &[])
        .assert_fails(1, &["cannot read the configuration", "check the path"]);
    let nowhere = home.path().join("nowhere.toml");
    show(home.path(), &nowhere, &[]).assert_fails(1, &["nowhere.toml", "check the path"]);
    show(home.path(), &nowhere, &["--raft-tick-ms", "x"]).with_code(1);
}

#[test]
fn a_value_outside_its_range_is_shown_with_a_warning_and_refused_by_a_process() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("store.toml");
    std::fs::write(&file, "[snapshot]\nsending = 5000\n").unwrap();
    let shown = show(home.path(), &file, &[]).with_code(0);
    assert!(shown.stdout.contains("snapshot.sending\t5000\n"), "{shown:?}");
    assert!(shown.stderr.contains("would refuse"), "{shown:?}");
    run(home.path(), &["store", "--config", &file.display().to_string()])
        .assert_fails(1, &["snapshot.sending", "1024"]);
}
