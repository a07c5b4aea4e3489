//! Gates hold back the events that a script selects: messages, disk jobs or the steps of a request.
//! The script later releases them, which delays them, or discards them, which loses them.

use super::World;
use crate::messages::{Body, Packet, SimEvent};

type Selector = Box<dyn Fn(&World, &SimEvent) -> bool>;

/// Identifies a gate.
#[derive(Debug, Clone, Copy)]
pub(super) struct GateId(usize);

/// All gates of a run.
#[derive(Default)]
pub(super) struct Gates(Vec<Gate>);

struct Gate {
    /// `None` once the gate is open.
    selects: Option<Selector>,
    held: Vec<SimEvent>,
}

impl World {
    /// Holds back each selected event when it is due. Each Raft message is selected on its own, as
    /// a frame of one message.
    pub(super) fn hold(&mut self, selects: impl Fn(&World, &SimEvent) -> bool + 'static) -> GateId {
        self.gates.0.push(Gate { selects: Some(Box::new(selects)), held: Vec::new() });
        GateId(self.gates.0.len() - 1)
    }

    /// Returns the events that a gate holds, oldest first.
    pub(super) fn held(&self, gate: GateId) -> &[SimEvent] {
        &self.gates.0[gate.0].held
    }

    /// Opens a gate, and lets its events happen in their order.
    pub(super) fn release(&mut self, gate: GateId) {
        for (delay, event) in (0..).zip(self.open(gate)) {
            self.cx.schedule_after(delay, event);
        }
    }

    /// Opens a gate, and drops its events.
    pub(super) fn discard(&mut self, gate: GateId) {
        self.open(gate);
    }

    fn open(&mut self, gate: GateId) -> Vec<SimEvent> {
        let Gate { selects, held } = &mut self.gates.0[gate.0];
        self.cx.note(format_args!("gate {} opens with {} events", gate.0, held.len()));
        *selects = None;
        std::mem::take(held)
    }

    /// Returns the event, or the part of a frame, that no gate holds.
    pub(super) fn pass_gates(&mut self, mut event: SimEvent) -> Option<SimEvent> {
        if self.gates.0.iter().all(|gate| gate.selects.is_none()) {
            return Some(event);
        }
        if let SimEvent::Packet(packet) = &mut event
            && let Packet { from, to, lane, body: Body::Frame(messages) } = &mut **packet
            && messages.len() > 1
        {
            messages.retain(|message| {
                let body = Body::Frame(vec![message.clone()]);
                let single = Packet { from: *from, to: *to, lane: *lane, body };
                self.pass_gates(SimEvent::Packet(Box::new(single))).is_some()
            });
            return Some(event);
        }
        let is_selected = |gate: &Gate| gate.selects.as_ref().is_some_and(|it| it(self, &event));
        let Some(at) = self.gates.0.iter().position(is_selected) else { return Some(event) };
        self.gates.0[at].held.push(event);
        None
    }
}
