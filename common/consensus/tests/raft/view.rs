//! Reads of a `GroupView` that race with its worker.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_consensus::view::GroupView;
use quorate_proto::{PeerId, RegionId, Term};

#[test]
fn a_peer_never_appears_to_lead_another_peers_term() {
    let (view, is_done) = (GroupView::new(RegionId(1), PeerId(1)), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The local peer leads the even terms.
            (1..2_000_000).for_each(|term| view.set_leader(Term(term), Some(PeerId(1 + term % 2))));
            is_done.store(true, Ordering::Release);
        });
        while !is_done.load(Ordering::Acquire) {
            let led = view.led_term();
            assert!(led.is_none_or(|term| term.0.is_multiple_of(2)), "{led:?}");
        }
    });
}
