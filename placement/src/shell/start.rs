//! Determines this member's identity at startup: from the configuration for an initial member, by
//! joining a running group, or from the data directory.
//!
//! A joining member first generates and persists a random data directory id, which makes its join
//! request idempotent. It then requests a member id and persists that. It has no replicated state
//! until the leader sends it a snapshot.
//!
//! On a restart, a member that has joined or moved contacts the group before it takes part in Raft.
//! It checks that it is still a member and registers its current address.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::shell::clock;
use quorate_consensus::view::GroupView;
use quorate_engine::Engine;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{NodeId, PeerId, Role};
use quorate_server::listen;
use tokio::task::JoinSet;

use super::bootstrap::{self, BootstrapService, Sockets};
use super::context::{ServiceContext, drive};
use super::disk::{self, Identity, JoinedMember, OpenedDataDir};
use super::{address_check, founding, joining, server};
use crate::config::{DEFAULT_INITIAL_STORES, PlacementConfig};
use crate::core::driver::applied::{AppliedStatus, GROUP};
use crate::core::driver::bootstrap::DataDirIds;
use crate::core::driver::founding::Founding;
use crate::core::driver::startup::{DataDirState, MemberOrigin, StartPath, StartRefusal};
use crate::core::driver::{DriverOptions, ExitReason, LocalMember, MembershipStatus};
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;
use crate::error::PlacementError;

/// Time to wait for the membership check before starting a temporary server. Without that server,
/// members that restart together could wait forever for each other to respond.
const QUICK_CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// The identity and state that a member starts with.
pub(crate) struct StartState {
    pub(crate) me: PlacementMember,
    pub(crate) applied: AppliedStatus,
    pub(crate) state: ClusterState,
    /// Identifies the group: a hash of its initial member list.
    pub(crate) fingerprint: u64,
    /// The members listed in the join response.
    pub(crate) join_members: Vec<PlacementMember>,
    /// The id of the data directory, or 0 for an initial member.
    pub(crate) data_id: u64,
    /// The data directories that the group was bootstrapped with, if known.
    pub(crate) dir_ids: DataDirIds,
    /// Whether the membership is confirmed.
    pub(crate) membership: MembershipStatus,
    /// The address that the data directory recorded before this start.
    known_address: String,
    /// See [`LocalMember::claimed_addresses`].
    claimed_addresses: Vec<String>,
    /// Set if this process has founded a cluster alone.
    pub(crate) founding: Option<Founding>,
}

impl StartState {
    /// Builds the [`LocalMember`] for this member.
    pub(crate) fn local(&self, config: &PlacementConfig) -> LocalMember {
        // The join response may list members that are not in the local state yet.
        let initial_members =
            if self.join_members.is_empty() { &self.applied.members } else { &self.join_members };
        LocalMember {
            data_id: self.data_id,
            known_address: self.known_address.clone(),
            claimed_addresses: self.claimed_addresses.clone(),
            ..local(config, &self.me, initial_members, self.fingerprint)
        }
    }
}

/// Builds the [`LocalMember`] for an initial member.
pub(super) fn local(
    config: &PlacementConfig,
    me: &PlacementMember,
    initial_members: &[PlacementMember],
    fingerprint: u64,
) -> LocalMember {
    let options = DriverOptions {
        // 53 bits, so that every JSON parser can represent it. Never 0.
        cluster_id: (rand::random::<u64>() >> 11).max(1),
        initial_stores: match config.initial_stores {
            0 => DEFAULT_INITIAL_STORES,
            stores => stores,
        },
        replicas: config.replicas,
        version: KNOWN_VERSION,
        save_interval: Duration::from_millis(config.save_interval_ms),
    };
    let listed = config.group().unwrap_or_default().into_iter().map(|member| member.address);
    LocalMember {
        me: me.clone(),
        own_store: None,
        fingerprint,
        data_id: 0,
        known_address: me.address.clone(),
        claimed_addresses: Vec::new(),
        seeds: listed.chain(config.join.iter().cloned()).collect(),
        initial_members: initial_members.to_vec(),
        view: GroupView::new(GROUP, PeerId(me.id.0)),
        options,
    }
}

