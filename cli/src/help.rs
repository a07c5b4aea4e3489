//! Arranges the help: commands grouped by task, examples, and only the common flags in `-h`.
//!
//! `--help` shows every flag. So do the man pages and completions, which do not use this module.

use clap::Command;

/// The top-level commands by task.
const GROUPS: &[(&str, &[&str])] = &[
    ("Try it locally", &["up", "down", "rolling-restart", "demo"]),
    ("Run servers", &["start", "init", "node", "store", "placement", "etcd"]),
    ("Use data", &["kv", "txn", "reservation", "keyspace"]),
    ("Inspect", &["status", "top", "events", "may-stop", "bench"]),
    ("Manage replicas", &["region", "member", "operator", "scheduler"]),
    ("Configure", &["settings", "config", "cert", "role", "password", "quota"]),
    ("Protect data", &["backup", "recover", "gc-hold"]),
    ("Set up a shell", &["completions", "man"]),
];

/// A command shows the first of these lines that runs it or one of its subcommands.
const EXAMPLES: &[&str] = &[
    "up --stores 5",
    "down --data data/dev",
    "rolling-restart --only stores",
    "demo join",
    "password set vault --file vault.password",
    "password remove vault",
    "password list",
    "quota set shop/ --size 10GiB",
    "quota remove shop/",
    "quota list",
    "start --data data/node --advertise db2 --join db1 --tls-dir certs",
    "init --placement db1",
    "node drain db2",
    "node undrain db2",
    "node remove db4",
    "store --join db1:2379 --listen 10.0.0.4:20160 --data data/store --insecure",
    "store drain s2",
    "store undrain s2",
    "store remove s2 --watch",
    "store replace s3 --with s5",
    "placement --join db1:2379 --listen 10.0.0.4:2379 --data data/placement --insecure",
    "etcd serve --placement db1:2379 --listen 0.0.0.0:22379 --advertise db4:22379 --tls-dir certs",
    "etcd import etcd1:2379 --cut-over-file stopped",
    "etcd reset",
    "kv put hello world",
    "kv get hello",
    "kv delete hello",
    "kv delete-range --prefix cart/",
    "kv cas lock ada --absent --ttl 30s",
    "kv incr visits",
    "kv ttl lock",
    "kv operation order-17",
    "kv scan --prefix user/ --limit 10",
    "kv watch --prefix job/",
    "kv import users.csv --verify",
    "kv export users.csv --prefix user/",
    "txn show account/ada",
    "txn resolve account/ada",
    "reservation list --key account/ada",
    "reservation end --owner shop",
    "keyspace create shop",
    "keyspace remove shop",
    "status -o json",
    "top --once",
    "events --follow",
    "may-stop s2 --wait 60",
    "bench --load --workload a --clients 16",
    "bench compare before.json after.json",
    "region explain r7",
    "region show --key hello",
    "region split user/m",
    "region split --txn customer/2 customer/4",
    "region merge r7 --into r8",
    "region check all",
    "region export r7 --from db2",
    "region repair r7 --from db1",
    "region collect --save overwritten",
    "region transfer-leader r7 s2",
    "region peers r7",
    "region snapshot-info r7",
    "region add-replica r7 s4",
    "region remove-replica r7 s4",
    "region move-replica r7 s1 s4",
    "member watch r7",
    "member promote r7/s4",
    "member demote r7/s4",
    "member hold r7/s4",
    "member release r7/s4",
    "member prune",
    "member cancel r7/s4",
    "member remove r7/s4",
    "member replace placement/2 --with placement/4",
    "operator show 12",
    "operator cancel 12",
    "scheduler pause balance-region",
    "scheduler resume balance-region",
    "settings set replicas=5",
    "settings reset replicas",
    "settings correct-rules --dry-run",
    "config set s2 log.level=debug",
    "config get stores log.level",
    "config reset s2 log.level",
    "config show node --data data/node --origin",
    "config show etcd --config etcd.toml --origin",
    "config show store --config store.toml --origin",
    "config show placement --config placement.toml --origin",
    "cert node db1 db1.example.com",
    "cert client shop",
    "role grant admin=admin shop=write:shop/",
    "role revoke shop=write:shop/",
    "backup create ./backups",
    "backup stream ./backups",
    "backup list ./backups",
    "backup verify ./backups",
    "backup restore ./backups latest",
    "backup delete ./backups 20260131T093005.120Z",
    "backup prune ./backups --keep-daily 7 --dry-run",
    "recover plan --lost s2,s3",
    "recover apply recovery.plan",
    "recover placement --from old --data new --advertise db1:2379",
    "gc-hold list",
    "completions bash",
    "man ~/.local/share/man/man1",
];

