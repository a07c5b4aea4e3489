//! `quorate bench compare`: shows two benchmark results side by side.

use std::fs::File;
use std::io::{BufReader, Read as _};
use std::path::{Path, PathBuf};

use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output::{self, Table};
use serde_json::{Value, json};

use super::report::{PARTS, rounded};

/// Maximum size of a result file; far larger than any real one.
const MAX_BYTES: u64 = 1 << 20;
/// The measurements that are compared.
const MEASUREMENTS: [&str; 8] = [
    "operations_per_second",
    "latency_us",
    "read_latency_us",
    "write_latency_us",
    "service_time_us",
    "delivery_latency_us",
    "cpu_us_per_operation",
    "syncs_per_second",
];
/// Totals that differ between any two runs, and are not shown.
const TOTALS: [&str; 3] = ["seconds", "operations", "deliveries"];
/// Counters that make a run unreliable if they are not zero.
const ERROR_COUNTERS: [&str; 3] = ["errors", "misses", "unsent"];

/// Arguments of `quorate bench compare`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CompareArgs {
    /// Output of `quorate bench -o json` for the baseline run
    before: PathBuf,
    /// Output of the run to compare with the baseline
    after: PathBuf,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

/// Runs the command.
///
/// # Errors
/// A file does not contain a benchmark result.
pub(super) fn compare(args: &CompareArgs) -> CliResult {
    let table = side_by_side(&read(&args.before)?, &read(&args.after)?);
    output::emit(&table.render(args.output_args.format()))
}

fn read(path: &Path) -> CliResult<Value> {
    let bad_file = |why: &dyn std::fmt::Display| {
        let path = path.display();
        CliFailure::error(format!(
            "{path}: {why}; expected the output of one `quorate bench -o json`"
        ))
    };
    let file = BufReader::new(File::open(path).map_err(|error| bad_file(&error))?.take(MAX_BYTES));
    let result: Value = serde_json::from_reader(file).map_err(|error| bad_file(&error))?;
    if result[MEASUREMENTS[0]].is_number() {
        Ok(result)
    } else {
        Err(bad_file(&"it has no operations_per_second field"))
    }
}

/// Lists differing parameters and error counts first, then the measurements that both runs have.
fn side_by_side(before: &Value, after: &Value) -> Table {
    let mut table = Table::new(&["what", "before", "after", "ratio"]);
    let fields = [before, after].into_iter().filter_map(Value::as_object).flatten();
    let names: std::collections::BTreeSet<&str> = fields.map(|(name, _)| name.as_str()).collect();
    for name in
        names.into_iter().filter(|name| !MEASUREMENTS.contains(name) && !TOTALS.contains(name))
    {
        if before[name] != after[name] || (ERROR_COUNTERS.contains(&name) && before[name] != 0) {
            table.push(vec![json!(name), before[name].clone(), after[name].clone(), Value::Null]);
        }
    }
    let mut add_ratio = |name: String, before: &Value, after: &Value| {
        if let Some((old, new)) = before.as_f64().zip(after.as_f64()) {
            table.push(vec![json!(name), before.clone(), after.clone(), rounded(new / old)]);
        }
    };
    for name in MEASUREMENTS {
        add_ratio(name.to_owned(), &before[name], &after[name]);
        for part in PARTS {
            add_ratio(format!("{name}.{part}"), &before[name][part], &after[name][part]);
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameter_differences_and_errors_are_printed_before_ratios() {
        let run = |clients, rate, p99, syncs| {
            json!({"clients": clients, "keys": 9, "errors": 2, "misses": 0, "operations": rate,
                "operations_per_second": rate, "latency_us": {"p99": p99}, "syncs_per_second": syncs})
        };
        let rows = json!([
            {"what": "clients", "before": 1, "after": 8, "ratio": null},
            {"what": "errors", "before": 2, "after": 2, "ratio": null},
            {"what": "operations_per_second", "before": 100, "after": 250, "ratio": 2.5},
            {"what": "latency_us.p99", "before": 40, "after": 10, "ratio": 0.25},
            {"what": "syncs_per_second", "before": 0, "after": 5, "ratio": null},
        ]);
        assert_eq!(side_by_side(&run(1, 100, 40, 0), &run(8, 250, 10, 5)).to_json(), rows);
    }
}
