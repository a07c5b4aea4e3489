//! Log rotation as logrotate does it: rename the file, then send SIGHUP.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_test_support::{TestProcess, free_pair, until};

const TIMEOUT: Duration = Duration::from_secs(30);

#[track_caller]
fn wait_for_line(path: &Path, wanted: &str) {
    until(wanted, TIMEOUT, || {
        let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
        if text.contains(wanted) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn sighup_reopens_the_log_file() {
    let home = tempfile::tempdir().unwrap();
    // The store is still starting: it waits for a placement member that does not exist.
    let no_placement = vec![format!("--placement={}", free_pair().0)];
    for (role, flags) in [("placement", Vec::new()), ("store", no_placement)] {
        let [log, first, second] = [0, 1, 2].map(|n| home.path().join(format!("{role}.log.{n}")));
        let mut process = TestProcess::new(home.path(), role, 1, flags);
        process.replace_flag(&format!("--log-file={}", log.display()));
        process.start();
        wait_for_line(&log, "\n");

        fs::rename(&log, &first).unwrap();
        process.hang_up();
        wait_for_line(&log, "reopened the log file");
        assert_eq!(log.metadata().unwrap().permissions(), first.metadata().unwrap().permissions());

        // If the path cannot be opened, logging continues in the renamed file.
        fs::rename(&log, &second).unwrap();
        fs::create_dir(&log).unwrap();
        process.hang_up();
        wait_for_line(&second, "cannot reopen the log file");

        fs::remove_dir(&log).unwrap();
        process.hang_up();
        wait_for_line(&log, "reopened the log file");
        assert!(!fs::read_to_string(&first).unwrap().contains("reopen"));
        process.kill();
    }
}
