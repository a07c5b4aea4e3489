//! Checks that the command line is consistent, and that docs and messages name only existing
//! commands, flags and settings.

use std::collections::BTreeSet;

use quorate_placement::core::replicated::settings::DEFINITIONS;
use quorate_tidy::{Workspace, names};

use super::*;

/// clap validates a command only with debug assertions, which `.cargo/tests.toml` enables for it.
#[test]
fn the_command_line_is_consistent() {
    let same_flag = || {
        let flag = |name: &'static str| Arg::new(name).long("flag");
        Command::new("twice").args([flag("one"), flag("other")]).debug_assert();
    };
    assert!(std::panic::catch_unwind(same_flag).is_err(), "clap's assertions are disabled");
    command().debug_assert();
}

#[test]
fn every_duration_flag_accepts_a_unit() {
    let (mut commands, mut checked) = (vec![command()], 0);
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        for arg in command.get_arguments() {
            let name = arg.get_value_names().and_then(<[_]>::first).map(|name| name.as_str());
            let text = match (name, arg.get_long()) {
                (Some("SECONDS" | "MS"), _) => "1s",
                (_, Some("days")) => "30d",
                _ => continue,
            };
            let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
            let parsed = Command::new("flag").arg(alone).try_get_matches_from(["flag", text]);
            assert!(parsed.is_ok(), "{} {}", command.get_name(), arg.get_id());
            checked += 1;
        }
    }
    assert!(checked > 20, "only {checked} flags were checked");
}

/// Collects the names of a command, its flags and its subcommands.
fn collect_names(command: &Command) -> names::CliCommand {
    let mut flags = BTreeSet::from(["--help".to_owned(), "-h".to_owned()]);
    for arg in command.get_arguments() {
        let long = arg.get_long_and_visible_aliases().unwrap_or_default();
        let short = arg.get_short_and_visible_aliases().unwrap_or_default();
        flags.extend(long.iter().map(|name| format!("--{name}")));
        flags.extend(short.iter().map(|name| format!("-{name}")));
    }
    names::CliCommand {
        name: command.get_name().to_owned(),
        flags,
        subcommands: command.get_subcommands().map(collect_names).collect(),
        is_runnable: !command.is_subcommand_required_set(),
    }
}

#[test]
fn docs_name_only_existing_commands_flags_and_settings() {
    let mut command = command();
    command.build();
    let mut program = collect_names(&command);
    let own_flags = program.flags.clone();
    let help = [
        NodeConfig::HELP,
        StoreConfig::HELP,
        PlacementConfig::HELP,
        settings::LOG_HELP,
        settings::HTTP_HOSTS_HELP,
        settings::MEMORY_HELP,
        settings::ENCRYPTION_HELP,
        settings::SLOW_REQUEST_HELP,
    ];
    let settings = help.into_iter().flatten().map(|(name, _)| *name);
    let known: BTreeSet<&str> =
        settings.chain(DEFINITIONS.iter().map(|definition| definition.name)).collect();
    let workspace = Workspace::open().unwrap();
    let scripts = workspace.texts("sh").unwrap();
    let mut problems = Vec::new();
    let mut checked = 0;
    for extension in ["md", "sh", "rs", "yml", "proto"] {
        for (path, text) in workspace.texts(extension).unwrap() {
            let is_product_file = !(path.contains("/tests/")
                || path.starts_with("tests/process/")
                || path.contains("/examples/"));
            // These files contain deliberately invalid examples.
            if path == "tests/tidy/src/names.rs" || path == "cli/src/args_tests.rs" {
                continue;
            }
            let mut found = names::check_commands(&path, &text, &program);
            if is_product_file && extension != "sh" && !path.ends_with("tests.rs") {
                // Also accept the flags documented in the help of any script that this file names.
                let helps = scripts.iter().filter(|(script, _)| text.contains(script.as_str()));
                let lines = helps.flat_map(|(_, script)| script.lines());
                let flags = lines.filter_map(|line| line.strip_prefix("#   --")?.split(' ').next());
                program.flags.extend(flags.map(|name| format!("--{name}")));
                found.extend(names::check_flags(&path, &text, &program));
                program.flags.clone_from(&own_flags);
                // Protobuf field names look like setting keys.
                if extension != "proto" {
                    found.extend(names::check_settings(&path, &text, &known));
                }
            }
            checked += 1;
            problems.extend(found.into_iter().map(|why| format!("{path}: {why}")));
        }
    }
    assert!(checked > 100, "only {checked} files were checked");
    assert!(problems.is_empty(), "\n  {}\n", problems.join("\n  "));
}

