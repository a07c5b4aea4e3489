//! `quorate placement transfer-leader`: transfers placement's leadership to another member.

use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::names::{Intent, Names};
use crate::output;

/// Transfers placement's leadership.
#[derive(Clone, Debug, clap::Args)]
pub struct TransferArgs {
    /// The new leader: HOST, placement/2 or 2 [default: any other member]
    member: Option<String>,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, or the member cannot become leader.
pub async fn transfer_leader(args: &TransferArgs) -> CliResult {
    let placement = args.connection.placement_client().await?;
    let names = Names::fetch_for(&placement, args.member.as_slice(), Intent::Operate).await?;
    let wanted = args.member.as_ref().map(|name| names.member(name, Intent::Operate));
    let wanted = wanted.transpose()?.map_or(0, |member| member.0);
    let leader =
        placement.transfer_placement_leader(wanted).await.map_err(|it| names.failure(it))?;
    if ![0, leader].contains(&wanted) {
        let message = format!("placement/{leader} was elected instead of placement/{wanted}");
        return Err(CliFailure::new(Code::Degraded, names.annotate(&message)));
    }
    output::note(&names.annotate(&format!("placement/{leader} is the leader")));
    Ok(())
}
