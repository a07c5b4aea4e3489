//! Tests the leader's verdicts for `/ready`.

use quorate_placement::core::cluster::tree::RegionStatus;
use quorate_placement::core::leader::readiness::{NotReady, PlacementGroup};
use quorate_placement::core::leader::{MemberProgress, RaftProgress};
use quorate_placement::core::replicated::command::{
    Command, CommandOutcome, PlacementMember, StoreJoinRequest,
};
use quorate_proto::wire::placement::ReadinessRequest;
use quorate_proto::{LogIndex, NodeId, RegionId, Role, StoreId};

use super::{Cluster, FIRST};
use crate::support::{health, report, status_led_by, store_join_request};

const LAST_INDEX: LogIndex = LogIndex(5_000);

/// Returns the request of a store that has been running for an hour.
pub(super) fn request(store_id: u64) -> ReadinessRequest {
    ReadinessRequest { store_id, uptime_ms: 3_600_000, settled_ms: 3_598_000, ..Default::default() }
}

fn progress(others: Vec<MemberProgress>) -> RaftProgress {
    RaftProgress { me: NodeId(1), last_index: LAST_INDEX, committed: LAST_INDEX, others }
}

impl Cluster {
    fn readiness(&self, request: &ReadinessRequest) -> Result<(), NotReady> {
        let group = PlacementGroup { members: Vec::new(), progress: progress(Vec::new()) };
        let state = &self.machine.state;
        let rest = self.leader.store_readiness(request, RegionId(0), &group, state, self.now)?;
        assert_eq!(rest, None);
        Ok(())
    }

    fn ready_stores(&self) -> Vec<u64> {
        self.stores.keys().copied().filter(|it| self.readiness(&request(*it)).is_ok()).collect()
    }

    fn kill_and_disconnect(&mut self, store: u64) {
        self.stores.get_mut(&store).unwrap().dead = true;
        self.leader.on_disconnected(StoreId(store));
    }
}

#[test]
fn only_the_store_that_is_cut_off_is_unready() {
    let mut cluster = Cluster::settled(3, 1);
    assert_eq!(cluster.ready_stores(), [1, 2, 3]);
    cluster.stores.get_mut(&3).unwrap().unreachable_stores = vec![StoreId(1), StoreId(2)];
    cluster.report_all(false);
    assert_eq!(cluster.ready_stores(), [1, 2]);
    assert_eq!(cluster.readiness(&request(3)), Err(NotReady::LinkBroken("s1".into())));
}

#[test]
fn all_are_ready_only_if_any_may_stop_whichever_links_are_broken() {
    let links = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)];
    for broken in 0..1 << links.len() {
        let mut cluster = Cluster::settled(3, 1);
        for (_, (to, from)) in links.iter().enumerate().filter(|(bit, _)| broken >> bit & 1 == 1) {
            cluster.stores.get_mut(to).unwrap().unreachable_stores.push(StoreId(*from));
        }
        cluster.run_seconds(3);
        let needed = health(&cluster.leader, &cluster.machine.state, cluster.now).needed_stores;
        assert_eq!(cluster.ready_stores().len() == 3, needed.is_empty(), "links {broken:06b}");
    }
}

#[test]
fn reports_from_before_a_restart_or_a_failover_prove_nothing() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.now = cluster.now + std::time::Duration::from_millis(300);
    let restarted = ReadinessRequest { settled_ms: 200, ..request(3) };
    cluster.report_led(3, true);
    assert_eq!(cluster.readiness(&restarted), Err(NotReady::Unconfirmed));
    cluster.report_all(false);
    assert_eq!(cluster.readiness(&restarted), Ok(()));
    cluster.replace_leader();
    assert_eq!(cluster.ready_stores(), [0; 0]);
    cluster.report_all(true);
    assert_eq!(cluster.ready_stores(), [1, 2, 3]);
}

#[test]
fn sustained_lag_makes_a_store_unready_and_a_burst_does_not() {
    let mut cluster = Cluster::settled(3, 1);
    let region = status_led_by(&cluster.regions[&FIRST].region, 1, 99);
    let pending = vec![region.region.peer_on(StoreId(3)).unwrap().id];
    cluster.deliver_report(report(1, false, vec![RegionStatus { pending, ..region }]));
    assert_eq!(cluster.ready_stores(), [1, 2, 3]);
    cluster.now = cluster.now + std::time::Duration::from_secs(2);
    assert_eq!(cluster.ready_stores(), [1, 2]);
    assert_eq!(cluster.readiness(&request(3)), Err(NotReady::Lagging(FIRST.to_string())));
}

