//! The receiver's side: who may come in, what is staged, and what nobody goes on with.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::wire::peer::{Envelope, SnapshotAnswer, SnapshotHeader, StagedTransfer};
use quorate_proto::{NodeId, PeerId, RegionId};

use super::incoming::{IncomingTransfer, TransferState};
use super::{SnapshotProgress, result};
use crate::group::staged_file;
use crate::time::Instant;

/// A sender that was refused comes again after this long.
const COME_AGAIN: Duration = Duration::from_millis(500);
/// One that has not come again for so long has gone, and holds nobody up any more.
pub(super) const GONE: Duration = Duration::from_millis(2_500);
/// Senders whose turn is remembered; those beyond take their chance.
const CAPACITY: usize = 4_096;

/// How far a transfer has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Position {
    /// The chunk to send next; all before it are staged.
    pub next: u64,
    /// Records in them.
    pub records: u64,
    /// Bytes of them.
    pub bytes: u64,
    /// Their digest.
    pub digest: u32,
}

/// Somebody wants to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrival {
    /// Names the transfer.
    pub id: String,
    /// Of which group.
    pub group: RegionId,
    /// The peer here that gets it.
    pub to: PeerId,
    /// Who sends it.
    pub from: NodeId,
    /// Roughly how many bytes will come.
    pub total_bytes: u64,
}

/// What a sender is told, and what is to be done before.
#[derive(Debug, PartialEq, Eq)]
pub enum ArrivalAnswer {
    /// Go on from there. The transfers in `gone`, of the same peer, are overtaken: remove what is
    /// staged of them, and stop those that run.
    GoOn {
        /// What is staged.
        from: Position,
        /// Ids of transfers.
        gone: Vec<String>,
    },
    /// An earlier call of the same transfer is still open; its sender has given it up. Stop it,
    /// then ask again.
    TakeOver,
    /// Come again after so long.
    Busy(Duration),
    /// Everything was here before; only the answer got lost.
    Finished,
}

/// See the module.
#[derive(Debug)]
pub struct ReceiveDesk {
    places: usize,
    keep: Duration,
    arrivals: u64,
    transfers: BTreeMap<String, IncomingTransfer>,
}

/// How the taking of a call's chunks ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReceiveEnd {
    /// The staged file is complete and durable.
    Finished,
    /// The call broke off, or a chunk was damaged; so far it is durable.
    Broken(String),
    /// It cannot become a snapshot any more.
    Failed(String),
}

/// What follows from how a call ended.
#[derive(Debug, PartialEq)]
pub struct CallVerdict {
    /// The last answer. `Err`: the call ends without one, for that reason, and the sender may go on.
    pub answer: Result<SnapshotAnswer, String>,
    /// Whether what is staged stays. Otherwise it is to be removed.
    pub keep: bool,
}

impl Position {
    /// Where a note says that the staged chunks end.
    pub fn of(staged: &StagedTransfer) -> Self {
        Self {
            next: staged.next_sequence,
            records: staged.records,
            bytes: staged.bytes,
            digest: staged.digest,
        }
    }
}

impl Arrival {
    /// What a call brings, and the message that is for its group.
    ///
    /// # Errors
    /// What the sender is told: it cannot be taken.
    pub fn of(from: NodeId, header: SnapshotHeader) -> Result<(Self, Envelope), String> {
        let message = header.message.ok_or("a snapshot without its message")?;
        let arrival = Self {
            id: staged_file(&message).ok_or("the snapshot has no proper name")?,
            group: RegionId(message.group),
            to: PeerId(message.to_peer),
            from,
            total_bytes: header.total_bytes,
        };
        Ok((arrival, message))
    }

    /// What is kept beside the staged chunks, for a later run of the process.
    pub fn note(&self, position: Position) -> StagedTransfer {
        StagedTransfer {
            group: self.group.0,
            to_peer: self.to.0,
            from_node: self.from.0,
            next_sequence: position.next,
            records: position.records,
            bytes: position.bytes,
            digest: position.digest,
            total_bytes: self.total_bytes,
        }
    }
}

impl ReceiveDesk {
    /// `keep`: how long a broken transfer may be gone on with.
    pub fn new(places: usize, keep: Duration) -> Self {
        Self { places, keep, arrivals: 0, transfers: BTreeMap::new() }
    }

    /// So many at once from now on; those under way go on.
    pub fn set_places(&mut self, places: usize) {
        self.places = places;
    }

