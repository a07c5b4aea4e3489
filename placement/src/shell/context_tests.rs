//! Tests how requests wait for the driver.

use std::pin::pin;
use std::sync::mpsc::channel;
use std::thread;

use futures::FutureExt as _;
use quorate_proto::{NodeId, Role};

use super::*;
use crate::core::replicated::command::PlacementMember;
use crate::shell::start;

fn context() -> Arc<ServiceContext> {
    let config = PlacementConfig::default();
    let me = PlacementMember {
        id: NodeId(1),
        name: "placement-1".to_owned(),
        address: "127.0.0.1:1".to_owned(),
        role: Role::Voter,
    };
    let local = start::local(&config, &me, std::slice::from_ref(&me), 1);
    let membership = MembershipStatus::NoCheckNeeded;
    ServiceContext::new(local, membership, ClusterState::default(), &config, &Arc::default()).0
}

#[tokio::test]
async fn a_request_does_not_block_its_thread_during_a_long_step() {
    let context = context();
    let (begin, begun) = oneshot::channel();
    let (end, ended) = channel();
    let stepping = Arc::clone(&context);
    let step = thread::spawn(move || {
        stepping.with_driver(|_, _, _| {
            begin.send(()).unwrap();
            ended.recv_timeout(Duration::from_secs(10))
        })
    });
    begun.await.unwrap();

    let mut request = pin!(context.ask_driver(|driver, _, _| driver.leader_state().is_some()));
    assert_eq!(request.as_mut().now_or_never(), None, "the request has blocked its thread");
    end.send(()).unwrap();
    let is_leader = request.await;
    assert!(!is_leader);
    step.join().unwrap().unwrap();
}
