//! Small files and their directory entries survive a power cut. A preloaded library records the
//! calls that decide this.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_test_support::{UpCluster, free_ports, isolated, preload, program, run_to_exit};

/// Appends a line `CALL<tab>PATH[<tab>PATH]` to `$FILE_TRACE` for each successful call.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int record(long result, const char *call, const char *path, const char *other) {
    if (result != 0) return result;
    int trace = open(getenv("FILE_TRACE"), O_WRONLY | O_APPEND | O_CREAT, 0600);
    dprintf(trace, "%s\t%s\t%s\n", call, path, other);
    close(trace);
    return 0;
}

int fsync(int file) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0) return syscall(SYS_fsync, file);
    return record(syscall(SYS_fsync, file), "fsync", path, "");
}

int rename(const char *from, const char *to) {
    return record(renameat(AT_FDCWD, from, AT_FDCWD, to), "rename", to, from);
}

int unlink(const char *path) { return record(unlinkat(AT_FDCWD, path, 0), "unlink", path, ""); }

int mkdir(const char *path, mode_t mode) {
    return record(syscall(SYS_mkdirat, AT_FDCWD, path, mode), "mkdir", path, "");
}
"#;

/// The recorded calls: the name, the path, and for a rename the former path.
struct Trace(Vec<(String, PathBuf, PathBuf)>);

impl Trace {
    fn read(path: &Path) -> Self {
        let parse = |line: &str| match line.split('\t').collect::<Vec<_>>()[..] {
            [call, path, former] => (call.to_owned(), path.into(), former.into()),
            _ => panic!("{line}"),
        };
        Self(fs::read_to_string(path).unwrap().lines().map(parse).collect())
    }

    /// Returns true if `path` was last changed by `call`, and a power cut cannot undo or tear that.
    fn is_durable(&self, call: &str, path: &Path) -> bool {
        let Some(at) = self.0.iter().rposition(|it| it.0 == call && it.1 == path) else {
            return false;
        };
        let is_synced = |calls: &[(String, PathBuf, PathBuf)], path: &Path| {
            calls.iter().any(|it| it.0 == "fsync" && it.1 == path)
        };
        (call != "rename" || is_synced(&self.0[..at], &self.0[at].2))
            && is_synced(&self.0[at..], path.parent().unwrap())
    }
}

#[test]
fn commands_and_processes_leave_their_files_durable() {
    let mut cluster = UpCluster::new();
    let home = cluster.home().canonicalize().unwrap();
    // `LD_PRELOAD` cannot name a path with spaces, such as `home`.
    let library_dir = tempfile::tempdir().unwrap();
    let library = preload::build(library_dir.path(), "trace", SOURCE).unwrap();
    cluster.data = home.join("new/data");
    let quorate = |line: &str| {
        let words: Vec<_> =
            line.split(' ').map(|it| it.replace('~', home.to_str().unwrap())).collect();
        let mut command = isolated(Command::new(program()), &home);
        command.args(&words).env("LD_PRELOAD", &library).env("FILE_TRACE", home.join("trace"));
        run_to_exit(&mut command, &[line]).with_code(0);
    };
    fs::write(home.join("given.toml"), "").unwrap();
    let ports = format!("--placement-port={} --store-port={}", free_ports(1), free_ports(1));
    quorate(&format!(
        "up --data=~/new/data --placements=1 --stores=1 {ports} --placement-config=~/given.toml"
    ));
    quorate("kv put key value");
    quorate("kv export ~/export.tsv");
    let trace = Trace::read(&home.join("trace"));
    let mut unsynced =
        Vec::from_iter(Some("export.tsv").filter(|it| !trace.is_durable("rename", &home.join(it))));
    quorate("backup create ~/copies/repository");
    quorate("cert ca --dir=~/keys/certs");
    cluster.down().with_code(0);
    fs::write(home.join("new/data/store-1/ACCEPT_STALE"), "").unwrap();
    quorate("up --data=~/new/data");

    let trace = Trace::read(&home.join("trace"));
    let expected = [
        ("mkdir", "new new/data new/data/store-1 copies copies/repository keys keys/certs"),
        (
            "rename",
            "new/data/cluster.toml new/data/store.toml new/data/placement.toml keys/certs/ca.key",
        ),
        ("unlink", "new/data/store-1/ACCEPT_STALE"),
    ];
    for (call, paths) in expected {
        unsynced.extend(paths.split(' ').filter(|path| !trace.is_durable(call, &home.join(path))));
    }
    assert_eq!(unsynced, [""; 0]);
}
