//! Surveys the stores: asks each for the state of its replicas. Each store must either
//! respond or be declared lost. A store that refuses the survey runs, and so is never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use quorate_client::placement::{PlacementOptions, RecoveryLink};
use quorate_proto::wire::placement::StatusResponse;
use quorate_proto::wire::recovery::{FenceRequest, PrepareResponse, RecoveryOrder, StoreSurvey};
use quorate_proto::{StoreId, store_state};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::show::join_ids;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::names::Names;

/// The time that a process gets to send anything at all.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The start of an HTTP/2 connection. A server responds with its settings, or with a TLS alert.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns whether a process runs at `address`. This needs no certificate. An accepted connection is
/// not enough, because a proxy accepts for a dead process.
pub(crate) async fn responds(address: &str) -> bool {
    let probe = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(PREFACE).await?;
        stream.read_u8().await
    };
    matches!(tokio::time::timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(_)))
}

/// The stores that responded to the survey.
#[derive(Default)]
pub(super) struct SurveyedStores {
    pub(super) surveys: Vec<StoreSurvey>,
    links: BTreeMap<StoreId, RecoveryLink>,
    /// The addresses of the stores that can relay calls: those that responded or should do so.
    relays: BTreeSet<String>,
    /// The addresses contacted, each with its error if it failed.
    pub(super) contacted: BTreeMap<String, Option<String>>,
    /// The addresses at which a process runs that has not answered the survey.
    refusing: BTreeSet<String>,
    /// The expected cluster id. If 0, it is taken from the first store that responds.
    pub(super) cluster_id: u64,
}

impl SurveyedStores {
    /// Surveys all stores known to placement.
    pub(super) async fn survey_all(
        known: &PrepareResponse,
        connection: &ConnectArgs,
    ) -> CliResult<Self> {
        let relays = known.survivors.iter().map(|store| store.address.clone()).collect();
        let mut stores = Self { cluster_id: known.cluster_id, relays, ..Self::default() };
        // Include the lost stores: one that is cut off from placement may still be serving.
        let all = known.survivors.iter().chain(&known.lost);
        stores.survey_addresses(all.map(|store| store.address.clone()).collect(), connection).await;
        let lost: Vec<_> =
            known.lost.iter().map(|it| (StoreId(it.id), it.address.as_str())).collect();
        stores
            .check(known.survivors.iter().map(|it| (StoreId(it.id), it.address.as_str())), &lost)?;
        Ok(stores)
    }

    /// Surveys those of the `wanted` stores that placement hears. They need not respond.
    pub(super) async fn survey_running(
        status: &StatusResponse,
        wanted: &BTreeSet<StoreId>,
        connection: &ConnectArgs,
    ) -> CliResult<Self> {
        let is_heard = |state: &str| [store_state::UP, store_state::JOINING].contains(&state);
        let heard = status.stores.iter().filter(|entry| is_heard(&entry.state));
        let heard = heard.filter_map(|entry| entry.store.as_ref());
        let mut located = Vec::from_iter(heard.map(|it| (StoreId(it.id), it.address.as_str())));
        let relays = located.iter().map(|(_, address)| (*address).to_owned()).collect();
        located.retain(|(store, _)| wanted.contains(store));

        let mut stores = Self { cluster_id: status.cluster_id, relays, ..Self::default() };
        let addresses = located.iter().map(|(_, address)| (*address).to_owned()).collect();
        stores.survey_addresses(addresses, connection).await;
        stores.check_none_refuses(&located)?;
        Ok(stores)
    }

    /// Surveys the stores at these addresses.
    pub(super) async fn survey_addresses(
        &mut self,
        addresses: Vec<String>,
        connection: &ConnectArgs,
    ) {
        let relays = &match self.relays.is_empty() {
            true => addresses.clone(),
            false => self.relays.iter().cloned().collect(),
        };
        let responses = addresses.iter().map(|address| async move {
            let survey = async {
                let link = connection.recovery_link(address).map_err(|failure| failure.message)?;
                let link = link.with_relays(relays.clone());
                link.survey().await.map(|survey| (link, survey))
            };
            tokio::join!(survey, responds(address))
        });
        for ((response, runs), address) in join_all(responses).await.into_iter().zip(addresses) {
            self.refusing.extend((runs && response.is_err()).then(|| address.clone()));
            let recorded = response.and_then(|(link, survey)| self.record(link, survey));
            self.relays.extend(recorded.is_ok().then(|| address.clone()));
            self.contacted.insert(address, recorded.err());
        }
    }