    /// Takes over the unfinished files that earlier runs of the process have left, each with its
    /// note. Returns those that cannot be gone on with: remove them.
    pub fn restore_all(&mut self, found: Vec<(String, Bytes)>, now: Instant) -> Vec<String> {
        let mut unreadable = Vec::new();
        for (id, note) in found {
            match StagedTransfer::decode(note) {
                Ok(staged) => self.restore(id, &staged, now),
                Err(_) => unreadable.push(id),
            }
        }
        unreadable
    }

    /// Found at the start of the process: an unfinished transfer.
    pub fn restore(&mut self, id: String, staged: &StagedTransfer, now: Instant) {
        self.arrivals += 1;
        let arrival = Arrival {
            id: id.clone(),
            group: RegionId(staged.group),
            to: PeerId(staged.to_peer),
            from: NodeId(staged.from_node),
            total_bytes: staged.total_bytes,
        };
        let transfer = IncomingTransfer {
            arrival,
            turn: self.arrivals,
            state: TransferState::Waiting { asked: None },
            staged: Position::of(staged),
            touched: now,
        };
        self.transfers.insert(id, transfer);
    }

    /// A sender has come. After [`ArrivalAnswer::GoOn`] the transfer holds a place until it breaks
    /// off or ends.
    pub fn arrive(&mut self, arrival: Arrival, now: Instant) -> ArrivalAnswer {
        let known = self.transfers.get(&arrival.id);
        match known.map(|transfer| transfer.state) {
            // Two calls must never write to one file.
            Some(TransferState::Running | TransferState::Overtaken) => {
                return ArrivalAnswer::TakeOver;
            }
            Some(TransferState::Finished) => return ArrivalAnswer::Finished,
            Some(TransferState::Waiting { .. }) | None => {}
        }
        let same = |other: &IncomingTransfer| {
            other.arrival.group == arrival.group
                && other.arrival.to == arrival.to
                && !matches!(other.state, TransferState::Finished | TransferState::Overtaken)
        };
        // What the same peer was being sent before is of no use any more: its place and its turn
        // go over. (A sender that was refused comes again with a newer snapshot.)
        let turn =
            self.transfers.values().filter(|other| same(other)).map(|other| other.turn).min();
        let turn = turn.unwrap_or(self.arrivals + 1);
        let held = self.transfers.values().filter(|other| other.is_running() && !same(other));
        let ahead = self.transfers.values().filter(|other| other.is_before(turn, now));
        if held.count() + ahead.count() >= self.places {
            self.remember(arrival, turn, now);
            return ArrivalAnswer::Busy(COME_AGAIN);
        }
        let gone: Vec<String> = self
            .transfers
            .values()
            .filter(|other| same(other) && other.arrival.id != arrival.id)
            .map(|other| other.arrival.id.clone())
            .collect();
        self.transfers.retain(|id, other| {
            let is_gone = gone.contains(id);
            let runs = other.is_running();
            if is_gone && runs {
                other.state = TransferState::Overtaken;
            }
            !is_gone || runs
        });
        self.arrivals = self.arrivals.max(turn);
        let id = arrival.id.clone();
        let from = self.transfers.get(&id).map_or(Position::default(), |known| known.staged);
        let transfer = IncomingTransfer {
            arrival,
            turn,
            state: TransferState::Running,
            staged: from,
            touched: now,
        };
        self.transfers.insert(id, transfer);
        ArrivalAnswer::GoOn { from, gone }
    }

    fn remember(&mut self, arrival: Arrival, turn: u64, now: Instant) {
        let state = TransferState::Waiting { asked: Some(now) };
        // It stands in the line once; what is staged or running stays until it is overtaken.
        self.transfers.retain(|id, other| {
            *id == arrival.id
                || other.arrival.group != arrival.group
                || other.arrival.to != arrival.to
                || other.staged.next > 0
                || !matches!(other.state, TransferState::Waiting { .. })
        });
        if let Some(known) = self.transfers.get_mut(&arrival.id) {
            known.state = state;
            known.touched = now;
        } else if self.transfers.len() < CAPACITY {
            self.arrivals = self.arrivals.max(turn);
            let staged = Position::default();
            let transfer = IncomingTransfer { arrival, turn, state, staged, touched: now };
            self.transfers.insert(transfer.arrival.id.clone(), transfer);
        }
    }

    /// Chunks came.
    pub fn progressed(&mut self, id: &str, staged: Position, now: Instant) {
        if let Some(transfer) = self.transfers.get_mut(id) {
            transfer.staged = staged;
            transfer.touched = now;
        }
    }

