//! Tests of the fair order and of budgets.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use proptest::prelude::*;

use super::*;

const KIB: usize = 1 << 10;

fn client(caller: &str, connection: usize) -> ClientId {
    ClientId { caller: caller.into(), connection: connection.to_string().into() }
}

proptest! {
    #[test]
    fn callers_get_equal_amounts_whatever_their_connections_and_sizes(
        callers in prop::collection::vec((1..20_usize, 1..200_usize), 2..5),
    ) {
        let (mut order, mut items) = (FairOrder::default(), Vec::new());
        let mut offer = |order: &mut FairOrder<usize>, caller: usize, connection: usize| {
            let flow = Flow { client: client(&caller.to_string(), connection), is_small: false };
            order.insert(&flow, items.len(), callers[caller].1 * KIB);
            items.push((flow.clone(), caller, connection));
            items[order.first().unwrap()].clone()
        };
        let flows = (0..callers.len()).flat_map(|at| (0..callers[at].0).map(move |it| (at, it)));
        let mut next = flows.clone().chain(flows).map(|it| offer(&mut order, it.0, it.1)).last();
        let mut served = Vec::from_iter(callers.iter().map(|it| vec![0; it.0]));
        for _ in 0..500 {
            let (flow, caller, connection) = next.unwrap();
            served[caller][connection] += callers[caller].1;
            order.serve(&flow);
            next = Some(offer(&mut order, caller, connection));
        }
        let spread = |all: &[usize]| all.iter().max().unwrap() - all.iter().min().unwrap();
        let totals = Vec::from_iter(served.iter().map(|it| it.iter().sum()));
        prop_assert!(spread(&totals) <= 200 + 32, "{totals:?}");
        for (connections, (_, size)) in served.iter().zip(&callers) {
            prop_assert!(spread(connections) <= *size, "{connections:?}");
        }
    }
}

#[test]
fn a_kept_place_is_worth_only_one_turn() {
    let [away, busy] = ["a", "b"].map(|name| Flow { client: client(name, 0), is_small: true });
    let mut order = FairOrder::default();
    order.insert(&away, 0, 1);
    order.withdraw(&away, 0);
    (1..=1_001).for_each(|item| order.insert(&busy, item, 1));
    (1..=1_000).for_each(|_| order.serve(&busy));
    (2_000..2_044).for_each(|item| order.insert(&away, item, 1));
    assert_eq!(order.first(), Some(2_000));
    order.serve(&away);
    assert_eq!(order.first(), Some(1_001));
}

fn reserve(budget: &Budget, amount: usize) -> Result<Reservation, Shortage> {
    let mut reservation = budget.reservation();
    reservation.grow(amount).map(|()| reservation)
}

fn exhaust(budget: &Budget, amount: usize) -> Vec<Reservation> {
    std::iter::from_fn(|| reserve(budget, amount).ok()).collect()
}

#[test]
fn tiers_leave_room_for_the_requests_of_other_clients() {
    let budget = Budget::tiered(16 << 20);
    let (greedy, modest) = (budget.share(), budget.share());
    let large = exhaust(&greedy, 1 << 20);
    assert_eq!(large.len(), 12);
    let small = exhaust(&greedy, KIB);
    assert_eq!(budget.used(), 13 << 20);
    let other = reserve(&modest, 1 << 20).unwrap();
    assert_eq!(reserve(&budget.share(), 1 << 20).unwrap_err(), Shortage::Full);
    reserve(&budget.share(), KIB).unwrap();

    drop((large, small, other));
    assert_eq!(budget.used(), 0);
    // A share's only reservation is never greedy.
    reserve(&greedy, 14 << 20).unwrap();
    assert_eq!(reserve(&greedy, 15 << 20).unwrap_err(), Shortage::TooLarge(14 << 20));
}

#[test]
fn an_overdraft_refuses_only_large_reservations() {
    let budget = Budget::tiered(1 << 20);
    let mut response = reserve(&budget, 512 * KIB).unwrap();
    response.set(2 << 20);
    assert_eq!(reserve(&budget, 65 * KIB).unwrap_err(), Shortage::Full);
    assert_eq!(exhaust(&budget, KIB).len(), 512);
    drop(response);
    assert_eq!(exhaust(&budget, KIB).len(), 1_024);
}

#[test]
fn each_name_gets_half_of_what_the_others_leave() {
    let budget = Budget::halving(100);
    let held = [Some("a"), Some("a"), Some("b"), Some("c"), None]
        .map(|name| exhaust(&budget.share_of(name), 1));
    assert_eq!(held.each_ref().map(Vec::len), [50, 0, 25, 13, 12]);
}

#[test]
fn only_a_lone_reservation_exceeds_a_cap() {
    let (first, second) = (Budget::capped(100).share(), Budget::capped(100).share());
    let _lone = reserve(&first, 500).unwrap();
    assert_eq!((exhaust(&first, 1).len(), exhaust(&second, 1).len()), (0, 100));
}

type Waiting = Pin<Box<dyn Future<Output = Result<Reservation, Shortage>>>>;

fn poll(waiting: &mut Waiting) -> Option<Reservation> {
    match waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result.unwrap()),
        Poll::Pending => None,
    }
}

fn wait(budget: &Budget, client: ClientId, amount: usize) -> Waiting {
    let budget = budget.clone();
    let mut waiting: Waiting = Box::pin(async move { budget.acquire(&client, amount).await });
    assert!(poll(&mut waiting).is_none());
    waiting
}

#[test]
fn a_caller_does_not_wait_for_all_connections_of_another() {
    let budget = Budget::new(1);
    let running = budget.try_acquire(1).unwrap();
    let mut heavy = Vec::from_iter((0..48).map(|at| wait(&budget, client("a", at), 1)));
    let mut light = wait(&budget, client("b", 0), 1);
    drop(running);
    drop(poll(&mut heavy[0]).unwrap());
    assert!(poll(&mut light).is_some());
}

#[test]
fn a_dropped_wait_passes_on_its_turn_and_its_amount() {
    let budget = Budget::new(400 * KIB);
    let running = budget.try_acquire(200 * KIB).unwrap();
    let [first, second, mut third] =
        [300, 200, 200].map(|size| wait(&budget, client("a", size), size * KIB));
    assert!(budget.try_acquire(100 * KIB).is_none(), "it would overtake the first");
    drop((first, second));
    drop((poll(&mut third).unwrap(), running));
    assert!(budget.used() == 0 && budget.try_acquire(400 * KIB).is_some());
}

#[test]
fn a_waiting_greedy_share_holds_up_no_other() {
    let budget = Budget::tiered(16 << 20);
    let greedy = budget.share();
    let mut held = exhaust(&greedy, 1 << 20);
    let mut next = wait(&greedy, client("a", 0), 1 << 20);
    let modest = budget.share();
    let mut other: Waiting =
        Box::pin(async move { modest.acquire(&client("b", 0), 1 << 20).await });
    assert!(poll(&mut other).is_some() && poll(&mut next).is_none());
    held.pop();
    assert!(poll(&mut next).is_some());
}