#[test]
fn store_command_starts_a_store_or_runs_a_subcommand() {
    let matches = |line: &str| command().try_get_matches_from(line.split(' '));
    let run = matches("quorate store --listen 127.0.0.1:1").unwrap();
    let (_, store) = run.subcommand().unwrap();
    assert_eq!(store.get_one::<String>("listen").unwrap(), "127.0.0.1:1");
    assert!(store.subcommand().is_none());
    assert!(matches("quorate store list -o json").is_ok());
    let join = matches("quorate store --join 127.0.0.1:1").unwrap();
    let (_, store) = join.subcommand().unwrap();
    assert_eq!(store.get_one::<String>("placement").unwrap(), "127.0.0.1:1");
    for line in [
        "store add",
        "store remove 2 --watch",
        "store replace s3 --with s5",
        "region add-replica r7 s4 --learner",
        "region move-replica 7 1 4",
        "region merge r7 --into 8 --no-wait",
        "region merge 7 --cancel",
        "operator list --ended",
        "scheduler pause balance-region",
        "member watch r7",
        "member replace placement/3 --with 5",
        "member promote r7/s4",
        "placement transfer-leader 2",
        "events --follow -o json",
        "settings set replicas=5 a.b=c",
        "rolling-restart --only stores",
        "demo split --limit 60",
    ] {
        assert!(matches(&format!("quorate {line}")).is_ok(), "{line}");
    }
    for line in [
        "store remove 2 --cancel --watch",
        "member promote r7",
        "region add-replica s7 4",
        "region merge",
        "region merge r7 --into r8 --cancel",
        "settings set replicas",
        "demo nothing",
    ] {
        assert!(matches(&format!("quorate {line}")).is_err(), "{line}");
    }
    assert!(matches("quorate store --listn 127.0.0.1:1").is_err());
    assert!(matches("quorate config show store --origin -o plain").is_ok());
    assert!(matches("quorate kv put a").is_err());
    assert!(matches("quorate region split").is_err());
}

#[test]
fn etcdctl_habits_get_a_tip() {
    let message = |line: &str| {
        let words: Vec<String> = format!("quorate {line}").split(' ').map(str::to_owned).collect();
        let mut root = command();
        let error = root.try_get_matches_from_mut(&words).unwrap_err();
        etcdctl::with_tip(error, &root, &words[1..]).to_string()
    };
    for (line, tip) in [
        ("status --cacert ca.crt", "--tls-ca FILE"),
        ("--endpoints=db1 get a", "--placement HOST:PORT"),
        ("kv get a --endpoints db1", "--placement HOST:PORT"),
        ("get a", "kv get KEY"),
        ("kv get --prefix a", "kv scan --prefix"),
        ("kv get --txn --prefix a", "kv scan --txn --prefix"),
        ("kv delete --prefix a", "kv delete-range --prefix"),
        ("status --tls-cert a --key b", "--tls-key FILE"),
        ("snapshot save file", "backup create"),
        ("member add db4", "--join"),
        ("defrag", "no defragmentation"),
    ] {
        let message = message(line);
        assert!(message.contains(tip) && message.matches("tip:").count() == 1, "{message}");
    }
    assert!(!message("cert --cacert a list").contains("--tls-ca"));
    assert!(!message("region get").contains("kv get"));
    assert!(!message("completions --endpoints db1").contains("--placement"));
}
