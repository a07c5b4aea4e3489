//! Which member this process is: a founding one by its settings, one that joins a running group,
//! or whichever its folder says.
//!
//! One that joins draws a data id first and keeps it, so that it gets the same answer whenever it
//! asks again; then it asks for its id and writes that down. It knows nothing of the group's state
//! until the leader has sent it a snapshot.
//!
//! One that joined asks the others before it takes part in anything: whether it still is a member, and
//! to know it where it is now, since they would send its mail to where it was.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::engine::Engine;
use quorate_consensus::node::listen;
use quorate_consensus::view::GroupView;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{NodeId, PeerId, Role};
use tokio::task::JoinSet;

use super::cluster::{ServiceContext, drive};
use super::disk::{self, Identity, JoinedMember, OpenedFolder};
use super::founding::{self, FoundingService, Sockets};
use super::{joining, server};
use crate::config::{DEFAULT_INITIAL_STORES, PlacementConfig};
use crate::core::command::{CLUSTER_VERSION, PlacementMember};
use crate::core::driver::applied::{AppliedStatus, GROUP};
use crate::core::driver::starting::{FolderHistory, MemberOrigin, StartPath, StartRefusal};
use crate::core::driver::{Certainty, DriverOptions, LocalMember, MemberEnding};
use crate::core::founding::Folders;
use crate::core::state::ClusterState;
use crate::error::PlacementError;

/// How long the others may take to let a member in before it answers their own questions: they may wait
/// as well.
const QUICK: Duration = Duration::from_millis(500);

/// What a member starts from.
pub(crate) struct Start {
    pub(crate) me: PlacementMember,
    pub(crate) applied: AppliedStatus,
    pub(crate) state: ClusterState,
    /// By what the members know each other: a hash of their first list.
    pub(crate) fingerprint: u64,
    /// Those it was told of when it joined.
    pub(crate) told: Vec<PlacementMember>,
    /// Of its folder; 0 of a founding member.
    pub(crate) data_id: u64,
    /// The folders that its group was founded with, where that is known.
    pub(crate) folders: Folders,
    /// How sure it is that it still is a member.
    pub(crate) certainty: Certainty,
}

impl Start {
    /// The member as its driver knows it.
    pub(crate) fn local(&self, config: &PlacementConfig) -> LocalMember {
        // One that joined may be told of members that the state does not name yet.
        let first = if self.told.is_empty() { &self.applied.members } else { &self.told };
        let data_id = self.data_id;
        LocalMember { data_id, ..local(config, &self.me, first, self.fingerprint) }
    }
}

/// A founding member as its driver knows it.
pub(super) fn local(
    config: &PlacementConfig,
    me: &PlacementMember,
    first: &[PlacementMember],
    fingerprint: u64,
) -> LocalMember {
    let options = DriverOptions {
        // 53 bits, so that every JSON reader can hold it; never 0.
        cluster_id: (rand::random::<u64>() >> 11).max(1),
        initial_stores: match config.initial_stores {
            0 => DEFAULT_INITIAL_STORES,
            stores => stores,
        },
        replicas: config.replicas,
        version: CLUSTER_VERSION,
        save_every: Duration::from_millis(config.save_interval_ms),
    };
    LocalMember {
        me: me.clone(),
        fingerprint,
        data_id: 0,
        known_address: me.address.clone(),
        seeds: config.join.clone(),
        first: first.to_vec(),
        view: GroupView::new(GROUP, PeerId(me.id.0)),
        options,
    }
}