    /// The taking of a call's chunks ended; so much is durable. Where all of it is here, `deliver` hands
    /// its message to its group, and says whether that took it.
    pub fn ended(
        &mut self,
        id: &str,
        ended: ReceiveEnd,
        durable: Position,
        now: Instant,
        deliver: impl FnOnce() -> bool,
    ) -> CallVerdict {
        let outcome = match ended {
            ReceiveEnd::Broken(reason) => {
                return CallVerdict { answer: Err(reason), keep: self.broke(id, durable, now) };
            }
            ReceiveEnd::Finished if !self.runs(id) => {
                Err("another transfer has taken its place".to_owned())
            }
            ReceiveEnd::Finished if deliver() => Ok(()),
            ReceiveEnd::Finished => Err("the raft worker has too much to do".to_owned()),
            ReceiveEnd::Failed(reason) => Err(reason),
        };
        let keep = outcome.is_ok();
        if keep {
            self.finished(id, now);
        } else {
            self.transfers.remove(id);
        }
        CallVerdict { answer: Ok(result(outcome)), keep }
    }

    /// The call broke off; so much is durable. False where nobody wants that any more: remove it.
    fn broke(&mut self, id: &str, staged: Position, now: Instant) -> bool {
        let Some(transfer) = self.transfers.get_mut(id) else { return false };
        if staged.next == 0 || transfer.state == TransferState::Overtaken {
            self.transfers.remove(id);
            return false;
        }
        transfer.state = TransferState::Waiting { asked: None };
        transfer.staged = staged;
        transfer.touched = now;
        true
    }

    /// Everything is here and was handed over; remembered for a while, in case the sender does
    /// not hear of it.
    fn finished(&mut self, id: &str, now: Instant) {
        if let Some(transfer) = self.transfers.get_mut(id) {
            transfer.state = TransferState::Finished;
            transfer.touched = now;
        }
    }

    /// Forgets what nobody has gone on with for too long; returns the ids of what is staged.
    pub fn expire(&mut self, now: Instant) -> Vec<String> {
        let keep = self.keep;
        let mut gone = Vec::new();
        self.transfers.retain(|id, transfer| {
            let staged = transfer.staged.next > 0;
            let over = match transfer.state {
                TransferState::Running | TransferState::Overtaken => false,
                TransferState::Waiting { asked: Some(asked) } if !staged => {
                    now.since(asked) >= GONE
                }
                TransferState::Waiting { .. } | TransferState::Finished => {
                    now.since(transfer.touched) >= keep
                }
            };
            if over && staged && transfer.state != TransferState::Finished {
                gone.push(id.clone());
            }
            !over
        });
        gone
    }

    /// True where the transfer still holds its place: it was not overtaken.
    fn runs(&self, id: &str) -> bool {
        self.transfers.get(id).is_some_and(IncomingTransfer::is_running)
    }

    /// Transfers that hold a place.
    pub fn running(&self) -> usize {
        self.transfers.values().filter(|transfer| transfer.is_running()).count()
    }

    /// Those that run or have chunks staged, by turn.
    pub fn list(&self) -> Vec<SnapshotProgress> {
        let is_shown = |transfer: &&IncomingTransfer| match transfer.state {
            TransferState::Running => true,
            TransferState::Waiting { .. } => transfer.staged.next > 0,
            TransferState::Overtaken | TransferState::Finished => false,
        };
        let mut all: Vec<&IncomingTransfer> = self.transfers.values().filter(is_shown).collect();
        all.sort_by_key(|transfer| transfer.turn);
        let shown = |transfer: &IncomingTransfer| SnapshotProgress {
            group: transfer.arrival.group,
            peer: transfer.arrival.to,
            node: transfer.arrival.from,
            sending: false,
            running: transfer.is_running(),
            bytes: transfer.staged.bytes,
            total_bytes: transfer.arrival.total_bytes.max(transfer.staged.bytes),
            queue: 0,
        };
        all.into_iter().map(shown).collect()
    }

    /// What the disk must have free for one of so many bytes: those that run have yet to take their room.
    pub fn room_for(&self, total_bytes: u64) -> u64 {
        let coming = self.list().into_iter().filter(|it| it.running);
        coming
            .map(|it| it.total_bytes.saturating_sub(it.bytes))
            .fold(total_bytes, u64::saturating_add)
    }
}

#[cfg(test)]
#[path = "receiving_tests.rs"]
mod tests;
