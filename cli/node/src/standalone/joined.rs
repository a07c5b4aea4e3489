//! Prints a starting store's id and its current or expected region count once it has joined.

use std::time::Duration;

use quorate_client::{Dialer, PlacementClient, PlacementOptions};
use quorate_commands::{cluster, output};
use quorate_proto::store_state;
use quorate_proto::wire::placement::{StatusResponse, StoreStatus};
use quorate_server::listen;
use quorate_server::security::Security;
use quorate_store::StoreConfig;

/// Interval for polling whether the store has joined.
const POLL: Duration = Duration::from_millis(200);

/// Prints one line on stdout once placement lists the store. Polls on a separate thread, so that
/// the store does not wait. Call this only after the store has bound its address; before that, the
/// store that placement lists there may be another process.
pub(super) fn announce(config: &StoreConfig) {
    let addresses = addresses(config);
    if addresses.is_empty() {
        return;
    }
    let Ok(dialer) = Security::open(&config.tls, []).map(|security| security.dialer()) else {
        return;
    };
    let placement = config.placement.clone();
    let poll_status = move || {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
            return;
        };
        let message = runtime.block_on(async {
            loop {
                if let Some(message) = poll(&dialer, &placement, &addresses).await {
                    return message;
                }
                tokio::time::sleep(POLL).await;
            }
        });
        // A closed stdout must not stop the store.
        let _ = output::emit(&format!("{message}\n"));
    };
    // A failed spawn is harmless: the store's log has the same information.
    drop(std::thread::Builder::new().name("joined".to_owned()).spawn(poll_status));
}

/// Returns the addresses under which placement may list the store: the advertised one, or else the
/// resolved listen addresses. Returns none for port 0; the log then shows the chosen port.
fn addresses(config: &StoreConfig) -> Vec<String> {
    if !config.advertise.is_empty() {
        return vec![config.advertise.clone()];
    }
    let resolved = listen::resolve_all(&config.listen).unwrap_or_default();
    resolved.iter().filter(|address| address.port() != 0).map(ToString::to_string).collect()
}

async fn poll(dialer: &Dialer, placement: &[String], addresses: &[String]) -> Option<String> {
    let client =
        PlacementClient::connect_with(dialer.clone(), 0, placement, PlacementOptions::default())
            .await
            .ok()?;
    announcement(&client.status().await.ok()?, addresses)
}

/// Describes the store at one of these addresses, or returns `None` if it is not up yet.
fn announcement(status: &StatusResponse, addresses: &[String]) -> Option<String> {
    let is_this_store = |entry: &&StoreStatus| {
        entry.store.as_ref().is_some_and(|store| addresses.contains(&store.address))
    };
    let entry = status.stores.iter().find(is_this_store)?;
    let id = entry.store.as_ref()?.id;
    let hosted = entry.last.as_ref().map_or(0, |report| report.region_count);
    match (entry.state.as_str(), status.bootstrapped, hosted) {
        // A new placement leader does not know yet what the store hosts.
        (_, true, _) if entry.last.is_none() => None,
        (store_state::UP, true, 0) => {
            Some(format!("joined as s{id}; {}", cluster::describe_rebalance(status)))
        }
        (store_state::UP, true, hosted) => {
            Some(format!("serving as s{id} with {}", output::plural(u64::from(hosted), "region")))
        }
        // If no store is missing, the bootstrap is imminent, so keep polling.
        (store_state::JOINING | store_state::UP, false, _) if status.missing_stores > 0 => {
            Some(format!(
                "joined as s{id}; the cluster waits for {}",
                output::plural(u64::from(status.missing_stores), "more store")
            ))
        }
        (store_state::LEAVING, _, hosted) => Some(format!(
            "serving as s{id}, which is leaving: {} to move",
            output::plural(u64::from(hosted), "replica")
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::metapb::Store;
    use quorate_proto::wire::placement::StoreReport;

    use super::*;

    #[test]
    fn the_announcement_depends_on_the_stores_state() {
        let store = |id, state: &str, region_count| StoreStatus {
            store: Some(Store { id, address: format!("h:{id}"), ..Store::default() }),
            state: state.to_owned(),
            last: Some(StoreReport { region_count, ..StoreReport::default() }),
            ..StoreStatus::default()
        };
        let stores = vec![store(1, "Up", 24), store(4, "Up", 0), store(5, "Suspect", 0)];
        let announced =
            |status: &StatusResponse, address: &str| announcement(status, &[address.to_owned()]);
        let mut status = StatusResponse {
            bootstrapped: true,
            regions: 24,
            replicas: 3,
            stores,
            ..StatusResponse::default()
        };
        assert_eq!(announced(&status, "h:1").as_deref(), Some("serving as s1 with 24 regions"));
        assert!(
            announced(&status, "h:4")
                .is_some_and(|message| message.starts_with("joined as s4; about"))
        );
        assert_eq!((announced(&status, "h:5"), announced(&status, "h:9")), (None, None));
        status.stores[0].last = None;
        assert_eq!(announced(&status, "h:1"), None, "a restarted store has not joined");
        (status.bootstrapped, status.missing_stores) = (false, 2);
        let message = announced(&status, "h:4");
        assert_eq!(message.as_deref(), Some("joined as s4; the cluster waits for 2 more stores"));
        status.missing_stores = 0;
        assert_eq!(announced(&status, "h:4"), None);
    }

    #[test]
    fn a_store_is_found_by_its_resolved_address() {
        let addresses_of = |listen: &str, advertise: &str| {
            let (listen, advertise) = (listen.to_owned(), advertise.to_owned());
            addresses(&StoreConfig { listen, advertise, ..StoreConfig::default() })
        };
        assert!(addresses_of("localhost:7", "").contains(&"127.0.0.1:7".to_owned()));
        assert_eq!(addresses_of("[::1]:7", ""), ["[::1]:7"]);
        assert_eq!(addresses_of("0.0.0.0:7", "store-1.local:7"), ["store-1.local:7"]);
        assert_eq!(addresses_of("127.0.0.1:0", ""), [""; 0]);
    }
}
