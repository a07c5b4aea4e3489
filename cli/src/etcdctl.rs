//! Tips for usage errors that come from etcdctl's commands and flags.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};

/// Replaces clap's suggestions, which go by spelling, if `error` is about a word of etcdctl's.
/// `words` is the command line without the program's name.
pub(crate) fn with_tip(mut error: Error, root: &Command, words: &[String]) -> Error {
    if let Some(tip) = tip(&error, root, words) {
        // The usage line would repeat the suggested flag.
        for kind in
            [ContextKind::SuggestedArg, ContextKind::SuggestedSubcommand, ContextKind::Usage]
        {
            error.remove(kind);
        }
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn tip(error: &Error, root: &Command, words: &[String]) -> Option<String> {
    let (mut command, mut path) = (root, Vec::new());
    let unknown = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand)?.to_string(),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg)?.to_string(),
        _ => return None,
    };
    for word in words.iter().take_while(|word| word.split('=').next() != Some(unknown.as_str())) {
        if let Some(below) = command.find_subcommand(word) {
            command = below;
            path.push(below.get_name());
        }
    }
    let Some(flag) = unknown.strip_prefix("--") else {
        return command_tip(&path, &unknown).map(str::to_owned);
    };
    let (own, value) = match (&path[..], flag) {
        (["kv", verb @ ("get" | "delete")], "prefix") => {
            let verb = if *verb == "get" { "scan" } else { "delete-range" };
            let kind = if words.iter().any(|word| word == "--txn") { " --txn" } else { "" };
            return Some(format!(
                "use `quorate kv {verb}{kind} --prefix PREFIX`, or etcdctl for the keys of etcd's API"
            ));
        }
        (["kv", "get"], "rev") => return Some("use --txn --at TIME".to_owned()),
        (_, "endpoints") => ("placement", "HOST:PORT (a node's first port, not its etcd port)"),
        (_, "cacert") => ("tls-ca", "FILE"),
        (_, "cert") => ("tls-cert", "FILE"),
        (_, "key") if words.iter().any(|word| word.starts_with("--tls-cert")) => {
            ("tls-key", "FILE")
        }
        _ => return None,
    };
    let has_flag = command.get_arguments().any(|arg| arg.get_long() == Some(own));
    // The source of an import is an etcd, to which these flags do not apply.
    ((has_flag || path.is_empty()) && path != ["etcd", "import"])
        .then(|| format!("use --{own} {value} after the command"))
}

fn command_tip(path: &[&str], unknown: &str) -> Option<&'static str> {
    Some(match (path, unknown) {
        ([], "get") => "use `quorate kv get KEY`, or etcdctl for the keys of etcd's API",
        ([], "put") => "use `quorate kv put KEY VALUE`, or etcdctl for the keys of etcd's API",
        ([], "del") => "use `quorate kv delete KEY`, or etcdctl for the keys of etcd's API",
        ([], "snapshot") => {
            "use `quorate backup create DIR` and `quorate backup restore DIR latest`"
        }
        ([], "compact" | "compaction") => "use etcdctl to compact the history of etcd's API",
        ([], "version") => "use `quorate --version`",
        ([], "endpoint") => "use `quorate status`",
        ([], "defrag") => "no defragmentation is needed: stores reclaim space in the background",
        (["member" | "node"], "add") => {
            "on the new machine, run `quorate start --data DIR --advertise HOST --join NODE`, \
             with `--tls-dir DIR` or `--insecure` like the others"
        }
        _ => return None,
    })
}
