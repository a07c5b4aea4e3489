//! Compares a member's address with its registered address before it takes part in Raft.
//!
//! A copy of a data directory may be started next to the original or on another machine, and two
//! processes would then vote as one member. To detect this, the process at the registered address
//! is asked for its identity.
//!
//! An initial member must keep its address, because all members are started with the same list.
//! The only member of a group may move: it persists its new address. A joined member registers a
//! new address with its group; see [`super::start`].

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

/// Timeout for connecting to the registered address, and again for the response.
const PATIENCE: Duration = Duration::from_secs(1);

/// Checks the address. Updates it if this is the group's only member and it has moved.
///
/// # Errors
/// Fails if the member already runs elsewhere, or its group could not reach it at the new address.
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
            tracing::warn!(address = %known, "this member's registered address is unreachable");
        }
        AddressVerdict::MovesAlone(address) => {
            move_alone(engine, &mut start, &address)?;
            tracing::info!(
                from = known,
                to = address,
                "address changed; update stores and clients"
            );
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

/// Returns true if `address` can only refer to this process, which has bound its port.
fn is_here(address: &str, bound: SocketAddr) -> bool {
    let is_ours = |one: &SocketAddr| {
        one.port() == bound.port()
            && (one.ip() == bound.ip()
                || (bound.ip().is_unspecified() && UdpSocket::bind((one.ip(), 0)).is_ok()))
    };
    listen::resolved(address).is_ok_and(|all| all.iter().any(is_ours))
}

/// Returns true if another instance of this member responds at the registered address. If that
/// address forwards to this process, there is no response, because it is not serving yet.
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

/// Persists the new address of a group's only member, whose directory is the only copy of the state.
fn move_alone(
    engine: &Arc<dyn Engine>,
    start: &mut Start,
    address: &str,
) -> Result<(), EngineError> {
    address.clone_into(&mut start.me.address);
    start.applied.members = vec![start.me.clone()];
    let mut batch = WriteBatch::new();
    // The state lists no members before the first log entry is applied.
    if start.state.members().contains_key(&start.me.id) {
        StoredRecord::Member(start.me.clone()).put(&mut batch);
    }
    start.applied.put(&mut batch);
    engine.write_synced(batch)?;
    start.state = ClusterState::load(engine.as_ref())?;
    Ok(())
}
