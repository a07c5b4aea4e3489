//! `quorate reservation list|end`: the key ranges that starving transactions keep writers out of.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_client::{Error, PlacementClient};
use quorate_proto::wire::placement::ReservationEntry;
use quorate_proto::{StoreId, store_state};
use serde_json::json;

use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::kv::parse_bytes;
use crate::output::{self, Table};

/// Manages reservations.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum ReservationCommand {
    /// List each store's reservations with their owner and keys; exit code 2 if some stores are
    /// missing
    List {
        /// List only the reservations that include this transactional key
        #[arg(long, allow_negative_numbers = true)]
        key: Option<String>,
        #[command(flatten)]
        output_args: output::OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// End a reservation, or all of a client; its transaction continues, and may then conflict
    End {
        /// An id that `quorate reservation list` shows
        #[arg(required_unless_present = "owner", conflicts_with = "owner")]
        id: Option<u64>,
        /// End all reservations of the client with this certificate name
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        owner: Option<String>,
        #[command(flatten)]
        connection: ConnectArgs,
    },
}

/// The reservations of all stores that have responded, and the failures of the others.
#[derive(Default)]
struct Listing {
    stores: Vec<StoreReservations>,
    failures: Vec<CliFailure>,
}

struct StoreReservations {
    store: StoreId,
    address: String,
    entries: Vec<ReservationEntry>,
}

/// Runs the command.
///
/// # Errors
/// Placement or a store does not respond or refuses, or there is no such reservation.
pub async fn reservation(command: ReservationCommand) -> CliResult {
    match command {
        ReservationCommand::List { key, output_args, connection } => {
            let key = key.map(|key| parse_bytes(&key, "key")).transpose()?;
            let listing = list(&connection.placement_client().await?, key).await?;
            output::emit(&table(&listing.stores).render(output_args.format()))?;
            combine(listing.failures).map_err(|it| it.after("listed the other stores"))
        }
        ReservationCommand::End { id, owner, connection } => {
            let is_selected =
                |it: &ReservationEntry| id == Some(it.id) || owner.as_ref() == Some(&it.owner);
            end(&connection.placement_client().await?, is_selected).await
        }
    }
}

/// Asks all stores. Fails if none responds.
async fn list(placement: &PlacementClient, key: Option<Bytes>) -> CliResult<Listing> {
    let stores = placement.status().await?.stores.into_iter();
    let stores = stores.filter(|it| it.state != store_state::LEFT).filter_map(|it| it.store);
    let calls = stores.map(|it| {
        let (store, address, key) = (StoreId(it.id), it.address, key.clone());
        async move {
            let entries = placement.reservations(store, &address, key).await;
            let entries = entries.map_err(|error| failure(store, error))?;
            Ok(StoreReservations { store, address, entries })
        }
    });
    let mut listing = Listing::default();
    for result in join_all(calls).await {
        match result {
            Ok(store) => listing.stores.push(store),
            Err(failure) => listing.failures.push(failure),
        }
    }
    if listing.stores.is_empty() {
        combine(std::mem::take(&mut listing.failures))?;
    }
    Ok(listing)
}

async fn end(
    placement: &PlacementClient,
    is_selected: impl Fn(&ReservationEntry) -> bool,
) -> CliResult {
    let Listing { stores, mut failures } = list(placement, None).await?;
    let entries = stores.iter().flat_map(|it| &it.entries);
    let mut ids: Vec<u64> = entries.filter(|it| is_selected(it)).map(|it| it.id).collect();
    ids.sort_unstable();
    ids.dedup();
    if ids.is_empty() {
        combine(failures).map_err(|it| {
            CliFailure::new(
                it.code,
                format!("no other store has such a reservation\n{}", it.message),
            )
        })?;
        let message = "there is no such reservation; see `quorate reservation list`";
        return Err(CliFailure::error(message));
    }
    // End it on every store, or a renewal would restore it after a leader change.
    let calls = stores.iter().map(|it| placement.end_reservations(it.store, &it.address, &ids));
    let mut confirmations = 0;
    for (StoreReservations { store, .. }, result) in stores.iter().zip(join_all(calls).await) {
        match result {
            Ok(()) => confirmations += 1,
            Err(error) => failures.push(failure(*store, error)),
        }
    }
    let done = format!("ended {}", output::plural(ids.len(), "reservation"));
    combine(failures).map_err(|failure| match confirmations {
        0 => failure,
        _ => failure.after(&format!("{done} on {}", output::plural(confirmations, "store"))),
    })?;
    output::note(&done);
    Ok(())
}

fn failure(store: StoreId, error: Error) -> CliFailure {
    let failure = CliFailure::from(error);
    CliFailure::new(failure.code, format!("{store}: {}", failure.message))
}

/// Fails with all messages, if there are any. An unknown outcome determines the exit code.
fn combine(failures: Vec<CliFailure>) -> CliResult {
    let unknown = failures.iter().find(|it| it.code == Code::Degraded);
    let Some(code) = unknown.or(failures.first()).map(|it| it.code) else { return Ok(()) };
    let messages: Vec<String> = failures.into_iter().map(|it| it.message).collect();
    Err(CliFailure::new(code, messages.join("\n")))
}

fn table(stores: &[StoreReservations]) -> Table {
    let mut table =
        Table::new(&["id", "store", "owner", "transaction", "age", "ranges", "start", "end"]);
    for StoreReservations { store, entries, .. } in stores {
        for entry in entries {
            table.push(vec![
                // Many JSON parsers would round such a large number.
                json!(entry.id.to_string()),
                json!(store.to_string()),
                json!(Some(&entry.owner).filter(|owner| !owner.is_empty())),
                output::timestamp(entry.first_start_ts),
                json!(output::format_duration(Duration::from_millis(entry.age_ms))),
                json!(entry.ranges),
                output::escaped(&entry.start_key),
                output::escaped(&entry.end_key),
            ]);
        }
    }
    table
}