/// Determines the member's identity. Joins a group if configured to, or waits for the other members
/// at the first start of a group. There is no timeout.
///
/// # Errors
/// Fails if the data directory is damaged, belongs to another member or contradicts the
/// configuration, or if the group rejects the member.
pub(crate) async fn start(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    bound: SocketAddr,
    sockets: &Sockets,
) -> Result<StartState, PlacementError> {
    super::recovery::check_not_superseded(engine.as_ref(), &config.data)?;
    let known = disk::read_identity(engine.as_ref(), &config.data)?;
    let dir_state = match &known {
        None => DataDirState::Empty,
        Some(Identity { joined: None, member, .. }) => DataDirState::InitialMember(*member),
        Some(Identity { member: NodeId(0), .. }) => DataDirState::Joining,
        Some(Identity { member, .. }) => DataDirState::Joined(*member),
    };
    // 1 is the default, so treat it as unset.
    let id = (config.id != 1).then_some(NodeId(config.id));
    let mut joins = !config.join.is_empty();
    if joins && matches!(dir_state, DataDirState::InitialMember(_)) {
        // For an initial member, `join` tells where its own group is now.
        let is_alone = disk::load(engine, &config.data)?.0.members.len() <= 1;
        joins = is_alone && !config.join.contains(&config.advertise);
    }
    let path = dir_state.path(joins, id).map_err(|why| refused(config, why))?;
    let (joined, initial_members) =
        known.map(|known| (known.joined, known.initial_members)).unwrap_or_default();
    match path {
        StartPath::Bootstrap => {
            founding::check_not_refused(config)?;
            let group = group_of(config, engine.as_ref(), bound)?;
            let [me] = group.as_slice() else {
                bootstrap::bootstrap(config, engine, &group, sockets).await?;
                return initial_member(config, engine, bound);
            };
            founding::listen_for_survivors(config, engine, me, bound, sockets).await?;
            let founding = Some(Founding::Founded(clock::now()));
            Ok(StartState { founding, ..initial_member(config, engine, bound)? })
        }
        StartPath::Resume => {
            founding::check_not_refused(config)?;
            let start = initial_member(config, engine, bound)?;
            let start = address_check::check_address(config, engine, bound, start, sockets).await?;
            confirm_membership(config, engine, sockets, start, None).await
        }
        StartPath::Join => {
            let address = listen::advertised(&config.advertise, bound)?;
            let joined = match joined {
                Some(joined) => JoinedMember { address, ..joined },
                None => {
                    let (data_id, name) = (rand::random::<u64>().max(1), config.name.clone());
                    let joined = JoinedMember { data_id, fingerprint: 0, name, address };
                    disk::init_joining(engine.as_ref(), &config.data, &joined)?;
                    joined
                }
            };
            join(config, engine, sockets, joined).await
        }
        StartPath::Rejoin(member) => {
            let joined = joined.expect("the identity of a joined member has join data");
            let origin = MemberOrigin::JoinedBefore;
            let start = joined_member(config, engine, member, &joined, initial_members, origin)?;
            let start = address_check::check_address(config, engine, bound, start, sockets).await?;
            confirm_membership(config, engine, sockets, start, Some(joined)).await
        }
    }
}

async fn join(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    sockets: &Sockets,
    mut joined: JoinedMember,
) -> Result<StartState, PlacementError> {
    let request = JoinPlacementRequest {
        cluster_id: 0,
        member_id: 0,
        name: joined.name.clone(),
        address: joined.address.clone(),
        data_id: joined.data_id,
        known_address: String::new(),
        claimed_addresses: Vec::new(),
        known_version: KNOWN_VERSION,
    };
    tracing::info!(through = %config.join.join(","), "requesting to join the placement group");
    let dialer = sockets.security.dialer();
    let mut joining = std::pin::pin!(joining::join(&dialer, &config.join, &request));
    let response = match tokio::time::timeout(QUICK_CHECK_TIMEOUT, &mut joining).await {
        Ok(response) => response,
        // Serve the status pages meanwhile, as a member of no group.
        Err(_) => {
            let (name, address) = (joined.name.clone(), joined.address.clone());
            let me = PlacementMember { id: NodeId(0), name, address, role: Role::Learner };
            let (local, state) = (local(config, &me, &[], 0), ClusterState::default());
            let (context, _) = ServiceContext::new(
                local,
                MembershipStatus::Unchecked,
                state,
                config,
                &sockets.security,
            );
            let service = BootstrapService::bootstrapped(me.id, 0, &DataDirIds::new());
            server::serve_until(joining, config, engine, &context, service, sockets).await?
        }
    };
    let response = response.map_err(PlacementError::JoinRefused)?;
    let member = NodeId(response.member_id);
    joined.fingerprint = response.fingerprint;
    if joined.name.is_empty() {
        joined.name = format!("placement-{}", member.0);
    }
    let join_members = response.members.into_iter().map(|listed| PlacementMember {
        id: NodeId(listed.id),
        name: listed.name,
        address: listed.address,
        role: if listed.learner { Role::Learner } else { Role::Voter },
    });
    let join_members: Vec<PlacementMember> = join_members.collect();
    disk::save_joined(engine.as_ref(), member, &joined, &join_members)?;
    tracing::info!(
        member = member.0,
        members = join_members.len(),
        "joined; waiting for a snapshot"
    );
    joined_member(config, engine, member, &joined, join_members, MemberOrigin::JustJoined)
}

