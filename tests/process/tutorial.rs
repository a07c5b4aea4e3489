//! Runs the commands of `docs/tutorial.md` in order, and checks the output that the page shows.
//!
//! The commands are the `$` lines of the page's `console` blocks. Only the ports are replaced.
//! Spacing, the order of lines and the numbers in ids may differ from the page. `…` matches any
//! text within a line, and on its own any number of lines.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use quorate_test_support::{
    BackgroundCommand, ClusterPermit, CommandOutput, free_ports, isolated, program, run_to_exit,
    until,
};
use tempfile::TempDir;

const PAGE: &str = include_str!("../../docs/tutorial.md");
const NODES: [&str; 3] = ["127.0.0.1:7100", "127.0.0.1:7200", "127.0.0.1:7300"];
/// The commands that the page tells its reader to repeat. All others run once and must succeed.
const LISTINGS: [&str; 4] =
    ["quorate status", "quorate region list", "quorate member list", "quorate events"];
/// Timeout for a listing to show a change. It normally takes seconds.
const TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn the_tutorial_works_as_printed() {
    let _permit = ClusterPermit::take();
    let mut page = PAGE.to_owned();
    for (address, port) in NODES.into_iter().zip((free_ports(3)..).step_by(10)) {
        page = page.replace(address, &format!("127.0.0.1:{port}"));
    }
    let steps = steps(&page);
    assert_eq!(steps.len(), page.matches("\n$ ").count(), "a command is outside a console block");

    let mut shell = Shell::new();
    for (line, shown) in &steps {
        shell.execute(line, shown);
    }
    assert!(shell.jobs.len() > NODES.len(), "the page must start every node, and restart one");
    for job in &mut shell.jobs {
        until("the page's last step stops every node", TIMEOUT, || job.exit_status());
    }
}

#[test]
fn output_that_differs_from_the_page_is_rejected() {
    let shown = ["r2 s6+s7 promoted, voters 3 …"];
    assert!(shows(&shown, "r14  s1006+s1011 promoted, voters 3 today\n"));
    assert!(!shows(&shown, "r2 s6+s7 promoted, voters 5 today\n"));
    assert!(!shows(&shown, "not r2 s6+s7 promoted, voters 3 today\n"));
    assert!(shows(&["…", "red"], "green\nred\n"));
    assert!(!shows(&["red"], "green\nred\n"));
    assert!(!shows(&["red"], "reddish\n"));
    assert!(!shows(&["red", "red"], "red\ngreen\n"));
    assert!(!shows(&[], "warning\n"));
}

/// Returns each command of the page with the lines that follow it.
fn steps(page: &str) -> Vec<(&str, Vec<&str>)> {
    let mut steps: Vec<(&str, Vec<&str>)> = Vec::new();
    for block in page.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match line.strip_prefix("$ ") {
                Some(command) => steps.push((command, Vec::new())),
                None => steps.last_mut().unwrap().1.push(line),
            }
        }
    }
    steps
}

/// The reader's shell. Each line runs in its own `bash`, so the variables and jobs are kept here.
struct Shell {
    /// Declared before `home`, so that the nodes are killed before their directory is removed.
    jobs: Vec<BackgroundCommand>,
    variables: BTreeMap<String, String>,
    home: TempDir,
}

impl Shell {
    fn new() -> Shell {
        let home = tempfile::tempdir().unwrap();
        let binary = program().canonicalize().unwrap();
        std::os::unix::fs::symlink(binary, home.path().join("quorate")).unwrap();
        let path = format!("{}:{}", home.path().display(), std::env::var("PATH").unwrap());
        Shell { jobs: Vec::new(), variables: BTreeMap::from([("PATH".to_owned(), path)]), home }
    }

    fn execute(&mut self, line: &str, shown: &[&str]) {
        if let Some(assignment) = line.strip_prefix("export ") {
            let (name, value) = assignment.split_once('=').unwrap();
            self.variables.insert(name.to_owned(), value.to_owned());
        } else if let Some((command, assignment)) = line.split_once(" & ") {
            let job = BackgroundCommand::start(self.command(&format!("exec {command}")));
            let name = assignment.strip_suffix("=$!").unwrap();
            self.variables.insert(name.to_owned(), job.id().to_string());
            self.jobs.push(job);
        } else if LISTINGS.contains(&line) {
            until(&format!("`{line}` prints {shown:#?}"), TIMEOUT, || {
                let output = self.run(line);
                if shows(shown, &output.stdout) { Ok(()) } else { Err(self.describe(&output)) }
            });
        } else {
            let output = self.run(line);
            let is_as_shown = output.code == 0 && shows(shown, &output.stdout);
            assert!(is_as_shown, "`{line}` must print {shown:#?}: {}", self.describe(&output));
        }
    }

    fn run(&self, line: &str) -> CommandOutput {
        // The page shows what a terminal gets.
        let format = if line.starts_with("quorate ") { " -o table" } else { "" };
        run_to_exit(&mut self.command(&format!("{line}{format}")), &[line])
    }

    fn command(&self, line: &str) -> Command {
        let mut command = isolated(Command::new("bash"), self.home.path());
        command.args(["-c", line]).envs(&self.variables);
        command
    }

    /// Returns a command's result and the end of each node's log, for a failure message.
    fn describe(&self, output: &CommandOutput) -> String {
        let logs = self.run("tail -n 15 ./*.log").stdout;
        format!("exit code {}\n{}{}\n{logs}", output.code, output.stdout, output.stderr)
    }
}

/// Returns whether `printed` has the lines that the page shows.
pub(crate) fn shows(shown: &[&str], printed: &str) -> bool {
    let mut unmatched: Vec<String> = printed.lines().map(normalize).collect();
    for pattern in shown.iter().filter(|line| **line != "…").map(|line| normalize(line)) {
        let Some(at) = unmatched.iter().position(|line| fits(&pattern, line)) else { return false };
        unmatched.remove(at);
    }
    unmatched.is_empty() || shown.contains(&"…")
}

/// Returns whether `text` equals `pattern`, in which `…` stands for any text.
fn fits(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('…') else { return pattern == text };
    text.strip_prefix(head).is_some_and(|tail| {
        (0..=tail.len()).filter_map(|at| tail.get(at..)).any(|tail| fits(rest, tail))
    })
}

/// Collapses spaces, and removes the numbers from ids such as `r2/s1006` and `placement-1`.
fn normalize(line: &str) -> String {
    let mut normal = String::new();
    for c in line.split_whitespace().collect::<Vec<_>>().join(" ").chars() {
        if !(c.is_ascii_digit() && normal.ends_with(['r', 's', 'p', '/', '-'])) {
            normal.push(c);
        }
    }
    normal
}
