//! `quorate config get|set|reset`: reads and changes settings by contacting each running process.

use std::time::Instant;

use futures::{StreamExt as _, stream};
use quorate_client::{Error, PlacementClient};
use quorate_proto::phrase::Subject;
use quorate_proto::store_state;
use quorate_proto::wire::placement::{
    ChangeConfigRequest, ConfigChange, ConfigEntry, GetConfigRequest, ProcessId,
};
use serde_json::json;

use super::common::AdminArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::health::report::ClusterReport;
use crate::output::{self, Format, Table};
use crate::settings::dynamic::cluster_setting_advice;

/// Maximum number of processes contacted concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 32;

// These subcommands are siblings of `config show`. (A doc comment would become the help text of
// `config`.)
#[derive(Debug, clap::Subcommand)]
pub enum ConfigCommand {
    /// Show settings of running processes, and where each value comes from
    Get {
        #[command(flatten)]
        of: ConfigArgs,
        /// Setting keys, such as log.level [default: all]
        #[arg(value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Change settings of running processes; takes effect immediately and survives restarts
    Set {
        #[command(flatten)]
        of: ConfigArgs,
        /// Assignments, such as log.level=debug
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = assignment)]
        changes: Vec<ConfigChange>,
    },
    /// Restore the values that flags, environment and config file gave at startup
    Reset {
        #[command(flatten)]
        of: ConfigArgs,
        /// Setting keys, such as log.level
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
}

/// Selects the processes whose settings are read or changed.
#[derive(Debug, clap::Args)]
pub struct ConfigArgs {
    /// A node, a store (s2), a member (placement/HOST, placement/1), or all: stores, placement
    #[arg(value_name = "PROCESS", value_parser = selector)]
    processes: ProcessSelector,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Clone, Debug)]
struct ProcessSelector {
    placement: bool,
    /// `None` selects all processes of the kind.
    name: Option<String>,
}

struct SelectedProcess {
    name: String,
    address: String,
    id: ProcessId,
}

type ConfigResponse = (SelectedProcess, Result<Vec<ConfigEntry>, Error>);

fn selector(text: &str) -> Result<ProcessSelector, String> {
    if let Some(advice) = cluster_setting_advice(text.split_once('=').map_or(text, |it| it.0)) {
        return Err(advice);
    }
    let (placement, name) = match text {
        "stores" | "store" => (false, None),
        "placement" => (true, None),
        _ if text.contains('=') => {
            return Err("expected a process: HOST, s2, placement/1, stores or placement".to_owned());
        }
        _ => (false, Some(text.to_owned())),
    };
    Ok(ProcessSelector { placement, name })
}

fn assignment(text: &str) -> Result<ConfigChange, &'static str> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE, such as log.level=debug")?;
    Ok(ConfigChange { key: key.trim().to_owned(), value: Some(value.trim().to_owned()) })
}

/// Runs the command.
///
/// # Errors
/// A process rejects the request or does not respond.
pub async fn config(command: ConfigCommand) -> CliResult {
    match command {
        ConfigCommand::Get { of, keys } => {
            let (client, processes) = of.select().await?;
            let get = async |process: &SelectedProcess| {
                let request = GetConfigRequest { process: Some(process.id), keys: keys.clone() };
                client.config(&process.address, request).await
            };
            let responses = call_each(processes, get).await;
            // During an upgrade some processes reject the request; still show the other responses.
            if responses.iter().all(|(_, response)| response.is_err()) {
                check(&responses)?;
            }
            of.show(responses, output::emit)
        }
        ConfigCommand::Set { of, changes } => change(&of, changes).await,
        ConfigCommand::Reset { of, keys } => {
            let changes = keys.into_iter().map(|key| ConfigChange { key, value: None });
            change(&of, changes.collect()).await
        }
    }
}

/// Applies the changes unless any process rejects them in a dry run. An unreachable process does
/// not block the others.
async fn change(of: &ConfigArgs, changes: Vec<ConfigChange>) -> CliResult {
    let (client, processes) = of.select().await?;
    let send = async |client: &PlacementClient, to: &SelectedProcess, dry_run| {
        let request =
            ChangeConfigRequest { process: Some(to.id), changes: changes.clone(), dry_run };
        client.change_config(&to.address, request).await
    };
    // An unreachable process must leave time to change the others.
    let halfway = Instant::now() + client.deadline().saturating_duration_since(Instant::now()) / 2;
    let dry_run_client = client.until(of.common.connection.given_timeout().map(|_| halfway));
    let dry_runs = call_each(processes, async |to| send(&dry_run_client, to, true).await).await;
    check(&dry_runs)?;
    let (accepted, unreachable): (Vec<_>, Vec<_>) =
        dry_runs.into_iter().partition(|(_, response)| response.is_ok());
    let accepted = accepted.into_iter().map(|(process, _)| process).collect();
    let mut responses = call_each(accepted, async |to| send(&client, to, false).await).await;
    responses.extend(unreachable);
    of.show(responses, output::emit_done)
}

