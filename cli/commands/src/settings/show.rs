//! `quorate config show`: prints every setting's effective value and its origin.

use clap::{Arg, ArgAction, ArgMatches};
use serde_json::{Value as Json, json};
use toml::Value;

use super::{Layers, Protection, Setting, Settings};
use crate::exit::CliResult;
use crate::output::{self, Format, Table};

/// Returns the command's own flags, as opposed to the settings' flags.
pub fn own_flags() -> [Arg; 2] {
    [
        Arg::new("origin").long("origin").action(ArgAction::SetTrue).help(
            "Show where each value comes from: default, file, environment, flag or config set",
        ),
        Arg::new("output")
            .short('o')
            .long("output")
            .value_name("FORMAT")
            .value_parser(clap::value_parser!(Format))
            .help("Output format [default: table on a terminal, else plain]"),
    ]
}

/// Runs the command for one kind of process.
///
/// # Errors
/// The settings are not valid.
pub fn show<S: Settings>(matches: &ArgMatches) -> CliResult {
    let layers = Layers::of_process::<S>(matches)?;
    for (variable, suggestion) in layers.misspelt_variables() {
        output::note(&format!("{variable} is not a known variable: did you mean {suggestion}?"));
    }
    let layered = layers.apply::<S>()?;
    // Still print invalid settings: their origins show where to correct them.
    if let Err(reason) = layered.node.validate().and_then(|()| Protection::check(&layered)) {
        output::note(&format!("a process would refuse these settings: {reason}"));
    }
    let format = Format::choose(matches.get_one::<Format>("output").copied());
    let table = table(layered.settings, matches.get_flag("origin"));
    output::emit(&table.render(format))
}

fn table(settings: Vec<Setting>, with_origin: bool) -> Table {
    let mut table =
        Table::new(if with_origin { &["key", "value", "origin"] } else { &["key", "value"] });
    for Setting { key, value, origin } in settings {
        let mut row = vec![json!(key), to_json(&value)];
        if with_origin {
            row.push(json!(origin.to_string()));
        }
        table.push(row);
    }
    table
}

fn to_json(value: &Value) -> Json {
    match value {
        Value::String(text) => json!(text),
        Value::Integer(number) => json!(number),
        Value::Float(number) => json!(number),
        Value::Boolean(switch) => json!(switch),
        Value::Array(items) => Json::Array(items.iter().map(to_json).collect()),
        Value::Datetime(_) | Value::Table(_) => json!(value.to_string()),
    }
}
