//! What placement is asked in the simulated world, as the requests that its driver answers.

use quorate_placement::core::command::JoiningMember;
use quorate_placement::core::driver::requests::borders::{KeyForm, Lookup};
use quorate_placement::core::driver::requests::regions::{SplitRegions, TransferRegionLeader};
use quorate_placement::core::driver::requests::stores::{Heartbeat, ReportOutcome};
use quorate_placement::core::driver::requests::time::Timestamps;
use quorate_placement::core::driver::{
    self, CallStep, LeaderCall, LeaderRequest, LocalMember, Moment, PlacementDriver,
    PlacementRefusal, RaftOutcome, RefusalKind,
};
use quorate_placement::core::state::ClusterState;
use quorate_proto::wire::{pdpb, placement as wire, recovery};
use quorate_proto::{LogIndex, NodeId, Peer, Region, StoreId};

use super::{address, data_id, member_at};
use crate::sim::cx::Cx;
use crate::sim::messages::{PdReply, PdRequest};
use crate::sim::process::role::Host;

/// Who asked what.
pub(crate) struct Asked {
    pub(crate) from: NodeId,
    pub(crate) call: u64,
    pub(crate) ask: PdRequest,
}

/// A request under way.
pub(super) struct PendingCall {
    pub(super) from: NodeId,
    pub(super) number: u64,
    /// The process asks whether it is a member, and where.
    belongs: Option<JoiningMember>,
    pub(super) call: Box<dyn SimCall>,
    /// It goes on with the next news.
    pub(super) waits: bool,
}

/// A call whose answer is told.
pub(super) trait SimCall {
    fn step(
        &mut self,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: Moment,
    ) -> CallStep<PdReply>;
    fn ended(&mut self, ended: RaftOutcome);
}

struct Telling<R: LeaderRequest, F>(LeaderCall<R>, F);

impl<R: LeaderRequest, F: Fn(R::Answer) -> PdReply> SimCall for Telling<R, F> {
    fn step(
        &mut self,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: Moment,
    ) -> CallStep<PdReply> {
        self.0.step(driver, state, at).map(&self.1)
    }

    fn ended(&mut self, ended: RaftOutcome) {
        self.0.ended(ended);
    }
}

impl PendingCall {
    /// Or what it is told at once.
    pub(super) fn new(
        asked: Asked,
        host: &mut Host<'_>,
    ) -> Result<Self, Box<(NodeId, u64, PdReply)>> {
        let Asked { from, call: number, ask } = asked;
        let belongs =
            if let PdRequest::JoinMember(joining) = &ask { Some(joining.clone()) } else { None };
        let now = host.now;
        fn telling<R: LeaderRequest + 'static>(
            request: R,
            now: quorate_consensus::time::Instant,
            told: impl Fn(R::Answer) -> PdReply + 'static,
        ) -> Box<dyn SimCall> {
            Box::new(Telling(LeaderCall::new(request, now), told))
        }
        let call = match ask {
            PdRequest::Join(joining) => telling(joining, now, |joined| {
                let regions = joined.initial_regions.into_iter().flat_map(Region::try_from);
                PdReply::Joined {
                    store: StoreId(joined.store_id),
                    regions: joined.bootstrapped.then(|| regions.collect()),
                    cluster: joined.cluster_id,
                }
            }),
            PdRequest::Report(report) => {
                let regions = report.regions.iter().filter_map(|it| it.region.as_ref());
                let regions: Vec<u64> = regions.map(|region| region.id).collect();
                let (full, count) = (report.full, report.region_count);
                host.cx.note(format_args!("{from} reports {regions:?} of {count}, full: {full}"));
                let stream = report.incarnation;
                match Heartbeat::new(report, stream) {
                    Ok(heartbeat) => telling(heartbeat, now, |ReportOutcome { orders, .. }| {
                        PdReply::Orders(orders)
                    }),
                    Err(refusal) => {
                        host.cx.checks.fail(|| format!("{from} sent a bad report: {refusal}"));
                        return Err(Box::new((from, number, PdReply::Refused(refusal.words))));
                    }
                }
            }
            PdRequest::SplitIds { region, count } => {
                let (region, count) = (Some((&region).into()), count as u32);
                let request = wire::AskSplitRequest { cluster_id: 0, region, count };
                telling(request, now, |answer| PdReply::Ids(answer.ids))
            }
            PdRequest::Fence(lost) => {
                telling(recovery::FenceRequest { lost, ..Default::default() }, now, |_| {
                    PdReply::Done
                })
            }
            PdRequest::PrepareRecovery(answer) => telling(
                recovery::PrepareRequest { lost: Vec::new(), ids: 200 },
                now,
                move |known| {
                    answer.get_or_init(|| known);
                    PdReply::Done
                },
            ),
            PdRequest::Timestamp => {
                telling(Timestamps(vec![1]), now, |given| PdReply::Timestamp(given[0].composed()))
            }
            PdRequest::Deadlock(wait) => {
                let request = wire::DetectDeadlockRequest { cluster_id: 0, wait: Some(wait) };
                telling(request, now, |answer| PdReply::Deadlock(answer.way))
            }
            PdRequest::Region(region_key) => {
                let request = pdpb::GetRegionRequest { header: None, region_key };
                telling(Lookup { request, form: KeyForm::Plain }, now, found)
            }
            PdRequest::RegionById(id) => {
                let request = pdpb::GetRegionByIdRequest { header: None, region_id: id.0 };
                telling(Lookup { request, form: KeyForm::Plain }, now, found)
            }
            PdRequest::Split(keys) => {
                let keys = keys.into_iter().collect();
                let request = wire::SplitRegionRequest { keys, region_id: 0 };
                telling(SplitRegions::from(request), now, |_| PdReply::Done)
            }
            PdRequest::Merge { region } => {
                let request = wire::MergeRegionRequest { source_id: region.0, target_id: 0 };
                telling(request, now, |_| PdReply::Done)
            }
            PdRequest::Transfer { region, to } => {
                let request = wire::TransferLeaderRequest { region_id: region.0, to_store: to.0 };
                telling(TransferRegionLeader::from(request), now, |_| PdReply::Done)
            }
            PdRequest::Replica { region, add, remove } => {
                let request = wire::ChangeReplicaRequest {
                    region_id: region.0,
                    add_store_id: add.unwrap_or_default().0,
                    remove_store_id: remove.unwrap_or_default().0,
                    analytics: false,
                };
                telling(request, now, |_| PdReply::Done)
            }
            PdRequest::RemoveStore { store, cancel, dead } => {
                let (store_id, with_store_id) = (store.0, 0);
                let request = wire::RemoveStoreRequest { store_id, cancel, dead, with_store_id };
                telling(request, now, |_| PdReply::Done)
            }
            PdRequest::JoinMember(joining) => {
                let data_id = joining.data_id;
                let request = wire::JoinPlacementRequest {
                    cluster_id: joining.cluster_id,
                    member_id: joining.id.unwrap_or_default().0,
                    name: joining.name,
                    known_address: joining.address.clone(),
                    known_version: quorate_proto::limits::KNOWN_VERSION,
                    address: joining.address,
                    data_id,
                };
                telling(request, now, move |joined| PdReply::MemberJoined {
                    member: NodeId(joined.member_id),
                    data_id,
                })
            }
            PdRequest::ReplaceMember { member, with } => {
                let request = wire::ChangeMemberRequest {
                    node_id: member.0,
                    action: wire::change_member_request::Action::Replace.into(),
                    with_node_id: with.0,
                    ..wire::ChangeMemberRequest::default()
                };
                telling(request, now, |_| PdReply::Done)
            }
        };
        Ok(Self { from, number, belongs, call, waits: false })
    }

    /// A refusal, as it is told.
    pub(super) fn refused(&self, refusal: PlacementRefusal, cx: &Cx) -> PdReply {
        let knows = |joining: &JoiningMember| refusal.known_at.as_ref() == Some(&joining.address);
        match refusal.kind {
            RefusalKind::Unavailable if self.belongs.as_ref().is_some_and(knows) => {
                refusal.known_group.map_or(PdReply::NotLeader(None), PdReply::Known)
            }
            RefusalKind::Unavailable => {
                PdReply::NotLeader(refusal.leader.and_then(|leader| member_at(&leader, cx)))
            }
            RefusalKind::Undetermined => PdReply::Undetermined,
            RefusalKind::NotFound if self.belongs.is_some() => PdReply::NoMember(refusal.words),
            RefusalKind::NotFound
            | RefusalKind::Overtaken
            | RefusalKind::InvalidArgument
            | RefusalKind::AlreadyExists
            | RefusalKind::FailedPrecondition
            | RefusalKind::ResourceExhausted
            | RefusalKind::DeadlineExceeded => PdReply::Refused(refusal.words),
        }
    }
}

