//! Checks that each watch response holds exactly the events between the previous header and its own.

use quorate_etcd::pb::Event;

use super::Checker;
use crate::etcd::history::{Delivery, Watch};

impl Checker<'_> {
    pub(super) fn check_watch(&mut self, watch: &Watch) -> Result<(), String> {
        let mut position = watch.after;
        for delivery in &watch.deliveries {
            self.check_delivery(watch, position, delivery).map_err(|violation| {
                format!("{violation}; the watch of {:?} at {position} got {delivery:?}", watch.keys)
            })?;
            position = delivery.revision;
            self.count("watch events", delivery.events.len());
            self.count("progress notifications", delivery.events.is_empty().into());
        }
        self.count("resumed watches", watch.connections.saturating_sub(1));
        self.count("compacted watches", watch.is_compacted.into());
        if watch.is_compacted && !self.may_be_compacted(position + 1) {
            return Err(format!("a watch could not resume after the retained revision {position}"));
        }
        Ok(())
    }

    fn check_delivery(
        &self,
        watch: &Watch,
        position: i64,
        delivery: &Delivery,
    ) -> Result<(), String> {
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let mut events = delivery.events.clone();
        if delivery.revision < position || !events.is_sorted_by_key(revision) {
            return Err("a watch is out of order".to_owned());
        }
        if events.first().is_some_and(|first| revision(first) <= position) {
            return Err("a watch repeated a revision".to_owned());
        }
        events.retain(|event| revision(event) <= self.log.end);
        events.sort_by_key(|event| (revision(event), event.kv.as_ref().map(|kv| kv.key.clone())));
        let expected = self.log.events(&watch.keys, position, delivery.revision);
        if events == expected {
            Ok(())
        } else if delivery.events.is_empty() {
            Err(format!("progress ran ahead of {expected:?}"))
        } else if events.len() < expected.len() {
            Err(format!("a watch missed some of {expected:?}"))
        } else {
            Err(format!("a watch delivered other events than {expected:?}"))
        }
    }
}