/// Finds out; joins where that is wanted, or waits for the others at the first start of a group,
/// for as long as it takes.
///
/// # Errors
/// The folder is another member's, damaged, or not what the settings say; the group refuses.
pub(crate) async fn start(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    bound: SocketAddr,
    sockets: &Sockets,
) -> Result<Start, PlacementError> {
    super::recovery::check_not_superseded(engine.as_ref(), &config.data)?;
    let known = disk::identity(engine.as_ref(), &config.data)?;
    let history = match &known {
        None => FolderHistory::Empty,
        Some(Identity { joined: None, member, .. }) => FolderHistory::Founded(*member),
        Some(Identity { member: NodeId(0), .. }) => FolderHistory::Joining,
        Some(Identity { member, .. }) => FolderHistory::Joined(*member),
    };
    // 1 is what nobody set.
    let id = (config.id != 1).then_some(NodeId(config.id));
    let path = history.path(!config.join.is_empty(), id).map_err(|why| refused(config, why))?;
    let (joined, first) = known.map(|known| (known.joined, known.first)).unwrap_or_default();
    match path {
        StartPath::Found => {
            let group = group_of(config, engine.as_ref(), bound)?;
            if group.len() > 1 {
                founding::found(config, engine, &group, sockets).await?;
            }
            founding_member(config, engine, bound)
        }
        StartPath::Resume => founding_member(config, engine, bound),
        StartPath::Join => {
            let address = listen::advertised(&config.advertise, bound)?;
            let joined = match joined {
                Some(joined) => JoinedMember { address, ..joined },
                None => {
                    let (data_id, name) = (rand::random::<u64>().max(1), config.name.clone());
                    let joined = JoinedMember { data_id, fingerprint: 0, name, address };
                    disk::begin_joining(engine.as_ref(), &config.data, &joined)?;
                    joined
                }
            };
            join(config, engine, sockets, joined).await
        }
        StartPath::Reenter(member) => {
            let joined = joined.expect("the folder says that it joined");
            let address = listen::advertised(&config.advertise, bound)?;
            let origin = MemberOrigin::JoinedBefore;
            let start = joined_member(config, engine, member, &joined, first, address, origin)?;
            enter(config, engine, sockets, start, joined).await
        }
    }
}

async fn join(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    sockets: &Sockets,
    mut joined: JoinedMember,
) -> Result<Start, PlacementError> {
    let request = JoinPlacementRequest {
        cluster_id: 0,
        member_id: 0,
        name: joined.name.clone(),
        address: joined.address.clone(),
        data_id: joined.data_id,
        known_address: String::new(),
        known_version: CLUSTER_VERSION,
    };
    tracing::info!(through = %config.join.join(","), "asks to join the placement group");
    let answer = joining::join(&sockets.security.dialer(), &config.join, &request)
        .await
        .map_err(PlacementError::JoinRefused)?;
    let member = NodeId(answer.member_id);
    joined.fingerprint = answer.fingerprint;
    if joined.name.is_empty() {
        joined.name = format!("placement-{}", member.0);
    }
    let told = answer.members.into_iter().map(|told| PlacementMember {
        id: NodeId(told.id),
        name: told.name,
        address: told.address,
        role: if told.learner { Role::Learner } else { Role::Voter },
    });
    let told: Vec<PlacementMember> = told.collect();
    disk::joined(engine.as_ref(), member, &joined, &told)?;
    tracing::info!(member = member.0, members = told.len(), "waits for the group's state");
    let address = joined.address.clone();
    joined_member(config, engine, member, &joined, told, address, MemberOrigin::JustJoined)
}

fn joined_member(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    member: NodeId,
    joined: &JoinedMember,
    told: Vec<PlacementMember>,
    address: String,
    origin: MemberOrigin,
) -> Result<Start, PlacementError> {
    let (applied, state) = disk::load(engine, &config.data)?;
    let certainty = applied.certainty(member, origin).ok_or_else(|| left(config, member))?;
    let me = applied.members.iter().find(|one| one.id == member).cloned();
    let me = match me {
        Some(me) => PlacementMember { address, ..me },
        None => {
            PlacementMember { id: member, name: joined.name.clone(), address, role: Role::Learner }
        }
    };
    let JoinedMember { data_id, fingerprint, .. } = *joined;
    let folders = Folders::new();
    Ok(Start { me, applied, state, fingerprint, told, data_id, folders, certainty })
}

