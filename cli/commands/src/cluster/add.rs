//! `quorate store add`: adds a store to the local cluster and records it in `cluster.toml`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_proto::store_state;
use quorate_proto::wire::placement::StatusResponse;

use super::description::ProcessRole;
use super::find;
use super::local::LocalCluster;
use super::spawn::Attachment;
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Interval for polling whether the store has joined.
const POLL: Duration = Duration::from_millis(100);

/// Starts one more store process of the local cluster.
#[derive(Clone, Debug, clap::Args)]
pub struct AddArgs {
    /// The data directory given to `quorate up` [default: the nearest data/dev, else the last one
    /// started]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Seconds to wait for the store to join
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
          value_parser = crate::duration::seconds::<u64>(1..=86_400))]
    wait: u64,
}

/// Runs the command.
///
/// # Errors
/// No cluster runs, or the store does not join in time.
pub async fn add(args: &AddArgs) -> CliResult {
    let dir = find::dir(args.data.as_deref())?;
    let mut local = LocalCluster::open(&dir, Attachment::None)?;
    if !local.cluster().may_be_reachable() {
        return Err(CliFailure::unavailable(
            "the cluster is not running: start it with `quorate up`, then add the store",
        ));
    }
    let deadline = Instant::now() + Duration::from_secs(args.wait);
    let (name, id, status) = local.add_store(deadline).await?;
    let address = local.member(&name)?.address.clone();
    output::emit_done(&format!(
        "{name} joined as s{id} at {address}; {}\n",
        describe_rebalance(&status)
    ))
}

impl LocalCluster {
    /// Adds a store, starts it, and waits until placement reports it as up. Returns its name, its
    /// id, and the cluster status at that point.
    ///
    /// # Errors
    /// The store exits, or does not join in time.
    pub async fn add_store(
        &mut self,
        deadline: Instant,
    ) -> CliResult<(String, u64, StatusResponse)> {
        let name = self.add(ProcessRole::Store)?;
        self.start(&name)?;
        let address = self.member(&name)?.address.clone();
        loop {
            self.process(&name)?;
            let status = self.status(deadline).await;
            let status = status.map_err(|failure| failure.after(&format!("{name} runs")))?;
            let joined = status.stores.iter().find(|entry| {
                let is_target = entry.store.as_ref().is_some_and(|store| store.address == address);
                is_target && entry.state == store_state::UP
            });
            if let Some(id) = joined.and_then(|entry| Some(entry.store.as_ref()?.id)) {
                return Ok((name, id, status));
            }
            if Instant::now() >= deadline {
                return Err(CliFailure::undetermined(format!(
                    "{name} runs, but has not joined yet; see `quorate status` and {}/logs",
                    self.dir().display()
                )));
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Describes how many regions will move to a new store, not counting the sentinel (the empty last
/// region).
pub fn describe_rebalance(status: &StatusResponse) -> String {
    let stores = status.stores.iter().filter(|entry| entry.state == store_state::UP).count() as u64;
    let regions = status.regions.saturating_sub(1);
    let share = (regions * u64::from(status.replicas) / stores.max(1)).min(regions);
    match share {
        0 => "there is too little data to rebalance yet; it gets regions as the data grows"
            .to_owned(),
        share => format!(
            "about {share} of {} will move to it, see `quorate operator list`",
            output::plural(regions, "region")
        ),
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::placement::StoreStatus;

    use super::*;

    #[test]
    fn the_number_of_regions_that_move_to_a_new_store_is_estimated() {
        let up = StoreStatus { state: "Up".to_owned(), ..StoreStatus::default() };
        let status = StatusResponse {
            regions: 25,
            replicas: 3,
            stores: vec![up; 4],
            ..StatusResponse::default()
        };
        assert!(
            describe_rebalance(&status).starts_with("about 18 of 24 regions"),
            "{}",
            describe_rebalance(&status)
        );
        let small = StatusResponse { regions: 2, ..status };
        assert!(
            describe_rebalance(&small).contains("too little"),
            "{}",
            describe_rebalance(&small)
        );
    }
}
