//! Converts simulated placement requests into the production driver's requests.

use quorate_consensus::time::Instant;
use quorate_placement::core::driver::requests::key_lookup::{KeyEncoding, Lookup};
use quorate_placement::core::driver::requests::once::{AdminChange, Once};
use quorate_placement::core::driver::requests::readiness::CheckReadiness;
use quorate_placement::core::driver::requests::regions::{SplitRegions, TransferRegionLeader};
use quorate_placement::core::driver::requests::stores::{Heartbeat, ReportOutcome};
use quorate_placement::core::driver::requests::tso::Timestamps;
use quorate_placement::core::driver::{
    CallStep, LeaderCall, LeaderRequest, PlacementDriver, PlacementRefusal, RaftOutcome,
    RefusalKind,
};
use quorate_placement::core::leader::oracle::ClockReading;
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::wire::{pdpb, placement as wire, recovery};
use quorate_proto::{NodeId, Peer, Region};

use super::{address, member_at};
use crate::cx::SimContext;
use crate::messages::{PdReply, PdRequest};
use crate::mutant::Mutant;
use crate::process::role::Host;

/// A request in progress.
pub(super) struct PendingCall {
    pub(super) from: NodeId,
    pub(super) number: u64,
    /// Whether this is a `JoinMember` request (a join or a membership check), whose caller
    /// interprets errors itself.
    is_membership_check: bool,
    pub(super) call: Box<dyn SimCall>,
    /// Whether the request resumes on the next state change.
    pub(super) awaits_state_change: bool,
}

/// A request to placement's leader whose response is converted to a `PdReply`.
pub(super) trait SimCall {
    fn step(
        &mut self,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: ClockReading,
    ) -> CallStep<PdReply>;
    fn on_raft_outcome(&mut self, ended: RaftOutcome);
}

struct MappedCall<R: LeaderRequest, F>(LeaderCall<R>, F);

impl<R: LeaderRequest, F: Fn(R::Response) -> PdReply> SimCall for MappedCall<R, F> {
    fn step(
        &mut self,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: ClockReading,
    ) -> CallStep<PdReply> {
        self.0.step(driver, state, at).map(&self.1)
    }

    fn on_raft_outcome(&mut self, ended: RaftOutcome) {
        self.0.raft_result(ended);
    }
}

/// A request for timestamps. As in production, it first tries to get them without the driver.
struct TimestampCall {
    /// The request, until it has been tried.
    untried: Option<Timestamps>,
    call: LeaderCall<Timestamps>,
    count: u64,
}

impl TimestampCall {
    fn boxed(count: u32, is_block: bool, now: Instant) -> Box<dyn SimCall> {
        let count = u64::from(count);
        let request = Timestamps { counts: vec![count], is_block };
        Box::new(Self {
            untried: Some(request.clone()),
            call: LeaderCall::new(request, now),
            count,
        })
    }
}

impl SimCall for TimestampCall {
    fn step(
        &mut self,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: ClockReading,
    ) -> CallStep<PdReply> {
        let issued = self.untried.take().and_then(|it| driver.timestamps().issue(&it, || at));
        let step = match issued {
            Some(issued) => CallStep::Done(Ok(issued.granted)),
            None => self.call.step(driver, state, at),
        };
        // Placement returns the highest timestamp of the batch.
        step.map(|granted| {
            PdReply::Timestamp(granted[0].composed() + 1 - self.count, granted[0].last_block)
        })
    }

    fn on_raft_outcome(&mut self, ended: RaftOutcome) {
        self.call.raft_result(ended);
    }
}

fn mapped_call<R: LeaderRequest + 'static>(
    request: R,
    now: Instant,
    to_reply: impl Fn(R::Response) -> PdReply + 'static,
) -> Box<dyn SimCall> {
    Box::new(MappedCall(LeaderCall::new(request, now), to_reply))
}

/// Wraps a request whose response carries no needed data.
fn ack_only_call<R: LeaderRequest + 'static>(request: R, now: Instant) -> Box<dyn SimCall> {
    mapped_call(request, now, |_| PdReply::Done)
}

/// Wraps an administrative change.
fn change_call<C: AdminChange + 'static>(change: C, now: Instant) -> Box<dyn SimCall> {
    ack_only_call(Once::from(change), now)
}

