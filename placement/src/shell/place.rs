//! Where a member is, compared with where the others look for it, before it takes part in anything.
//!
//! A data folder may have been copied, and started beside the original or on another machine: two
//! processes would vote as one. So whoever answers where this member is known is asked who it is.
//!
//! A founding member stays where its list says, since all are started with that list. One that is alone
//! has nobody to tell: started to listen elsewhere, it writes its new address down. (One that joined asks
//! its group, see [`super::start`].)

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::engine::{Engine, EngineError, WriteBatch};
use quorate_consensus::node::listen;
use quorate_proto::tls::Dialer;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::founding;
use super::start::Start;
use crate::config::PlacementConfig;
use crate::core::driver::starting::{AddressVerdict, Displaced, Occupant};
use crate::core::record::StoredRecord;
use crate::core::state::ClusterState;
use crate::error::PlacementError;

/// How long somebody may take to accept a connection, and then to answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// Compares, and moves a member that is alone.
///
/// # Errors
/// It runs elsewhere already, or it would be where nobody looks for it.
pub(crate) async fn settle(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    bound: SocketAddr,
    mut start: Start,
    dialer: &Dialer,
) -> Result<Start, PlacementError> {
    let known = start.me.address.clone();
    let told = Some(&config.advertise).filter(|told| !told.is_empty() && **told != known);
    if told.is_none() && is_here(&known, bound) {
        return Ok(start);
    }
    let connected = timeout(PATIENCE, TcpStream::connect(&known)).await;
    let occupant = match connected {
        Ok(Ok(_)) if !is_here(&known, bound) && runs_there(&start, dialer).await => Occupant::Twin,
        Ok(Ok(_)) => Occupant::Other,
        Ok(Err(_)) | Err(_) => Occupant::Nobody,
    };
    let is_plain = config.members.is_empty()
        && config.advertise.is_empty()
        && known.parse::<SocketAddr>().is_ok();
    let displaced = Displaced {
        occupant,
        has_joined: start.data_id != 0,
        is_alone: start.applied.members.len() <= 1,
        advertised: told.cloned(),
        listens: listen::advertised("", bound).ok().filter(|_| is_plain),
    };
    match displaced.verdict() {
        AddressVerdict::Stays => {}
        AddressVerdict::Unreachable => {
            tracing::warn!(address = %known, "nobody answers where others look for this member");
        }
        AddressVerdict::MovesAlone(address) => {
            move_alone(engine, &mut start, &address)?;
            tracing::info!(from = known, to = address, "moved; stores and clients are to be told");
        }
        AddressVerdict::RunsElsewhere => {
            let (member, folder) = (start.me.id.0, config.data.display().to_string());
            return Err(PlacementError::RunsElsewhere { member, address: known, folder });
        }
        AddressVerdict::Misplaced(now) => {
            return Err(PlacementError::AddressMoved { joined: known, now });
        }
    }
    Ok(start)
}

/// Whether nobody but this process can be at that address, since it holds the port.
fn is_here(address: &str, bound: SocketAddr) -> bool {
    let is_ours = |one: &SocketAddr| {
        one.port() == bound.port()
            && (one.ip() == bound.ip()
                || (bound.ip().is_unspecified() && UdpSocket::bind((one.ip(), 0)).is_ok()))
    };
    listen::resolved(address).is_ok_and(|all| all.iter().any(is_ours))
}

/// Whether the process that answers there is this very member. One behind whose address this process
/// itself listens does not answer yet.
async fn runs_there(start: &Start, dialer: &Dialer) -> bool {
    match timeout(PATIENCE, founding::call(dialer, &start.me, start.me.id)).await {
        Ok(Ok(answer)) => {
            answer.founded
                && answer.member_id == start.me.id.0
                && answer.fingerprint == start.fingerprint
        }
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Writes the new address of the only member. Nothing but its own folder holds the group's state.
fn move_alone(
    engine: &Arc<dyn Engine>,
    start: &mut Start,
    address: &str,
) -> Result<(), EngineError> {
    address.clone_into(&mut start.me.address);
    start.applied.members = vec![start.me.clone()];
    let mut batch = WriteBatch::new();
    // Before the first entry of its log the state has no members yet.
    if start.state.members().contains_key(&start.me.id) {
        StoredRecord::Member(start.me.clone()).put(&mut batch);
    }
    start.applied.put(&mut batch);
    engine.write_synced(batch)?;
    start.state = ClusterState::load(engine.as_ref())?;
    Ok(())
}