fn joined_member(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    member: NodeId,
    joined: &JoinedMember,
    join_members: Vec<PlacementMember>,
    origin: MemberOrigin,
) -> Result<StartState, PlacementError> {
    let (applied, state) = disk::load(engine, &config.data)?;
    let membership =
        applied.membership(member, origin).ok_or_else(|| removed_error(config, member))?;
    let me = applied.members.iter().find(|listed| listed.id == member).cloned();
    let address = joined.address.clone();
    let me = match me {
        Some(me) => PlacementMember { address, ..me },
        None => {
            PlacementMember { id: member, name: joined.name.clone(), address, role: Role::Learner }
        }
    };
    let JoinedMember { data_id, fingerprint, .. } = *joined;
    let dir_ids = DataDirIds::new();
    Ok(StartState {
        known_address: me.address.clone(),
        claimed_addresses: disk::claimed_addresses(engine.as_ref())?,
        founding: None,
        me,
        applied,
        state,
        fingerprint,
        join_members,
        data_id,
        dir_ids,
        membership,
    })
}

/// Waits until the group confirms the membership and has registered the current address.
async fn confirm_membership(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    sockets: &Sockets,
    mut start: StartState,
    joined: Option<JoinedMember>,
) -> Result<StartState, PlacementError> {
    let address = start.me.address.clone();
    let has_new_address =
        start.known_address != address || start.claimed_addresses.iter().any(|it| *it != address);
    if has_new_address {
        tracing::info!(
            from = start.known_address,
            to = address,
            "registering a new address with the group"
        );
        start.membership = MembershipStatus::Unchecked;
        // The group may record the address without this process ever learning of it.
        start.claimed_addresses.retain(|it| *it != address);
        start.claimed_addresses.push(address.clone());
        disk::save_claimed_addresses(engine.as_ref(), &start.claimed_addresses)?;
    }
    if start.membership != MembershipStatus::Unchecked {
        return Ok(start);
    }
    let (context, event_rx) = ServiceContext::new(
        start.local(config),
        start.membership,
        start.state.clone(),
        config,
        &sockets.security,
    );
    // Dropping the set aborts the task on every return path.
    let mut driver_tasks = JoinSet::new();
    driver_tasks.spawn(drive(Arc::clone(&context), event_rx));
    let mut membership = context.membership.subscribe();
    let mut confirmation = std::pin::pin!(async {
        tokio::select! {
            Ok(membership) = membership.wait_for(|status| *status != MembershipStatus::Unchecked) => Ok(*membership),
            exit_reason = context.exit_requested() => Err(PlacementError::from(exit_reason)),
        }
    });
    let confirmation = match tokio::time::timeout(QUICK_CHECK_TIMEOUT, &mut confirmation).await {
        Ok(confirmation) => confirmation,
        Err(_) => {
            tracing::info!("waiting for the group to confirm this member and its address");
            let bootstrap_service =
                BootstrapService::bootstrapped(start.me.id, start.fingerprint, &start.dir_ids);
            server::serve_until(confirmation, config, engine, &context, bootstrap_service, sockets)
                .await?
        }
    };
    start.membership = confirmation?;
    if has_new_address {
        tracing::info!(to = start.me.address, "the group registered this member's new address");
    }
    if has_new_address && matches!(start.membership, MembershipStatus::Confirmed(_)) {
        if let Some(joined) = joined {
            let joined = JoinedMember { address: address.clone(), ..joined };
            disk::save_address(engine.as_ref(), start.me.id, &joined, &start.join_members)?;
        }
        disk::save_claimed_addresses(engine.as_ref(), &[address])?;
    }
    Ok(start)
}