/// Waits until the others know this member where it is.
async fn enter(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    sockets: &Sockets,
    mut start: Start,
    mut joined: JoinedMember,
) -> Result<Start, PlacementError> {
    let moves = joined.address != start.me.address;
    if moves {
        tracing::info!(
            from = joined.address,
            to = start.me.address,
            "asks the group to know it there"
        );
    }
    let local = LocalMember { known_address: joined.address.clone(), ..start.local(config) };
    let (cluster, happened) =
        ServiceContext::new(local, start.certainty, start.state.clone(), config, &sockets.security);
    // Ends with this function, however that ends.
    let mut driving = JoinSet::new();
    driving.spawn(drive(Arc::clone(&cluster), happened));
    let mut certainty = cluster.entered.subscribe();
    let mut entered = std::pin::pin!(async {
        tokio::select! {
            Ok(certainty) = certainty.wait_for(|now| *now != Certainty::Asks) => Ok(*certainty),
            ending = cluster.ended() => Err(PlacementError::from(ending)),
        }
    });
    let entered = match tokio::time::timeout(QUICK, &mut entered).await {
        Ok(entered) => entered,
        Err(_) => {
            tracing::info!("asks the others whether it still is a member, and where");
            let answers = FoundingService::founded(start.me.id, start.fingerprint, &start.folders);
            server::until(entered, config, engine, &cluster, answers, sockets).await?
        }
    };
    start.certainty = entered?;
    if moves {
        tracing::info!(to = start.me.address, "the group knows this member at its new address");
        joined.address.clone_from(&start.me.address);
        disk::moved(engine.as_ref(), start.me.id, &joined, &start.told)?;
    }
    Ok(start)
}

impl From<MemberEnding> for PlacementError {
    fn from(ending: MemberEnding) -> Self {
        match ending {
            MemberEnding::Left(words) => PlacementError::Left(words),
            MemberEnding::Misplaced(words) => PlacementError::MoveRefused(words),
        }
    }
}

fn refused(config: &PlacementConfig, refusal: StartRefusal) -> PlacementError {
    let folder = config.data.display().to_string();
    match refusal {
        StartRefusal::NotEmpty(member) => PlacementError::NotEmpty { folder, found: member.0 },
        StartRefusal::JoinBegun => PlacementError::JoinBegun { folder },
        StartRefusal::OtherMember(member) => {
            PlacementError::OtherMember { folder, found: member.0, configured: config.id }
        }
    }
}

fn founding_member(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    bound: SocketAddr,
) -> Result<Start, PlacementError> {
    let id = NodeId(config.id);
    let group = group_of(config, engine.as_ref(), bound)?;
    let OpenedFolder { applied, state, first } = disk::open(engine, &config.data, id, &group)?;
    let me = applied.members.iter().find(|member| member.id == id).cloned();
    let certainty = applied.certainty(id, MemberOrigin::Founder);
    let (me, certainty) = me.zip(certainty).ok_or_else(|| left(config, id))?;
    let folders = disk::folders(engine.as_ref(), &config.data)?;
    let mut fingerprint = disk::fingerprint(&first);
    // Whoever joins the group of one gets its fingerprint from it, so the number can be a part of it:
    // started with an empty folder, the first member is a stranger to the group that grew from it.
    if let ([_], Some(number)) = (first.as_slice(), folders.get(&id)) {
        fingerprint = (fingerprint ^ number).max(1);
    }
    let (told, data_id) = (Vec::new(), 0);
    Ok(Start { me, applied, state, fingerprint, told, data_id, folders, certainty })
}

/// Where others will look for this member, as far as its settings say.
pub(super) fn configured_address(config: &PlacementConfig, bound: SocketAddr) -> Option<String> {
    let listed = config.group().ok()?.into_iter().find(|member| member.id.0 == config.id);
    listed.map(|me| me.address).or_else(|| listen::advertised(&config.advertise, bound).ok())
}

/// The group that a founding member belongs to: as configured, as first started, or itself alone.
fn group_of(
    config: &PlacementConfig,
    engine: &dyn Engine,
    bound: SocketAddr,
) -> Result<Vec<PlacementMember>, PlacementError> {
    let configured = config.group().map_err(PlacementError::Config)?;
    if !configured.is_empty() {
        return Ok(configured);
    }
    if let Some(identity) = disk::identity(engine, &config.data)? {
        return Ok(identity.first);
    }
    Ok(vec![PlacementMember {
        id: NodeId(config.id),
        name: config.effective_name(),
        address: listen::advertised(&config.advertise, bound)?,
        role: Role::Voter,
    }])
}

fn left(config: &PlacementConfig, member: NodeId) -> PlacementError {
    let folder = config.data.display().to_string();
    PlacementError::Left(format!(
        "placement-{}, whose data folder is {folder}, was taken out of its placement group; start \
         it with an empty data folder and join, and it gets an id of its own",
        member.0
    ))
}
