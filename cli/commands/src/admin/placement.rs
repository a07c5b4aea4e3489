//! `quorate placement transfer-leader`: transfers placement's leadership to another member.

use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output;

/// Transfers placement's leadership.
#[derive(Clone, Debug, clap::Args)]
pub struct TransferArgs {
    /// Id of the new leader [default: any other member]
    member: Option<u64>,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, or the member cannot become leader.
pub async fn transfer_leader(args: &TransferArgs) -> CliResult {
    let placement = args.connection.placement_client().await?;
    let leader = placement.transfer_placement_leader(args.member.unwrap_or(0)).await?;
    if let Some(wanted) = args.member.filter(|wanted| ![0, leader].contains(wanted)) {
        let message = format!("placement/{leader} was elected instead of placement/{wanted}");
        return Err(CliFailure::new(Code::Degraded, message));
    }
    output::note(&format!("placement/{leader} is the leader"));
    Ok(())
}
