//! Checks that the README's two scripts name a missing tool before they compile anything.
//!
//! Shell functions stand in for the tools, and the `PATH` has no package manager or compiler.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Command;
use std::{env, fs};

/// A machine that has every tool, and a user who is not root.
const MACHINE: &str = r#"
cargo() { [ "$2" = --version ] || { echo "STARTED cargo $*" >&2; exit 99; }; [ "$1" != "${lacks:-}" ]; }
rustc() { echo rustc 1.100.0; }
openssl() { echo OpenSSL 3.0.0; }
id() { echo 1000; }
uname() { echo Linux; }
for tool in c++ ar shellcheck realpath sha256sum script tar gzip mount unshare btrfs; do
    eval "$tool() { :; }"
done
LIBCLANG_PATH=/libclang
"#;

const UTILITIES: &str = "awk basename bash cat cksum cut dirname getconf grep mkdir mktemp rm sed";

/// Runs a script after applying `change` to the machine, and returns its error output.
fn run(command: &str, change: &str) -> String {
    let name = format!("tools-{}-{:?}", std::process::id(), std::thread::current().id());
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::create_dir_all(&home).unwrap();
    let path = env::var_os("PATH").unwrap();
    for utility in UTILITIES.split(' ') {
        let found = env::split_paths(&path).map(|dir| dir.join(utility)).find(|it| it.is_file());
        std::os::unix::fs::symlink(found.unwrap(), home.join(utility)).unwrap();
    }
    let output = Command::new(home.join("bash"))
        .args(["-c", &format!("{MACHINE}{change}\n. scripts/{command}")])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .env_clear()
        .envs([("HOME", &home), ("PATH", &home)])
        .output()
        .unwrap();
    fs::remove_dir_all(home).unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success(), "{command} after `{change}`: {errors}");
    errors
}

fn assert_missing(command: &str, change: &str, tool: &str, advice: &str) {
    let errors = run(command, change);
    let is_named = errors.contains(&format!("{tool} is missing")) && errors.contains(advice);
    assert!(is_named && !errors.contains("STARTED"), "{command} after `{change}`: {errors}");
}

#[test]
fn the_build_starts_if_no_tool_is_missing() {
    for command in ["up.sh", "test.sh"] {
        let errors = run(command, "");
        assert!(errors.contains("STARTED cargo build"), "{command}: {errors}");
    }
}

#[test]
fn a_missing_build_tool_is_named() {
    let bare_mac = "unset LIBCLANG_PATH; uname() { echo Darwin; }; xcrun() { echo ~/bin/clang; }";
    for command in ["up.sh", "test.sh"] {
        assert_missing(command, "unset -f cargo", "Rust", "rustup");
        assert_missing(command, "c++() { false; }", "a C++ compiler", "dnf install gcc-c++");
        assert_missing(command, bare_mac, "libclang", "xcode-select --install");
    }
}

#[test]
fn a_missing_test_tool_is_named() {
    assert_missing("test.sh", "lacks=fmt", "rustfmt", "component add rustfmt");
    assert_missing("test.sh", "unset -f shellcheck", "ShellCheck", "brew install shellcheck");
    assert_missing("test.sh", "openssl() { echo LibreSSL 3.3; }", "OpenSSL 3", "install openssl");
    assert_missing("test.sh --ci", "lacks=clippy", "clippy", "component add clippy");
    let lints = "test.sh --ci --only lints";
    assert_missing(lints, "python3() { false; }", "Python 3.15 or newer", "python.org");
    let without_venv = r#"python3() { [[ "$2" != *venv* ]]; }"#;
    assert_missing(lints, without_venv, "Python with venv", "install python3-venv");
    assert_missing("test.sh --ci --only processes", "", "chromedriver", "chromium-driver");
}

#[test]
fn a_user_who_may_not_use_sudo_gets_advice() {
    let change = "c++() { false; }; apt-get() { false; }; sudo() { false; }";
    assert_missing("up.sh", change, "a C++ compiler", "apt-get install g++");
}
