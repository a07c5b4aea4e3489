//! Follows the events of a demo's cluster.

use std::collections::BTreeSet;

use quorate_client::PlacementClient;
use quorate_commands::admin::events::{self, Event};
use quorate_commands::output::Format;
use quorate_placement::core::changes::lifecycle::Promotion;
use quorate_proto::RegionId;
use quorate_proto::wire::placement::EventsRequest;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;

use super::demo_cluster::DemoCluster;

/// Collects cluster events until it is dropped.
pub(super) struct EventFollower {
    events: UnboundedReceiver<Event>,
    task: JoinHandle<()>,
    printed_kinds: BTreeSet<String>,
    /// The learner-to-voter promotions in all regions, in event order.
    promotions: Vec<Promotion>,
}

impl EventFollower {
    /// Starts following events, beginning with the latest one that placement has retained.
    pub(super) fn listen(placement: &PlacementClient) -> Self {
        let (sender, events) = unbounded_channel();
        let placement = placement.clone();
        let task = tokio::spawn(async move {
            let request = EventsRequest { follow: true, after: 0, limit: 1 };
            // If the event stream fails, the demo continues without events.
            let forward = |event: &Event| Ok(sender.send(event.clone()).is_ok());
            let _ = events::follow(&placement, request, Format::Plain, forward).await;
        });
        Self { events, task, printed_kinds: BTreeSet::new(), promotions: Vec::new() }
    }

    /// Prints the membership change events of `region` since the last call, and records all
    /// promotions.
    pub(super) fn print_events(&mut self, cluster: &DemoCluster, region: RegionId) {
        while let Ok(event) = self.events.try_recv() {
            self.promotions.extend(Promotion::from_event(&event));
            if event.region_id == region.get() && event.kind.starts_with("member-") {
                cluster.screen.println(&event.text);
                self.printed_kinds.insert(event.kind);
            }
        }
    }

    /// Returns the promotions that [`Self::print_events`] has recorded so far.
    pub(super) fn promotions(&self) -> &[Promotion] {
        &self.promotions
    }

    /// Returns whether an event of this kind has been printed.
    pub(super) fn has_printed(&self, kind: &str) -> bool {
        self.printed_kinds.contains(kind)
    }
}

impl Drop for EventFollower {
    fn drop(&mut self) {
        self.task.abort();
    }
}
