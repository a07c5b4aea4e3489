//! `quorate txn run`: runs a [`Script`] as one serializable transaction.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use bytes::Bytes;
use quorate_client::{Isolation, Transaction, TxnError, TxnResult};
use quorate_proto::key;
use serde_json::{Value, json};

use super::Options;
use super::script::{Condition, Operation, Script};
use crate::exit::{CliFailure, CliResult, Code};
use crate::kv::{self, EscapeArgs};
use crate::output::{self, Format, Table};

pub(super) const HELP: &str = "\
The input has one statement per line. Every part is optional:

  if stock/pen = 5           # or !=, and for integers <, <=, > and >=
  if order/17 absent         # or exists
  then                       # if all conditions hold
    put stock/pen 4
    put order/17 'one pen'
    delete cart/ada
  else
    get stock/pen

A value in single quotes is literal; elsewhere \\xNN is any byte. Keys are transactional.";

/// The result of a committed script.
struct Outcome<'a> {
    /// The first condition that did not hold.
    failed: Option<&'a Condition>,
    /// The key and result of each `get`.
    values: Vec<(&'a Bytes, Option<Bytes>)>,
}

pub(super) async fn run(file: &Path, escape_args: EscapeArgs, options: &Options) -> CliResult {
    if file.as_os_str() == "-" && io::stdin().is_terminal() {
        output::note("type the transaction, then Ctrl-D; --help shows the syntax");
    }
    let script = Script::read(kv::open(file)?.0, escape_args).map_err(CliFailure::error)?;
    let client = options.connection.client().await?;
    let client = client.with_isolation(Isolation::Serializable).awaiting_lock_release();
    let outcome = client.transaction_within_deadline(|txn| execute(&script, txn)).await?;
    let emitted = output::emit_done(&outcome.render(options.output_args.format()));
    match (outcome.failed, emitted) {
        // A closed pipe must not turn a false condition into success.
        (Some(Condition { line, key, .. }), _) => {
            let message =
                format!("line {line}: the condition on {} does not hold", key::display(key));
            Err(CliFailure::new(Code::Mismatch, message))
        }
        (None, emitted) => emitted,
    }
}

async fn execute(script: &Script, txn: Transaction) -> TxnResult<Outcome<'_>> {
    let failed = first_false(&script.conditions, &txn).await?;
    let mut values = Vec::new();
    for operation in if failed.is_none() { &script.then } else { &script.otherwise } {
        match operation {
            Operation::Get(key) => values.push((key, txn.get(key.clone()).await?)),
            Operation::Put(key, value) => txn.put(key.clone(), value.clone())?,
            Operation::Delete(key) => txn.delete(key.clone())?,
        }
    }
    Ok(Outcome { failed, values })
}

async fn first_false<'a>(
    conditions: &'a [Condition],
    txn: &Transaction,
) -> TxnResult<Option<&'a Condition>> {
    for condition @ Condition { line, key, .. } in conditions {
        let holds = condition.holds(txn.get(key.clone()).await?.as_ref()).ok_or_else(|| {
            TxnError::stop(format!(
                "line {line}: the value of {} is not an integer",
                key::display(key)
            ))
        })?;
        if !holds {
            return Ok(Some(condition));
        }
    }
    Ok(None)
}

impl Outcome<'_> {
    fn render(&self, format: Format) -> String {
        // Only JSON can tell an absent value from any text.
        let found = self.values.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        match format {
            Format::Json => {
                let values =
                    self.values.iter().map(|(key, value)| output::json_pair(key, value.as_deref()));
                let values: Value = values.collect();
                format!("{}\n", json!({"succeeded": self.failed.is_none(), "values": values}))
            }
            // These are the lines of `kv scan`, where an empty value stays empty.
            Format::Plain => found
                .map(|(key, value)| key::display(key) + "\t" + &key::display(value) + "\n")
                .collect(),
            Format::Table => {
                let mut table = Table::new(&["key", "value"]);
                for (key, value) in found {
                    table.push(vec![output::escaped(key), output::escaped(value)]);
                }
                if table.is_empty() { String::new() } else { table.render(format) }
            }
        }
    }
}
