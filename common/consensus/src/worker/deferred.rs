//! Defers large appends while the disk is [behind](super::disk_load::BEHIND), so that small writes
//! do not wait behind an ever larger fsync.
//!
//! To Raft this is a delay in the network. A group's appends keep their order, so its leader sees no
//! gap and sends nothing twice. Groups take turns, and so do the workers of a node.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_proto::NodeId;
use quorate_proto::wire::peer::Envelope;
use raft::eraftpb::MessageType;

use super::disk_load::DiskLoad;
use crate::time::Instant;

/// A smaller append waits only behind a large one of its group.
const LARGE_APPEND_BYTES: usize = 4 << 10;
/// Appends are released only this soon after a message of their leader. If it has failed, they would
/// count as signs of life and delay the election.
const MAX_SILENCE: Duration = Duration::from_millis(200);
/// They are dropped if it stays silent for this long.
const EXPIRY: Duration = Duration::from_secs(2);
/// A worker is skipped if it leaves the disk idle for this long, because it may be hung.
const MAX_IDLE: Duration = Duration::from_millis(500);

/// The appends that one worker has received and not yet passed to their groups.
#[derive(Default)]
pub(super) struct DeferredAppends {
    groups: BTreeMap<u64, GroupAppends>,
    bytes: usize,
    /// The group that was served last.
    last_group: u64,
    /// The worker's place among those that wait for the disk.
    ticket: Option<u64>,
    /// The last turn in which the disk was behind, or this worker had no ticket.
    busy_at: Instant,
    /// The bytes that were let through in the current turn, which the load does not include yet.
    passed_bytes: usize,
}

/// The appends of one leader in one term. There is at least one.
struct GroupAppends {
    from: NodeId,
    term: u64,
    heard_at: Instant,
    appends: VecDeque<Envelope>,
    bytes: usize,
}

impl DeferredAppends {
    /// Returns the message, unless it has to wait or is a leadership transfer that the disk is too
    /// far behind for.
    pub(super) fn admit(
        &mut self,
        from: NodeId,
        message: Envelope,
        load: &DiskLoad,
        now: Instant,
    ) -> Option<Envelope> {
        let (id, term) = (message.group, message.term);
        // The appends of a former leader would only delay the election of the next.
        if self.groups.get(&id).is_some_and(|it| it.term < term || message.snapshot.is_some()) {
            self.bytes -= self.groups.remove(&id).map_or(0, |group| group.bytes);
        }
        if let Some(group) = self.groups.get_mut(&id).filter(|group| group.from == from) {
            group.heard_at = now;
        }
        let is_behind = || self.ticket.is_some() || load.is_behind(self.passed_bytes);
        // The vote would be durable only after the leader has resumed its proposals. This peer would
        // then depose the leader, and lose the election.
        if message.kind == MessageType::MsgTimeoutNow as u32 && is_behind() {
            return None;
        }
        if message.kind != MessageType::MsgAppend as u32 {
            return Some(message);
        }
        let bytes = entry_bytes(&message);
        let must_wait = match self.groups.get(&id) {
            Some(group) => (group.from, group.term) == (from, term),
            None => bytes >= LARGE_APPEND_BYTES && is_behind(),
        };
        if !must_wait {
            self.passed_bytes += bytes;
            return Some(message);
        }
        if self.ticket.is_none() {
            (self.ticket, self.busy_at) = (Some(load.take_ticket()), now);
        }
        let new = GroupAppends { from, term, heard_at: now, appends: VecDeque::new(), bytes: 0 };
        let group = self.groups.entry(id).or_insert(new);
        // A leader that probes repeats its append after each heartbeat.
        let is_repeated = |last: &Envelope| {
            last.index == message.index && last.entries.len() <= message.entries.len()
        };
        if group.appends.back().is_some_and(is_repeated) {
            let freed = group.appends.pop_back().as_ref().map_or(0, memory);
            (group.bytes, self.bytes) = (group.bytes - freed, self.bytes - freed);
        }
        group.bytes += memory(&message);
        self.bytes += memory(&message);
        group.appends.push_back(message);
        None
    }