#[test]
fn a_store_does_not_wait_for_stopped_stores() {
    let mut cluster = Cluster::settled(3, 1);
    for (stopped, ready) in [(1, &[2, 3][..]), (2, &[3])] {
        cluster.kill_and_disconnect(stopped);
        cluster.run_seconds(5);
        assert_eq!(cluster.ready_stores(), ready);
    }
}

#[test]
fn a_store_with_a_lost_volume_is_unready_until_it_has_all_the_votes_again() {
    let mut cluster = Cluster::settled(3, 4);
    cluster.kill_and_disconnect(3);
    let wiped = StoreJoinRequest { data_id: 9_999, ..store_join_request(3) };
    let CommandOutcome::Joined(id) = cluster.machine.apply(Command::JoinStore(wiped)) else {
        panic!("the store was refused")
    };
    cluster.machine.apply(Command::ActivateStore(id));
    cluster.stores.insert(id.0, Default::default());
    cluster.report_led(id.0, true);
    assert_eq!(cluster.readiness(&request(id.0)), Err(NotReady::Replacing(StoreId(3))));
    let becomes_ready = (0..1_000).any(|_| {
        cluster.tick();
        cluster.ready_stores().contains(&id.0)
    });
    assert!(becomes_ready);
    assert_eq!(health(&cluster.leader, &cluster.machine.state, cluster.now).needed_stores, []);
}

#[test]
fn an_empty_store_at_a_new_address_may_replace_one_that_stopped_before_it_started() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.kill_and_disconnect(3);
    cluster.run_seconds(10);
    let id = cluster.join(4);
    let new = |uptime_ms| ReadinessRequest { is_new: true, uptime_ms, ..request(id) };
    assert_eq!(cluster.readiness(&new(5_000)), Err(NotReady::Replacing(StoreId(3))));
    assert_eq!(cluster.readiness(&new(60_000)), Ok(()));
}

#[test]
fn a_member_is_ready_if_it_is_connected_caught_up_and_votes_where_needed() {
    use NotReady::{CutOff, Lagging, LinkBroken, NotVoting, Unconfirmed};
    use Role::{Learner, Voter};
    let other = |id, matched, silent_ms| MemberProgress {
        member: NodeId(id),
        matched,
        applied: None,
        snapshot_progress: None,
        stalled: false,
        poorly_connected: false,
        silent_ms,
    };
    let (silent, behind) = (|id| other(id, LAST_INDEX, 700), |id| other(id, LogIndex(1), 0));
    let second = |roles: &[Role], others: &[MemberProgress], unheard: &[u64], settled_ms| {
        let member = |(id, role): (u64, &Role)| {
            let (name, address) = (format!("p{id}"), String::new());
            PlacementMember { id: NodeId(id), name, address, role: *role }
        };
        let members: Vec<_> = (1..).zip(roles).map(member).collect();
        let group =
            PlacementGroup { members: members.iter().collect(), progress: progress(others.into()) };
        let unheard_member_ids = unheard.into();
        let request =
            ReadinessRequest { member_id: 2, unheard_member_ids, settled_ms, ..request(0) };
        group.member_readiness(&request)
    };
    let group = || "placement".to_owned();
    assert_eq!(second(&[Voter; 3], &[], &[], 1), Ok(()));
    assert_eq!(second(&[Voter; 3], &[], &[], 0), Err(Unconfirmed));
    assert_eq!(second(&[Voter; 3], &[silent(2)], &[], 1), Err(CutOff(group())));
    assert_eq!(second(&[Voter; 3], &[behind(2)], &[], 1), Err(Lagging(group())));
    assert_eq!(second(&[Voter; 3], &[], &[3], 1), Err(LinkBroken("p3".into())));
    assert_eq!(second(&[Voter; 3], &[silent(3)], &[3], 1), Ok(()));
    assert_eq!(second(&[Voter, Learner], &[], &[], 1), Ok(()));
    assert_eq!(second(&[Voter, Learner, Learner], &[], &[], 1), Err(NotVoting(group())));
    let replacing = [Voter, Learner, Voter, Voter];
    assert_eq!(second(&replacing, &[silent(3)], &[], 1), Err(NotVoting(group())));
}