fn found(answer: pdpb::GetRegionResponse) -> PdReply {
    let region = answer.region.and_then(|region| Region::try_from(region).ok());
    let leader = answer.leader.and_then(|leader| Peer::try_from(leader).ok());
    PdReply::Region(region.map(|region| (region, leader)))
}

/// What a process says of itself that asks to be a member, or whether it still is one.
pub(crate) fn joining_member(id: Option<NodeId>, cluster_id: u64, data_id: u64) -> JoiningMember {
    let address = address(id.unwrap_or_default(), data_id);
    JoiningMember { cluster_id, id, name: String::new(), address, data_id }
}

/// What a member says of itself.
pub(super) fn joining(request: &wire::JoinPlacementRequest) -> JoiningMember {
    joining_member(Some(NodeId(request.member_id)), request.cluster_id, request.data_id)
}

/// What another member has told one that asks whether it belongs to the group.
pub(super) fn told(told: &PdReply, me: &LocalMember, cx: &Cx) -> Option<driver::MemberAnswer> {
    let (mut refusal, leader) = match told {
        PdReply::MemberJoined { .. } => return Some(driver::MemberAnswer::Yes(LogIndex(0))),
        PdReply::NoMember(words) => (PlacementRefusal::new(RefusalKind::NotFound, words), None),
        PdReply::Refused(words) => {
            (PlacementRefusal::new(RefusalKind::FailedPrecondition, words), None)
        }
        PdReply::NotLeader(leader) => {
            (PlacementRefusal::new(RefusalKind::Unavailable, "it does not lead"), *leader)
        }
        PdReply::Undetermined => {
            (PlacementRefusal::new(RefusalKind::Unavailable, "nobody can say"), None)
        }
        PdReply::Known(group) => {
            let (known_at, known_group) = (Some(me.me.address.clone()), Some(*group));
            (
                PlacementRefusal {
                    known_at,
                    known_group,
                    ..PlacementRefusal::new(RefusalKind::Unavailable, "nobody leads")
                },
                None,
            )
        }
        PdReply::Joined { .. }
        | PdReply::Orders(_)
        | PdReply::Ids(_)
        | PdReply::Timestamp(_)
        | PdReply::Deadlock(_)
        | PdReply::Region(_)
        | PdReply::Done => return None,
    };
    refusal.leader = leader.map(|leader| address(leader, data_id(leader, cx)));
    Some(driver::MemberAnswer::No(refusal))
}