/// For commands with many flags, those that `-h` shows.
const COMMON_FLAGS: &[(&str, &[&str])] = &[
    ("up", &["data", "placements", "stores", "memory-mib", "ephemeral", "tls", "etcd"]),
    (
        "start",
        &["config", "data", "advertise", "init", "join", "tls-dir", "insecure", "memory-mib"],
    ),
    ("etcd serve", &["config", "placement", "listen", "advertise", "memory-mib"]),
    ("config show node", &["config", "data", "origin", "output"]),
    ("store", &["config", "placement", "listen", "advertise", "data", "memory-mib"]),
    ("placement", &["config", "id", "members", "join", "listen", "advertise", "data"]),
    ("config show etcd", &["config", "origin", "output"]),
    ("config show store", &["config", "origin", "output"]),
    ("config show placement", &["config", "origin", "output"]),
    ("bench", &["workload", "keys", "value-size", "clients", "rate", "load", "seconds"]),
];

/// The prefixes of the flags that the `-h` of all other commands omits.
const RARE_FLAGS: &[&str] = &[
    "tls-",
    "s3-",
    "timeout",
    "chunk-kib",
    "region-mib",
    "concurrency",
    "retry",
    "read",
    "raw-keys",
];

/// clap cannot group subcommands, so `before-help` takes the place of its list.
const ROOT_TEMPLATE: &str = "\
{about-with-newline}
{usage-heading} {usage}

{before-help}Options:
{options}{after-help}";

/// Returns the command line with its help arranged. It parses the same arguments as before.
pub(crate) fn arrange(root: Command) -> Command {
    let describe = |name: &&str| {
        let about = root.find_subcommand(name).and_then(Command::get_about);
        let about = about.map(ToString::to_string).unwrap_or_default();
        // Details follow a semicolon, and appear only in the command's own help.
        format!("\n  {name:<17}{}", about.split(';').next().unwrap_or_default())
    };
    let (mut short, mut long) = (vec!["Commands:".to_owned()], Vec::new());
    for (task, names) in GROUPS {
        short.push(format!("  {task:<17}{}", names.join(", ")));
        long.push(format!("{task}:{}", names.iter().map(describe).collect::<String>()));
    }
    with_example(root, "up && quorate kv put hello world")
        .help_template(ROOT_TEMPLATE)
        .before_help(short.join("\n"))
        .before_long_help(long.join("\n\n"))
        .mut_subcommands(|command| arrange_subcommand(command, ""))
}

/// `parents` has the names of the commands above this one, each followed by a space.
fn arrange_subcommand(mut command: Command, parents: &str) -> Command {
    let path = format!("{parents}{} ", command.get_name());
    let common = COMMON_FLAGS.iter().find(|(name, _)| *name == path.trim_end());
    let is_rare = |flag: &str| match common {
        Some((_, flags)) => !flags.contains(&flag),
        None => RARE_FLAGS.iter().any(|prefix| flag.starts_with(prefix)),
    };
    let runs_it = |line: &&&str| line.starts_with(&path) || **line == path.trim_end();
    if let Some(example) = EXAMPLES.iter().find(runs_it) {
        command = with_example(command, example);
    }
    command
        .mut_args(|arg| {
            let hide = arg.get_long().is_some_and(is_rare);
            arg.hide_short_help(hide)
        })
        .mut_subcommands(|command| arrange_subcommand(command, &path))
}

/// Appends the example to the command's notes, unless they already have it.
fn with_example(command: Command, example: &str) -> Command {
    let notes = command.get_after_help().map(|notes| format!("{notes}\n\n")).unwrap_or_default();
    if notes.contains(example) {
        return command;
    }
    command.after_help(format!("{notes}Example: quorate {example}"))
}

#[cfg(test)]
#[path = "help_tests.rs"]
mod tests;
