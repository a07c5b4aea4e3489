//! `etcd member`: the gateways that `MemberList` names.

use quorate_etcd::core::epoch::outside_context;
use quorate_etcd::core::members::{self, Member};
use serde_json::json;

use super::reset::failure;
use crate::backup;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::output::{self, OutputArgs, Table};

/// The subcommands of `etcd member`.
#[derive(Debug, clap::Subcommand)]
pub enum EtcdMemberCommand {
    /// List the gateways, and whether they run
    List {
        #[command(flatten)]
        output_args: OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Remove a stopped gateway from the list
    ///
    /// Otherwise it stays listed until its node is removed, or it has been absent for a day.
    Remove {
        /// The gateway's URL, its HOST:PORT, or its id in hexadecimal as etcdctl shows it
        gateway: String,
        #[command(flatten)]
        output_args: OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
}

pub(super) async fn run(command: EtcdMemberCommand) -> CliResult {
    match command {
        EtcdMemberCommand::List { output_args, connection } => list(output_args, &connection).await,
        EtcdMemberCommand::Remove { gateway, output_args, connection } => {
            remove(&gateway, output_args, &connection).await
        }
    }
}

async fn list(output_args: OutputArgs, connection: &ConnectArgs) -> CliResult {
    let mut table = Table::new(&["id", "url", "state"]);
    let context = outside_context(&connection.client().await?).await.map_err(failure)?;
    for (id, member) in members::all(&context).await.map_err(failure)? {
        let state = if member.is_running { "running" } else { "absent" };
        table.push(vec![json!(format!("{id:x}")), json!(member.url), json!(state)]);
    }
    output::emit(&table.render(output_args.format()))
}

async fn remove(name: &str, output_args: OutputArgs, connection: &ConnectArgs) -> CliResult {
    let context = outside_context(&connection.client().await?).await.map_err(failure)?;
    let listed = members::all(&context).await.map_err(failure)?;
    let is_named = |(id, Member { url, .. }): &(u64, Member)| {
        let address = url.rsplit('/').next().unwrap_or_default();
        [url, address, &format!("{id:x}")].contains(&name.trim_end_matches('/'))
    };
    let Some((id, Member { url, is_running, .. })) = listed.into_iter().find(is_named) else {
        let text = format!("no gateway {name:?} is listed; see `quorate etcd member list`");
        return Err(CliFailure::error(text));
    };
    members::remove(&context, id).await.map_err(failure)?;
    if is_running {
        output::note("warning: it ran within the last 30 s; unless it is stopped, it will return");
    }
    let fields = vec![("id", json!(format!("{id:x}"))), ("url", json!(url))];
    backup::report(output_args, &format!("removed {url} from the list of gateways"), fields)
}
