//! Hints for lines that are meant for redis-cli, psql or etcdctl.

const LIST_KEYS: &str = "list keys with `ls PREFIX` or `scan --prefix PREFIX`";
const TRANSACTION: &str = "a transaction is `begin`, its commands, and `commit` or `rollback`";
const EXPIRY: &str = "a write sets the expiry: `put KEY VALUE --ttl 60`, or `incr KEY --ttl 60`";

/// The commands of other programs, in lower case, and what to type here.
const COMMANDS: [(&[&str], &str); 26] = [
    (&["set", "getset", "insert", "update", "upsert"], "write a value with `put KEY VALUE`"),
    (&["setex", "psetex", "expire", "pexpire", "expireat", "lease"], EXPIRY),
    (&["persist"], "`put KEY VALUE` without --ttl removes the expiry"),
    (&["pttl"], "`ttl KEY` shows the time that is left"),
    (&["setnx", "msetnx"], "write only a new key with `cas KEY VALUE --absent`"),
    (&["del", "unlink", "rm", "getdel"], "use `delete KEY`, or `delete-range --prefix PREFIX`"),
    (&["flushall", "flushdb", "truncate", "drop"], "use `delete-range --prefix PREFIX` or --all"),
    (&["exists", "mget", "type", "strlen"], "read a key with `get KEY`"),
    (&["mset"], "`put` each key, between `begin` and `commit` if that must be atomic"),
    (&["incrby", "decr", "decrby"], "use `incr KEY AMOUNT`; the amount may be negative"),
    (&["keys", "list", "show", r"\d", r"\dt", r"\l"], LIST_KEYS),
    (&["select"], "read with `get KEY` or `scan --prefix PREFIX`; there is no SQL"),
    (&["dbsize", "count"], "`checksum` counts the keys of a range"),
    (&["multi", "exec", "discard", "start", "end", "abort", "savepoint"], TRANSACTION),
    (&["txn"], "use `begin`, or `quorate txn run` outside the shell for conditions"),
    (&["subscribe", "psubscribe", "monitor", "listen"], "follow changes with `watch`"),
    (&["hset", "hget", "hgetall", "lpush", "rpush", "sadd", "zadd", "append"], VALUES),
    (
        &[
            "hdel",
            "hmset",
            "hincrby",
            "lrange",
            "lpop",
            "rpop",
            "smembers",
            "zrange",
            "incrbyfloat",
        ],
        VALUES,
    ),
    (&["rename", "mv"], "`get` the value, `put` it under the new key, and `delete` the old one"),
    (&["etcdctl", "redis-cli", "quorate", "kv"], "type only the command, as in `get KEY`"),
    (&["clear", "cls"], "Ctrl-L clears the screen"),
    (&["create"], "there are no tables: give related keys a common prefix"),
    (&["copy", r"\copy"], "load a file with `import FILE`, and write one with `export FILE`"),
    (&["ping", "info", "status", "endpoint", "member"], "run `quorate status` outside the shell"),
    (&["q", r"\q"], "leave with `exit`"),
    (&["?", r"\?", r"\h"], "`help` lists the commands"),
];
const VALUES: &str = "a value is plain bytes: store JSON, or a key for each field or element";

/// Returns what to type instead of a line that the shell has rejected. `is_command` recognises the
/// shell's own commands.
pub(super) fn hint(words: &[String], is_command: impl Fn(&str) -> bool) -> Option<String> {
    let (typed, arguments) = words.split_first()?;
    let name = typed.trim_end_matches(';').to_lowercase();
    let has = |wanted: &str| arguments.iter().any(|word| word.eq_ignore_ascii_case(wanted));
    let has_flag = |name: &str| has(&format!("--{name}"));
    let has_two_keys = arguments.len() > 1 && !arguments.iter().any(|word| word.starts_with('-'));
    let hint = match name.as_str() {
        "put" | "set" if has("ex") || has("px") || has_flag("lease") => EXPIRY,
        "put" | "set" if has("nx") => "write only a new key with `cas KEY VALUE --absent`",
        "get" if has_flag("prefix") || has_flag("from-key") || has_flag("keys-only") => LIST_KEYS,
        "get" if has_flag("print-value-only") => "`get KEY` prints only the value",
        "scan" if has("match") || has("count") => LIST_KEYS,
        "delete" if has_flag("prefix") || has("from") => "use `delete-range --prefix PREFIX`",
        "get" if has_two_keys => "`get` reads one key, and `scan START END` a range",
        "delete" if has_two_keys => "`delete` takes one key, and `delete-range START END` a range",
        "begin" | "commit" | "rollback" if !arguments.is_empty() => TRANSACTION,
        _ if is_command(&name) => {
            return (name != *typed).then(|| format!("commands are in lower case: type `{name}`"));
        }
        _ => COMMANDS.iter().find(|(names, _)| names.contains(&name.as_str()))?.1,
    };
    Some(hint.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::shell::syntax::grammar;
    use crate::kv::words::split;

    #[test]
    fn the_commands_of_other_programs_lead_to_ours() {
        let grammar = grammar();
        let is_command = |name: &str| grammar.find_subcommand(name).is_some();
        for (line, ours) in [
            ("SET a 1", "put KEY VALUE"),
            ("SET a 1 EX 10", "--ttl"),
            ("KEYS user:*", "scan --prefix"),
            ("GET a", "`get`"),
            ("DELETE FROM users;", "delete-range"),
            ("get /a --prefix", "scan --prefix"),
            ("del /a --prefix", "delete-range"),
            (r"\q", "exit"),
        ] {
            let hint = hint(&split(line).unwrap(), is_command).unwrap();
            assert!(hint.contains(ours), "{line}: {hint}");
        }
        assert_eq!(hint(&split("put a").unwrap(), is_command), None);
        assert!(COMMANDS.iter().flat_map(|(names, _)| *names).all(|name| !is_command(name)));
    }
}