    /// Ends a turn's input, and returns the appends for which the disk now has time.
    pub(super) fn release(&mut self, load: &DiskLoad, now: Instant) -> Vec<(NodeId, Envelope)> {
        let mut passed_bytes = std::mem::take(&mut self.passed_bytes);
        let mut released = Vec::new();
        let Some(ticket) = self.ticket.filter(|_| !load.is_behind(passed_bytes)) else {
            self.busy_at = now;
            return released;
        };
        if !load.is_next(ticket) && now.since(self.busy_at) < MAX_IDLE {
            return released;
        }
        self.groups.retain(|_, group| now.since(group.heard_at) < EXPIRY);
        self.bytes = self.groups.values().map(|group| group.bytes).sum();
        while !load.is_behind(passed_bytes)
            && let Some(id) = self.next_group(now)
        {
            self.last_group = id;
            let is_large = |append: &&Envelope| entry_bytes(append) >= LARGE_APPEND_BYTES;
            let small = self.groups[&id].appends.iter().skip(1).take_while(|it| !is_large(it));
            for _ in 0..=small.count() {
                let next = self.pop(id, VecDeque::pop_front);
                passed_bytes += next.as_ref().map_or(0, |(_, append)| entry_bytes(append));
                released.extend(next);
            }
        }
        self.ticket = (!self.groups.is_empty()).then(|| load.take_ticket());
        load.pass_on(ticket);
        released
    }

    /// Drops the newest appends of the groups that have most, until the rest fit into `max_bytes`.
    pub(super) fn shrink_to(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes
            && let Some((&id, _)) = self.groups.iter().max_by_key(|(_, group)| group.bytes)
        {
            self.pop(id, VecDeque::pop_back);
        }
    }

    fn next_group(&self, now: Instant) -> Option<u64> {
        let later = self.groups.range(self.last_group.wrapping_add(1)..);
        later
            .chain(&self.groups)
            .find(|(_, it)| now.since(it.heard_at) < MAX_SILENCE)
            .map(|(id, _)| *id)
    }

    fn pop(
        &mut self,
        id: u64,
        end: fn(&mut VecDeque<Envelope>) -> Option<Envelope>,
    ) -> Option<(NodeId, Envelope)> {
        let group = self.groups.get_mut(&id)?;
        let (from, append) = (group.from, end(&mut group.appends)?);
        group.bytes -= memory(&append);
        self.bytes -= memory(&append);
        if group.appends.is_empty() {
            self.groups.remove(&id);
        }
        Some((from, append))
    }
}

fn entry_bytes(append: &Envelope) -> usize {
    append.entries.iter().map(|entry| entry.data.len()).sum()
}

fn memory(append: &Envelope) -> usize {
    size_of::<Envelope>() + size_of_val(append.entries.as_slice()) + entry_bytes(append)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_waits_for_an_earlier_one_unless_that_leaves_the_disk_idle() {
        let (load, mut deferred) = (DiskLoad::default(), DeferredAppends::default());
        let mut append = Envelope {
            kind: MessageType::MsgAppend as u32,
            entries: vec![Default::default()],
            ..Envelope::default()
        };
        append.entries[0].data = vec![0; LARGE_APPEND_BYTES].into();
        load.take_ticket();
        assert!(deferred.admit(NodeId(1), append.clone(), &load, Instant(0)).is_some());
        load.record_queued(8 << 20);
        assert!(deferred.admit(NodeId(1), append.clone(), &load, Instant(0)).is_none());
        load.record_sync(load.record_written(8 << 20), Duration::from_secs(2));
        for (now, released) in [(Instant(0), 0), (Instant(0) + MAX_IDLE, 1)] {
            assert!(deferred.admit(NodeId(1), append.clone(), &load, now).is_none());
            assert_eq!(deferred.release(&load, now).len(), released);
        }
        assert!(!load.has_backlog());
    }
}
