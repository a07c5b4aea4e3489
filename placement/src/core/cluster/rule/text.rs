//! The text syntax of placement rules.
//!
//! ```text
//! rules     = rule { (";" | newline) rule }
//! rule      = count ("voter" | "voters" | "learner" | "learners")
//!             [ "for" kind ] [ "from" key ] [ "to" key ] [ "where" condition { "," condition } ]
//! kind      = "raw" | "txn" | "etcd" | "keyspace" ( name | '"' name '"' )
//! key       = '"' text '"'          the usual key escapes; `\x22` for a quotation mark
//! condition = name "=" value { "|" value }  |  name "!=" value { "|" value }  |  name  |  "!" name
//! ```
//! Without `from`, a range starts at the first key; without `to`, it is unbounded. Formatting a
//! rule and parsing the result yields the same rule, apart from its [resolution](super::resolve).

use std::collections::BTreeSet;
use std::fmt;

use quorate_proto::{KeyRange, key, keyspace};

use super::{BadRules, Condition, Rule, RuleRole, RuleScope, RuleSet};
use crate::core::cluster::labels::is_label_name;

impl RuleSet {
    /// Parses and validates a list of rules that has no [resolution](super::resolve). Keys without
    /// a voter rule get `replicas` voters.
    ///
    /// # Errors
    /// If a rule cannot be parsed, or the set is invalid.
    pub fn parse(text: &str, replicas: u32) -> Result<Self, BadRules> {
        Self::new(Rule::parse_all(text)?, replicas)
    }
}

impl fmt::Display for RuleSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, rule) in self.user_rules().iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{rule}")?;
        }
        Ok(())
    }
}

impl Rule {
    /// Parses a list of rules, without validating it as a whole.
    ///
    /// # Errors
    /// If a rule cannot be parsed.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, BadRules> {
        let rules = text.lines().flat_map(|line| split_outside_quotes(line, ';'));
        rules.filter(|rule| !rule.trim().is_empty()).map(Self::parse).collect()
    }

    /// Parses one rule.
    ///
    /// # Errors
    /// If the text is not a valid rule.
    pub fn parse(text: &str) -> Result<Self, BadRules> {
        let text = text.trim();
        let mut rest = text;
        read(&mut rest).map_err(|why| BadRules::Text { rule: text.to_owned(), why })
    }
}

/// Parses all of `rest` as one rule, or describes the syntax error.
fn read(rest: &mut &str) -> Result<Rule, String> {
    let count = word(rest);
    let count: u32 =
        count.parse().map_err(|_| format!("it begins with {count:?}, not a number"))?;
    if count == 0 {
        return Err("the count must be at least 1".to_owned());
    }
    let role = match word(rest) {
        "voter" | "voters" => RuleRole::Voters,
        "learner" | "learners" => RuleRole::Learners,
        other => return Err(format!("replicas are voters or learners, not {other:?}")),
    };
    let (mut scope, mut range) = (RuleScope::Bounds, KeyRange::default());
    let mut conditions = Vec::new();
    loop {
        match word(rest) {
            "for" if scope.has_keyword() => return Err("it has `for` twice".to_owned()),
            "for" => scope = read_scope(rest)?,
            "from" => range.start = quoted_key(rest)?.into(),
            "to" => range.end = quoted_key(rest)?.into(),
            "where" => {
                for condition in std::mem::take(rest).split(',') {
                    conditions.push(read_condition(condition.trim())?);
                }
            }
            "" => break,
            other => return Err(format!("expected for, from, to or where, found {other:?}")),
        }
    }
    if !range.end.is_empty() && range.start >= range.end {
        return Err("its range ends before it begins".to_owned());
    }
    Ok(Rule { role, count, scope, range, conditions })
}

