//! Follows the events of a demo's cluster.

use std::collections::BTreeSet;

use quorate_client::PlacementClient;
use quorate_commands::admin::events;
use quorate_proto::RegionId;
use quorate_proto::wire::placement::{Event, EventsRequest};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;

use super::demo_cluster::DemoCluster;

/// Collects cluster events until it is dropped.
pub(super) struct EventFollower {
    events: UnboundedReceiver<Event>,
    task: JoinHandle<()>,
    printed_kinds: BTreeSet<String>,
    /// The promotions in all regions, in event order.
    promoted: Vec<Promoted>,
}

/// A promotion of learners to voters, as reported once the configuration is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Promoted {
    /// The region.
    pub(super) region: RegionId,
    /// Number of learners promoted together.
    pub(super) together: usize,
    /// Number of voters afterwards.
    pub(super) voters: usize,
}

impl Promoted {
    /// Parses an event text such as `r7 s4+s5 promoted, voters 5`.
    fn read(event: &Event) -> Option<Self> {
        let (who, rest) = event.text.split_once(" promoted")?;
        let together = who.rsplit(' ').next()?.split('+').count();
        let voters = rest.rsplit_once("voters ")?.1.parse().ok()?;
        Some(Self { region: RegionId(event.region_id), together, voters })
    }
}

impl EventFollower {
    /// Starts following new events.
    pub(super) fn listen(placement: &PlacementClient) -> Self {
        let (sender, events) = unbounded_channel();
        let placement = placement.clone();
        let task = tokio::spawn(async move {
            let request = EventsRequest { follow: true, after: 0, limit: 1 };
            // If the event stream fails, the demo continues without events.
            let _ =
                events::follow(&placement, request, |event| Ok(sender.send(event.clone()).is_ok()))
                    .await;
        });
        Self { events, task, printed_kinds: BTreeSet::new(), promoted: Vec::new() }
    }

    /// Prints the member events of `region` since the last call, and records all promotions.
    pub(super) fn print_events(&mut self, cluster: &DemoCluster, region: RegionId) {
        while let Ok(event) = self.events.try_recv() {
            if event.kind == "member-promoted" {
                self.promoted.extend(Promoted::read(&event));
            }
            if event.region_id == region.get() && event.kind.starts_with("member-") {
                cluster.screen.println(&event.text);
                self.printed_kinds.insert(event.kind);
            }
        }
    }

    /// Returns all promotions so far.
    pub(super) fn promoted(&self) -> &[Promoted] {
        &self.promoted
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotions_are_read_from_their_events() {
        let read = |text: &str| {
            let event = Event { text: text.to_owned(), region_id: 7, ..Event::default() };
            Promoted::read(&event).map(|promoted| (promoted.together, promoted.voters))
        };
        assert_eq!(read("r7 s4+s5 promoted, voters 5"), Some((2, 5)));
        assert_eq!(read("r7 s4 promoted in place of s2, voters 3"), Some((1, 3)));
        assert_eq!(read("r7 s4 ready, waiting for a partner (voters 3, target 5)"), None);
    }
}