impl PendingCall {
    /// Starts a request. Fails if it is invalid.
    pub(super) fn new(
        from: NodeId,
        number: u64,
        req: PdRequest,
        host: &mut Host<'_>,
    ) -> Result<Self, PlacementRefusal> {
        let (is_membership_check, now) = (matches!(req, PdRequest::JoinMember(_)), host.now);
        let call = match req {
            PdRequest::Join(joining) => {
                mapped_call(joining, now, |it| PdReply::Joined(Box::new(it)))
            }
            PdRequest::EndOfStream(..) => unreachable!("EndOfStream has no response"),
            PdRequest::Report(report, stream) => {
                let regions = report.regions.iter().filter_map(|it| it.region.as_ref());
                let regions: Vec<u64> = regions.map(|region| region.id).collect();
                let (full, count) = (report.full, report.region_count);
                host.cx.note(format_args!("{from} reports {regions:?} of {count}, full: {full}"));
                let heartbeat = Heartbeat::new(report, stream).inspect_err(|refusal| {
                    host.cx.checks.fail(|| format!("{from} sent a bad report: {refusal}"));
                })?;
                mapped_call(heartbeat, now, |ReportOutcome { orders, .. }| PdReply::Orders(orders))
            }
            PdRequest::SplitIds(request) => mapped_call(request, now, |it| PdReply::Ids(it.ids)),
            PdRequest::Fork(request, response) => mapped_call(request, now, move |_| {
                response.get_or_init(|| ());
                PdReply::Done
            }),
            PdRequest::RecordCheck(finding, response) => mapped_call(finding, now, move |it| {
                response.get_or_init(|| it.is_disputed);
                PdReply::Done
            }),
            PdRequest::Fence(lost) => {
                ack_only_call(recovery::FenceRequest { lost, ..Default::default() }, now)
            }
            PdRequest::PrepareRecovery(response) => mapped_call(
                recovery::PrepareRequest { lost: Vec::new(), ids: 200 },
                now,
                move |prepare_response| {
                    response.get_or_init(|| prepare_response);
                    PdReply::Done
                },
            ),
            PdRequest::Timestamps(count) => TimestampCall::boxed(count, false, now),
            PdRequest::Block(count) => {
                TimestampCall::boxed(count, !host.cx.has_mutant(Mutant::BlocksKnownOnlyBySize), now)
            }
            PdRequest::Deadlock(wait) => {
                let request = wire::DetectDeadlockRequest { cluster_id: 0, wait: Some(wait) };
                mapped_call(request, now, |response| PdReply::Deadlock(response.way))
            }
            PdRequest::Region(region_key) => {
                let request = pdpb::GetRegionRequest { header: None, region_key };
                mapped_call(Lookup { request, encoding: KeyEncoding::Plain }, now, region_reply)
            }
            PdRequest::RegionById(id) => {
                let request = pdpb::GetRegionByIdRequest { header: None, region_id: id.0 };
                mapped_call(Lookup { request, encoding: KeyEncoding::Plain }, now, region_reply)
            }
            PdRequest::Split(key) => {
                let request = wire::SplitRegionRequest { keys: vec![key], region_id: 0 };
                change_call(SplitRegions::from(request), now)
            }
            PdRequest::Merge(source) => {
                change_call(wire::MergeRegionRequest { source_id: source.0, target_id: 0 }, now)
            }
            PdRequest::Transfer(request) => change_call(TransferRegionLeader::from(request), now),
            PdRequest::Scatter { regions: regions_id, group } => {
                let group = group.to_owned();
                ack_only_call(
                    pdpb::ScatterRegionRequest { regions_id, group, ..Default::default() },
                    now,
                )
            }
            PdRequest::Settings => {
                mapped_call(wire::SettingsRequest {}, now, |it| PdReply::Settings(it.settings))
            }
            PdRequest::ChangeSetting(name, value) => {
                let setting = wire::Setting { name: name.to_owned(), value, ..Default::default() };
                change_call(wire::ChangeSettingsRequest { settings: vec![setting] }, now)
            }
            PdRequest::DiskLatency(report) => ack_only_call(report, now),
            PdRequest::ReportNode(report, response) => mapped_call(report, now, move |orders| {
                response.get_or_init(|| orders);
                PdReply::Done
            }),
            PdRequest::Readiness(request, response) => {
                mapped_call(CheckReadiness::from(request), now, move |verdict| {
                    response.get_or_init(|| verdict);
                    PdReply::Done
                })
            }
            PdRequest::Replica(request) => change_call(request, now),
            PdRequest::Quota(request) => change_call(request, now),
            PdRequest::CancelOperator(operator_id) => {
                change_call(wire::CancelOperatorRequest { operator_id }, now)
            }
            PdRequest::RemoveStore(request) => change_call(request, now),
            PdRequest::JoinMember(request) => {
                let data_id = request.data_id;
                mapped_call(request, now, move |joined| PdReply::MemberJoined {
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
                change_call(request, now)
            }
        };
        Ok(Self { from, number, is_membership_check, call, awaits_state_change: false })
    }

    /// Converts an error into a reply.
    pub(super) fn refusal_reply(&self, refusal: PlacementRefusal, cx: &SimContext) -> PdReply {
        if refusal.kind == RefusalKind::Unavailable && !self.is_membership_check {
            return PdReply::NotLeader(refusal.leader.and_then(|leader| member_at(&leader, cx)));
        }
        PdReply::Refused(refusal)
    }
}

fn region_reply(response: pdpb::GetRegionResponse) -> PdReply {
    let region = response.region.and_then(|region| Region::try_from(region).ok());
    let leader = response.leader.and_then(|leader| Peer::try_from(leader).ok());
    PdReply::Region(region.map(|region| (region, leader)))
}

/// Builds the request with which a process joins placement.
pub(crate) fn joining_member(data_id: u64) -> wire::JoinPlacementRequest {
    let (address, known_version) =
        (address(NodeId(0), data_id), quorate_proto::version::KNOWN_VERSION);
    wire::JoinPlacementRequest { address, data_id, known_version, ..Default::default() }
}