fn read_scope(rest: &mut &str) -> Result<RuleScope, String> {
    match word(rest) {
        "raw" => Ok(RuleScope::Raw),
        "txn" => Ok(RuleScope::Txn),
        "etcd" => Ok(RuleScope::Etcd),
        "keyspace" => {
            let name = word(rest);
            let name = name.strip_prefix('"').and_then(|it| it.strip_suffix('"')).unwrap_or(name);
            if name != keyspace::DEFAULT_NAME {
                keyspace::check_name(name)?;
            }
            Ok(RuleScope::Keyspace { name: name.to_owned(), id: None })
        }
        other => Err(format!("`for` takes raw, txn, etcd or keyspace \"NAME\", not {other:?}")),
    }
}

fn word<'a>(rest: &mut &'a str) -> &'a str {
    let text = rest.trim_start();
    let end = text.find(char::is_whitespace).unwrap_or(text.len());
    let (word, after) = text.split_at(end);
    *rest = after;
    word
}

fn quoted_key(rest: &mut &str) -> Result<Vec<u8>, String> {
    let bad = || "a key must be in quotation marks".to_owned();
    let text = rest.trim_start().strip_prefix('"').ok_or_else(bad)?;
    let (quoted, after) = text.split_once('"').ok_or_else(bad)?;
    *rest = after;
    key::parse(quoted).map_err(|error| error.to_string())
}

fn read_condition(text: &str) -> Result<Condition, String> {
    let name = |name: &str| match name.trim() {
        name if is_label_name(name) => Ok(name.to_owned()),
        name => Err(format!("{name:?} is not a valid label name")),
    };
    let values = |values: &str| {
        let mut set = BTreeSet::new();
        for value in values.split('|').map(str::trim) {
            if !is_label_name(value) {
                return Err(format!("{value:?} is not a valid label value"));
            }
            set.insert(value.to_owned());
        }
        Ok(set)
    };
    if let Some((label, listed)) = text.split_once("!=") {
        Ok(Condition::NotIn(name(label)?, values(listed)?))
    } else if let Some((label, listed)) = text.split_once('=') {
        Ok(Condition::In(name(label)?, values(listed)?))
    } else if let Some(label) = text.strip_prefix('!') {
        Ok(Condition::Lacks(name(label)?))
    } else {
        Ok(Condition::Has(name(text)?))
    }
}

fn split_outside_quotes(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let mut quoted = false;
    text.split(move |c| {
        quoted ^= c == '"';
        c == separator && !quoted
    })
}

/// Formats a key as a rule has it.
pub(super) fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", key::display(key).replace('"', "\\x22"))
}

/// Formats a range as a rule has it: `from "a" to "b"`.
pub(super) fn describe_range(range: &KeyRange) -> String {
    let ends = [("from", &range.start), ("to", &range.end)].into_iter();
    let ends = ends.filter(|(_, key)| !key.is_empty());
    Vec::from_iter(ends.map(|(word, key)| format!("{word} {}", quoted(key)))).join(" ")
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match (self.role, self.count) {
            (RuleRole::Voters, 1) => "voter",
            (RuleRole::Voters, _) => "voters",
            (RuleRole::Learners, 1) => "learner",
            (RuleRole::Learners, _) => "learners",
        };
        write!(f, "{} {role}", self.count)?;
        match &self.scope {
            RuleScope::Bounds | RuleScope::Both => {}
            RuleScope::Raw => f.write_str(" for raw")?,
            RuleScope::Txn => f.write_str(" for txn")?,
            RuleScope::Etcd => f.write_str(" for etcd")?,
            RuleScope::Keyspace { name, .. } => write!(f, " for keyspace \"{name}\"")?,
        }
        if self.range != KeyRange::default() {
            write!(f, " {}", describe_range(&self.range))?;
        }
        for (index, condition) in self.conditions.iter().enumerate() {
            write!(f, "{}{condition}", if index == 0 { " where " } else { ", " })?;
        }
        Ok(())
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |values: &BTreeSet<String>| {
            values.iter().map(String::as_str).collect::<Vec<_>>().join("|")
        };
        match self {
            Condition::In(name, values) => write!(f, "{name}={}", list(values)),
            Condition::NotIn(name, values) => write!(f, "{name}!={}", list(values)),
            Condition::Has(name) => write!(f, "{name}"),
            Condition::Lacks(name) => write!(f, "!{name}"),
        }
    }
}