async fn call_each(
    processes: Vec<SelectedProcess>,
    call: impl AsyncFn(&SelectedProcess) -> Result<Vec<ConfigEntry>, Error>,
) -> Vec<ConfigResponse> {
    let call = &call;
    let calls = stream::iter(processes).map(|process| async move {
        let response = call(&process).await;
        (process, response)
    });
    calls.buffered(MAX_CONCURRENT_REQUESTS).collect().await
}

/// Returns the first rejection as an error. Ignores unreachable processes.
fn check(responses: &[ConfigResponse]) -> CliResult {
    responses.iter().try_for_each(|(process, response)| match response {
        Ok(_) | Err(Error::Unavailable { .. }) => Ok(()),
        Err(error) => Err(process.failure(error)),
    })
}

impl SelectedProcess {
    fn failure(&self, error: &Error) -> CliFailure {
        let Self { name, address, .. } = self;
        match error {
            Error::Unavailable { last, .. } => CliFailure::unavailable(format!(
                "{name} at {address} does not respond ({last}); repeat the command once it is back"
            )),
            Error::InvalidArgument(reason) | Error::Refused { reason, .. } => {
                CliFailure::error(format!("{name}: {reason}"))
            }
            error => CliFailure::new(Code::of(error), format!("{name}: {error}")),
        }
    }
}

impl ConfigArgs {
    async fn select(&self) -> CliResult<(PlacementClient, Vec<SelectedProcess>)> {
        let client = self.common.connection.placement_client().await?;
        let ProcessSelector { placement, name } = &self.processes;
        let is_for_people = self.common.output_args.format() == Format::Table;
        let report = ClusterReport::fetch(&client).await?;
        let (status, names) = (report.status.clone(), report.names());
        let cluster_id = status.cluster_id;
        let subject = name.as_ref().map(|name| names.server(name)).transpose()?;
        let (is_member, node) = subject.map(Subject::to_wire).unzip();
        let placement = is_member.unwrap_or(*placement);
        let process = |node_id, address| SelectedProcess {
            name: names
                .as_node(Subject::new(placement, node_id))
                .filter(|_| is_for_people)
                .unwrap_or_else(|| {
                    format!("{}{node_id}", if placement { "placement/" } else { "s" })
                }),
            address,
            id: ProcessId { cluster_id, node_id, placement },
        };
        let mut found: Vec<SelectedProcess> = if placement {
            status.members.into_iter().map(|member| process(member.id, member.address)).collect()
        } else {
            let stores = status.stores.into_iter().filter(|entry| entry.state != store_state::LEFT);
            stores.filter_map(|entry| entry.store).map(|it| process(it.id, it.address)).collect()
        };
        found.retain(|process| node.is_none_or(|node| node == process.id.node_id));
        if found.is_empty() {
            return Err(CliFailure::error("the cluster has no such process; see `quorate status`"));
        }
        Ok((client, found))
    }

    fn show(&self, responses: Vec<ConfigResponse>, emit: fn(&str) -> CliResult) -> CliResult {
        let mut table = Table::new(&["process", "key", "value", "origin", "dynamic"]);
        let mut failures = Vec::new();
        for (process, response) in responses {
            failures.extend(response.as_ref().err().map(|error| process.failure(error)));
            for ConfigEntry { key, value, origin, dynamic } in response.unwrap_or_default() {
                let texts = [&process.name, &key, &value, &origin].map(|text| json!(text));
                table.push(texts.into_iter().chain([json!(dynamic)]).collect());
            }
        }
        if !table.is_empty() {
            emit(&table.render(self.common.output_args.format()))?;
        }
        let Some(first) = failures.first() else { return Ok(()) };
        let is_unknown = failures.iter().any(|failure| failure.code == Code::Degraded);
        let code = if table.is_empty() && !is_unknown { first.code } else { Code::Degraded };
        let message: Vec<String> = failures.into_iter().map(|failure| failure.message).collect();
        Err(CliFailure::new(code, message.join("\n")))
    }
}
