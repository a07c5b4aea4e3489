//! `quorate operator list|show|cancel`: placement's scheduling operators, their steps and reasons.

use super::common::{AdminArgs, emit_with_legend};
use std::fmt::Write as _;
use std::time::SystemTime;

use quorate_proto::wire::placement::OperatorStatus;
use serde_json::{Value, json};

use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::output::{self, Format, Table};

/// Manages operators: multi-step changes to a region that placement schedules.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum OperatorCommand {
    /// List running operators
    List {
        /// Include recently finished operators and their outcomes
        #[arg(long)]
        ended: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Show an operator's steps and what it is waiting for
    Show {
        /// Operator id
        operator: u64,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Cancel an operator; finished steps are not undone, and joint consensus is always completed
    Cancel {
        /// Operator id
        operator: u64,
        #[command(flatten)]
        connection: ConnectArgs,
    },
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, or the operator does not exist.
pub async fn operator(command: OperatorCommand) -> CliResult {
    match command {
        OperatorCommand::List { ended, common } => {
            let placement = common.connection.placement_client().await?;
            let operators = placement.operators(0, ended).await?;
            let format = common.output_args.format();
            if format == Format::Json {
                let all: Vec<Value> = operators.iter().map(to_json).collect();
                return output::emit(&format!("{}\n", Value::Array(all)));
            }
            let text = table(&operators, SystemTime::now()).render(format);
            emit_with_legend(&placement, format, &text).await
        }
        OperatorCommand::Show { operator, common } => {
            let placement = common.connection.placement_client().await?;
            let found = placement.operators(operator, true).await?;
            let Some(found) = found.iter().find(|found| found.id == operator) else {
                return Err(CliFailure::error(format!(
                    "there is no operator {operator}: see `quorate operator list --ended`"
                )));
            };
            let now = SystemTime::now();
            let text = match common.output_args.format() {
                Format::Table => format_steps(found, now),
                Format::Plain => table(std::slice::from_ref(found), now).render(Format::Plain),
                Format::Json => format!("{}\n", to_json(found)),
            };
            emit_with_legend(&placement, common.output_args.format(), &text).await
        }
        OperatorCommand::Cancel { operator, connection } => {
            connection.placement_client().await?.cancel_operator(operator).await?;
            output::note(&format!("operator {operator} is cancelled"));
            Ok(())
        }
    }
}

/// Formats operators as a table.
pub(super) fn table(operators: &[OperatorStatus], now: SystemTime) -> Table {
    let mut table = Table::new(&["operator", "region", "kind", "step", "age", "state", "reason"])
        .with_sentences(&["state", "reason"]);
    for operator in operators {
        table.push(vec![
            json!(operator.id),
            json!(format!("r{}", operator.region_id)),
            json!(operator.kind),
            json!(format!("{} of {}", operator.done, operator.steps.len())),
            json!(output::format_duration(output::elapsed_since(operator.began_ms, now))),
            json!(state(operator)),
            json!(operator.reason),
        ]);
    }
    table
}

/// Describes the operator's outcome, or what it is waiting for.
fn state(operator: &OperatorStatus) -> String {
    if !operator.ended.is_empty() {
        operator.ended.clone()
    } else if operator.waits_for.is_empty() {
        "under way".to_owned()
    } else {
        format!("waiting: {}", operator.waits_for)
    }
}

/// Formats an operator with all its steps.
pub(super) fn format_steps(operator: &OperatorStatus, now: SystemTime) -> String {
    let title = format!(
        "operator {} {}: {}",
        operator.id,
        operator.kind,
        if operator.reason.is_empty() { "no reason given" } else { &operator.reason }
    );
    let mut text = output::fold_to_terminal(&title) + "\n";
    let done = operator.done as usize;
    for (number, step) in operator.steps.iter().enumerate() {
        let current = number == done && operator.ended.is_empty();
        let mark = if number < done {
            '✔'
        } else if current {
            '→'
        } else {
            '·'
        };
        let mut step = step.clone();
        if current && !operator.waits_for.is_empty() {
            let _ = write!(step, " (waiting: {})", operator.waits_for);
        }
        let _ = writeln!(text, "{}", output::wrapped_after_label(&format!("  {mark} "), &step));
    }
    let times = format!(
        "began {} ({} ago), deadline {}{}",
        output::utc_time(operator.began_ms),
        output::format_duration(output::elapsed_since(operator.began_ms, now)),
        output::utc_time(operator.deadline_ms),
        if operator.ended.is_empty() {
            String::new()
        } else {
            format!("; ended: {}", operator.ended)
        }
    );
    let _ = writeln!(text, "{}", output::wrapped_after_label("  ", &times));
    text
}

/// Converts an operator to JSON.
pub fn to_json(operator: &OperatorStatus) -> Value {
    json!({
        "operator": operator.id,
        "region": format!("r{}", operator.region_id),
        "kind": operator.kind,
        "reason": operator.reason,
        "steps": operator.steps,
        "done": operator.done,
        "began": output::utc_time(operator.began_ms),
        "deadline": output::utc_time(operator.deadline_ms),
        "ended": operator.ended,
        "waits_for": operator.waits_for,
    })
}

/// Reports an accepted request: the operator id on stdout, and a note for the user on stderr.
///
/// # Errors
/// Stdout cannot be written.
pub(super) fn report_accepted(operator: u64, message: &str, format: Format) -> CliResult {
    match (format, operator) {
        (Format::Json, _) => output::emit_done(&format!("{}\n", json!({ "operator": operator }))),
        (Format::Table | Format::Plain, 0) => {
            output::note(&format!("{message}; no operator was needed"));
            Ok(())
        }
        (Format::Table | Format::Plain, operator) => {
            output::note(&format!("{message}; see `quorate operator show {operator}`"));
            output::emit_done(&format!("{operator}\n"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_shows_its_blocker_and_its_outcome() {
        let mut operator = OperatorStatus {
            id: 3,
            region_id: 7,
            kind: "add-replica".to_owned(),
            reason: "request".to_owned(),
            steps: vec!["add learner on s4".to_owned(), "promote".to_owned()],
            done: 1,
            waits_for: "a partner".to_owned(),
            ..OperatorStatus::default()
        };
        let plain = |operator: &OperatorStatus| {
            table(std::slice::from_ref(operator), SystemTime::UNIX_EPOCH).render(Format::Plain)
        };
        assert_eq!(
            plain(&operator),
            "3\tr7\tadd-replica\t1 of 2\t0 µs\twaiting: a partner\trequest\n"
        );
        operator.ended = "cancelled".to_owned();
        assert!(plain(&operator).contains("\tcancelled\t"));
        let text = format_steps(&operator, SystemTime::UNIX_EPOCH);
        assert!(text.contains("✔ add learner on s4\n  · promote\n"), "{text}");
        assert!(text.contains("ended: cancelled"), "{text}");
    }
}