impl From<ExitReason> for PlacementError {
    fn from(exit_reason: ExitReason) -> Self {
        match exit_reason {
            ExitReason::Removed(message) => PlacementError::Left(message),
            ExitReason::WrongAddress(message) => PlacementError::MoveRefused(message),
            ExitReason::BelowFloor(message) => PlacementError::BelowFloor(message),
        }
    }
}

fn refused(config: &PlacementConfig, refusal: StartRefusal) -> PlacementError {
    let dir = config.data.display().to_string();
    match refusal {
        StartRefusal::NotEmpty(member) => PlacementError::NotEmpty { folder: dir, found: member.0 },
        StartRefusal::JoinIncomplete => PlacementError::JoinBegun { folder: dir },
        StartRefusal::OtherMember(member) => {
            PlacementError::OtherMember { folder: dir, found: member.0, configured: config.id }
        }
    }
}

fn initial_member(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    bound: SocketAddr,
) -> Result<StartState, PlacementError> {
    let id = NodeId(config.id);
    let group = group_of(config, engine.as_ref(), bound)?;
    // A sole member has no peers that would notice a wrong address.
    let may_move =
        group.len() > 1 || group.iter().any(|it| address_check::is_own_address(&it.address, bound));
    let OpenedDataDir { applied, state, initial_members } =
        disk::open(engine, &config.data, id, &group, may_move)?;
    let me = applied.members.iter().find(|member| member.id == id).cloned();
    let membership = applied.membership(id, MemberOrigin::Initial);
    let (me, membership) = me.zip(membership).ok_or_else(|| removed_error(config, id))?;
    let dir_ids = disk::dir_ids(engine.as_ref(), &config.data)?;
    let mut fingerprint = disk::fingerprint(&initial_members);
    // Mix the directory id into a single-member group's fingerprint; joining members receive it in
    // the join response. They then reject the first member if it restarts with an empty directory.
    if let ([_], Some(dir_id)) = (initial_members.as_slice(), dir_ids.get(&id)) {
        fingerprint = (fingerprint ^ dir_id).max(1);
    }
    let (join_members, data_id) = (Vec::new(), 0);
    Ok(StartState {
        known_address: me.address.clone(),
        claimed_addresses: disk::claimed_addresses(engine.as_ref())?,
        founding: None,
        me,
        applied,
        state,
        fingerprint,
        join_members,
        data_id,
        dir_ids,
        membership,
    })
}

/// Returns the address that this member advertises according to its configuration.
pub(super) fn configured_address(config: &PlacementConfig, bound: SocketAddr) -> Option<String> {
    let listed = config.group().ok()?.into_iter().find(|member| member.id.0 == config.id);
    listed.map(|me| me.address).or_else(|| listen::advertised(&config.advertise, bound).ok())
}

/// Returns an initial member's group: the configured one, else the stored one, else itself alone.
fn group_of(
    config: &PlacementConfig,
    engine: &dyn Engine,
    bound: SocketAddr,
) -> Result<Vec<PlacementMember>, PlacementError> {
    let configured = config.group().map_err(PlacementError::Config)?;
    if !configured.is_empty() {
        return Ok(configured);
    }
    if let Some(identity) = disk::read_identity(engine, &config.data)? {
        return Ok(identity.initial_members);
    }
    Ok(vec![PlacementMember {
        id: NodeId(config.id),
        name: config.effective_name(),
        address: listen::advertised(&config.advertise, bound)?,
        role: Role::Voter,
    }])
}

fn removed_error(config: &PlacementConfig, member: NodeId) -> PlacementError {
    let dir = config.data.display().to_string();
    PlacementError::Left(format!(
        "placement-{}, whose data directory is {dir}, was removed from its placement group; start \
         it with an empty data directory and join to get a new id",
        member.0
    ))
}