    fn record(&mut self, link: RecoveryLink, survey: StoreSurvey) -> Result<(), String> {
        if ![0, survey.cluster_id].contains(&self.cluster_id) {
            return Err(format!(
                "it belongs to cluster {}, not {}",
                survey.cluster_id, self.cluster_id
            ));
        }
        self.cluster_id = survey.cluster_id;
        if self.links.insert(StoreId(survey.store_id), link).is_none() {
            self.surveys.push(survey);
        }
        Ok(())
    }

    /// Checks that every `expected` store responded and no `lost` store did.
    pub(super) fn check<'a>(
        &self,
        expected: impl Iterator<Item = (StoreId, &'a str)>,
        lost: &[(StoreId, &'a str)],
    ) -> CliResult {
        if let Some((store, _)) = lost.iter().find(|(store, _)| self.links.contains_key(store)) {
            let message =
                format!("{store} is alive: --lost must list only permanently lost stores");
            return Err(CliFailure::error(message));
        }
        let mut silent: Vec<_> = expected.collect();
        let names = Names::of_stores(silent.iter().chain(lost).copied());
        silent.retain(|(store, _)| !self.links.contains_key(store));
        self.check_none_refuses(lost)?;
        self.check_none_refuses(&silent)?;
        let Some((first, address)) = silent.first() else { return Ok(()) };
        // Placement clears the address of a store once another one has registered there.
        let detail = match self.contacted.get(*address).and_then(Option::as_deref) {
            Some(why) if !address.is_empty() => format!("{first} at {address}: {why}"),
            Some(_) | None => format!("another store has the address of {first}"),
        };
        Err(CliFailure::unavailable(format!(
            "no response from {} ({detail}); restart them if possible, which loses \
             no data; if they are permanently lost, plan a recovery with --lost {}",
            join_ids(silent.iter().map(|(store, _)| store)),
            join_ids(lost.iter().chain(&silent).map(|it| names.id(it.0.into())))
        )))
    }

    /// Fails if one of these stores runs, but has refused the survey.
    fn check_none_refuses(&self, stores: &[(StoreId, &str)]) -> CliResult {
        let refusing = stores.iter().find(|(_, address)| self.refusing.contains(*address));
        let Some((store, address)) = refusing else { return Ok(()) };
        let why = self.contacted.get(*address).cloned().flatten().unwrap_or_default();
        Err(CliFailure::unavailable(format!(
            "{store} is alive at {address}, and so is not lost, but it refuses this command: \
             {why}; under TLS, repeat the command with a node's certificate as --tls-cert and \
             --tls-key"
        )))
    }

    pub(super) async fn fence(&self, request: &FenceRequest) -> CliResult {
        for (store, link) in &self.links {
            link.fence(request).await.map_err(|why| recovery_failed(*store, &why))?;
        }
        Ok(())
    }

    pub(super) async fn recover(&self, order: &RecoveryOrder) -> CliResult {
        let store = StoreId(order.store_id);
        let link = self
            .links
            .get(&store)
            .ok_or_else(|| recovery_failed(store, "the store did not report its replicas"))?;
        link.recover(order).await.map_err(|why| recovery_failed(store, &why))
    }
}

impl ConnectArgs {
    /// Returns a recovery client for the process at `address`.
    pub(in crate::admin) fn recovery_link(&self, address: &str) -> CliResult<RecoveryLink> {
        let deadline = self.timeout();
        Ok(RecoveryLink::new(
            &self.dialer()?,
            address,
            PlacementOptions { deadline, ..Default::default() },
        )?)
    }
}

fn recovery_failed(store: StoreId, why: &str) -> CliFailure {
    CliFailure::error(format!("the recovery failed at {store}: {why}; run this command again"))
}
