//! Compares a member's address with its registered address before it takes part in Raft.
//!
//! A copy of a data directory may be started next to the original or on another machine, and two
//! processes would then vote as one member. To detect this, the process at the registered address
//! is asked for its identity.
//!
//! An initial member that is alone in its group persists a new address itself. Any other member
//! registers it with its group; see [`super::start`].

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::{Engine, EngineError, WriteBatch};
use quorate_proto::NodeId;
use quorate_server::listen;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::bootstrap::{self, BootstrapService, Sockets};
use super::context::ServiceContext;
use super::server;
use super::start::StartState;
use crate::config::PlacementConfig;
use crate::core::driver::startup::{AddressCheck, AddressDecision, AddressProbe};
use crate::core::replicated::record::StoredRecord;
use crate::core::replicated::state::ClusterState;
use crate::error::PlacementError;

/// Timeout for connecting to the registered address.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the response from there.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks the address. If the member has moved, puts the new one into `start`.
///
/// # Errors
/// Fails if the member already runs elsewhere, or its group could not reach it at the new address.
pub(crate) async fn check_address(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    bound: SocketAddr,
    mut start: StartState,
    sockets: &Sockets,
) -> Result<StartState, PlacementError> {
    let (registered, has_joined) = (start.me.address.clone(), start.data_id != 0);
    let group = config.group().map_err(PlacementError::Config)?;
    let configured = match group.into_iter().find(|member| member.id == start.me.id) {
        Some(listed) => Some(listed.address),
        None if config.advertise.is_empty() && !has_joined => None,
        None => Some(listen::advertised(&config.advertise, bound)?),
    };
    let advertised = configured.clone().filter(|address| *address != registered);
    let probe = match is_own_address(&registered, bound) {
        true => AddressProbe::ThisProcess,
        false => probe(config, engine, &start, sockets).await?,
    };
    let registered_ip = registered.parse::<SocketAddr>().ok().filter(|_| configured.is_none());
    // A member that is started without its settings listens on loopback, out of its group's reach.
    let lacks_settings =
        bound.ip().is_loopback() && registered_ip.is_some_and(|it| !it.ip().is_loopback());
    let check = AddressCheck {
        probe,
        may_register: has_joined || !lacks_settings,
        is_alone: !has_joined && start.applied.members.len() <= 1,
        advertised,
        listen_address: registered_ip.and(listen::advertised("", bound).ok()),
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
        AddressDecision::Register(address) => start.me.address = address,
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
pub(super) fn is_own_address(address: &str, bound: SocketAddr) -> bool {
    let is_ours = |candidate: &SocketAddr| {
        candidate.port() == bound.port()
            && (candidate.ip() == bound.ip()
                || (bound.ip().is_unspecified() && UdpSocket::bind((candidate.ip(), 0)).is_ok()))
    };
    listen::resolve_all(address).is_ok_and(|all| all.iter().any(is_ours))
}

/// Finds out which process is at the registered address. Meanwhile this process responds with a
/// random member id, by which it recognizes itself behind a proxy.
async fn probe(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    start: &StartState,
    sockets: &Sockets,
) -> Result<AddressProbe, PlacementError> {
    let StartState { me, fingerprint, dir_ids, .. } = start;
    if !matches!(timeout(RPC_TIMEOUT, TcpStream::connect(&me.address)).await, Ok(Ok(_))) {
        return Ok(AddressProbe::NoListener);
    }
    let (nonce, dialer) = (rand::random::<u64>(), sockets.security.dialer());
    let service = BootstrapService::bootstrapped(NodeId(nonce), *fingerprint, dir_ids);
    let (local, state) = (start.local(config), start.state.clone());
    let (context, _) =
        ServiceContext::new(local, start.membership, state, config, &sockets.security);
    let call = timeout(PROBE_TIMEOUT, bootstrap::call(&dialer, me, me.id));
    Ok(match server::serve_until(call, config, engine, &context, service, sockets).await? {
        Ok(Ok(it)) if it.member_id == nonce => AddressProbe::ThisProcess,
        Ok(Ok(it)) if it.founded && (it.member_id, it.fingerprint) == (me.id.0, *fingerprint) => {
            AddressProbe::SameMember
        }
        Ok(_) | Err(_) => AddressProbe::Other,
    })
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
