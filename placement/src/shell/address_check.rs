//! Compares a member's address with its registered address before it takes part in Raft.
//!
//! A copy of a data directory may be started next to the original or on another machine, and two
//! processes would then vote as one member. To detect this, the process at the registered address
//! is asked for its identity.
//!
//! An initial member must keep its address, because all members are started with the same list.
//! The only member of a group may move: it persists its new address. A member that joined later
//! registers a new address with its group; see [`super::start`].

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::{Engine, EngineError, WriteBatch};
use quorate_proto::tls::Dialer;
use quorate_server::listen;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::bootstrap;
use super::start::StartState;
use crate::config::PlacementConfig;
use crate::core::driver::startup::{AddressCheck, AddressDecision, AddressProbe};
use crate::core::replicated::record::StoredRecord;
use crate::core::replicated::state::ClusterState;
use crate::error::PlacementError;

/// Timeout for connecting to the registered address, and again for the response.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks the address. Updates it if this is the group's only member and it has moved.
///
/// # Errors
/// Fails if the member already runs elsewhere, or its group could not reach it at the new address.
pub(crate) async fn check_address(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    bound: SocketAddr,
    mut start: StartState,
    dialer: &Dialer,
) -> Result<StartState, PlacementError> {
    let registered = start.me.address.clone();
    let advertised = Some(&config.advertise)
        .filter(|advertised| !advertised.is_empty() && **advertised != registered);
    if advertised.is_none() && is_own_address(&registered, bound) {
        return Ok(start);
    }
    let connected = timeout(RPC_TIMEOUT, TcpStream::connect(&registered)).await;
    let probe = match connected {
        Ok(Ok(_))
            if !is_own_address(&registered, bound)
                && is_duplicate_running(&start, dialer).await =>
        {
            AddressProbe::SameMember
        }
        Ok(Ok(_)) => AddressProbe::Other,
        Ok(Err(_)) | Err(_) => AddressProbe::NoListener,
    };
    let may_use_listen_address = config.members.is_empty()
        && config.advertise.is_empty()
        && registered.parse::<SocketAddr>().is_ok();
    let check = AddressCheck {
        probe,
        has_joined: start.data_id != 0,
        is_alone: start.applied.members.len() <= 1,
        advertised: advertised.cloned(),
        listen_address: listen::advertised("", bound).ok().filter(|_| may_use_listen_address),
    };
    match check.decide() {
        AddressDecision::Keep => {}
        AddressDecision::Unreachable => {
            tracing::warn!(
                address = %registered,
                "this member's registered address is unreachable"
            );
        }
        AddressDecision::UpdateLocally(address) => {
            move_sole_member(engine, &mut start, &address)?;
            tracing::info!(
                from = registered,
                to = address,
                "address changed; update stores and clients"
            );
        }
        AddressDecision::DuplicateRunning => {
            let (member, dir) = (start.me.id.0, config.data.display().to_string());
            return Err(PlacementError::RunsElsewhere { member, address: registered, folder: dir });
        }
        AddressDecision::WrongAddress(now) => {
            return Err(PlacementError::AddressMoved { joined: registered, now });
        }
    }
    Ok(start)
}

/// Returns true if `address` resolves to at least one socket address that this process has bound.
fn is_own_address(address: &str, bound: SocketAddr) -> bool {
    let is_ours = |candidate: &SocketAddr| {
        candidate.port() == bound.port()
            && (candidate.ip() == bound.ip()
                || (bound.ip().is_unspecified() && UdpSocket::bind((candidate.ip(), 0)).is_ok()))
    };
    listen::resolve_all(address).is_ok_and(|all| all.iter().any(is_ours))
}

/// Returns true if another instance of this member responds at the registered address. If that
/// address forwards to this process, there is no response, because this process is not serving yet.
async fn is_duplicate_running(start: &StartState, dialer: &Dialer) -> bool {
    match timeout(RPC_TIMEOUT, bootstrap::call(dialer, &start.me, start.me.id)).await {
        Ok(Ok(response)) => {
            response.founded
                && response.member_id == start.me.id.0
                && response.fingerprint == start.fingerprint
        }
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Persists the new address of a group's only member. This bypasses Raft, which is safe because
/// there is no other replica to diverge from.
fn move_sole_member(
    engine: &Arc<dyn Engine>,
    start: &mut StartState,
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
