//! Delivers packets to processes and clients.

use quorate_consensus::engine::EngineError;
use quorate_proto::{NodeId, StoreId};

use super::World;
use super::nemesis::NOBODY;
use crate::sim::agenda::MS;
use crate::sim::chance::LinkLane;
use crate::sim::client::CLIENTS;
use crate::sim::messages::{Body, OpFailure, Packet, PdReply, SimEvent};
use crate::sim::process::role::SimRole;
use crate::sim::stamper::STAMPERS;
use crate::sim::transactor::TRANSACTORS;

impl World {
    pub(super) fn packet(&mut self, event: SimEvent) -> Result<(), (NodeId, EngineError)> {
        let SimEvent::Packet(packet) = event else { return Ok(()) };
        let Packet { from, to, .. } = *packet;
        if to.0 >= NOBODY {
            match packet.body {
                Body::Told { told: PdReply::Joined(joined), .. } => {
                    self.has_joined(StoreId(joined.store_id));
                }
                Body::Told { told: PdReply::MemberJoined { member, data_id }, .. } => {
                    self.member_has_joined(member, data_id);
                }
                Body::Told { .. }
                | Body::Frame(_)
                | Body::Beat(_)
                | Body::Piece(_)
                | Body::Request(_)
                | Body::Response { .. }
                | Body::Asked { .. }
                | Body::Answered { .. }
                | Body::Ask { .. } => {}
            }
            return Ok(());
        }
        if to.0 > CLIENTS {
            self.deliver_to_client(*packet);
            return Ok(());
        }
        let running = self.processes.get_mut(&to).filter(|process| process.up.is_some());
        let Some(process) = running else {
            self.nobody_there(*packet);
            return Ok(());
        };
        if self.cx.now() < process.paused_until {
            let rest = process.paused_until - self.cx.now();
            self.cx.after(rest, SimEvent::Packet(packet));
            return Ok(());
        }
        let cx = &mut self.cx;
        let is_fenced = process.store().is_some_and(|store| store.known.is_fenced(from));
        match packet.body {
            Body::Frame(_) | Body::Beat(_) | Body::Piece(_) if is_fenced => {
                self.nobody_there(*packet);
            }
            Body::Frame(envelopes) => process.frame(from, envelopes, cx),
            Body::Beat(beat) => process.beat_from(from, &beat, cx),
            Body::Piece(piece) => {
                process.heard(from, *piece, cx).map_err(|error| (to, error))?;
            }
            Body::Request(request) => {
                process.with_store(cx, |store, host| store.request(from, *request, host));
            }
            Body::Ask { call, ask } => process.with_role(cx, |role, host| {
                if let SimRole::Member(member) = role {
                    member.asked(from, call, *ask, host);
                }
            }),
            Body::Told { call, told } => process.with_role(cx, |role, host| match role {
                SimRole::Store(store) => store.told(call, told, host),
                SimRole::Member(member) => member.told(call, told, host),
            }),
            Body::Asked { call, asked } => {
                process.with_store(cx, |store, host| store.serve(from, call, *asked, None, host));
            }
            Body::Answered { call, answer } => {
                let answer = answer.as_deref();
                process.with_store(cx, |store, host| store.barrier_answered(call, answer, host));
            }
            Body::Response { .. } => {}
        }
        Ok(())
    }

    /// Starts a new store that placement has accepted, as if its join response had been lost.
    fn has_joined(&mut self, store: StoreId) {
        let node = NodeId::from(store);
        // The response may be for a store that joined earlier.
        if self.known.contains(&node) {
            return;
        }
        let Some(data_id) = self.joining.take() else { return };
        self.cx.data_ids.insert(node, data_id);
        self.add(node, 200 * MS);
    }

    fn deliver_to_client(&mut self, packet: Packet) {
        let Packet { from, to, body, .. } = packet;
        if to.0 > TRANSACTORS {
            let client = &mut self.transactors[(to.0 - TRANSACTORS) as usize - 1];
            match body {
                Body::Told { call, told } => client.told(call, told, &mut self.cx),
                Body::Answered { call, answer } => client.answered(call, answer, &mut self.cx),
                other => panic!("a transactional client gets {other:?}"),
            }
            return;
        }
        if to.0 > STAMPERS {
            if let Body::Told { call, told } = body
                && let Some(stamper) = self.stampers.get_mut((to.0 - STAMPERS) as usize - 1)
            {
                stamper.told(from, call, &told, &mut self.cx);
            }
            return;
        }
        let client = &mut self.clients[(to.0 - CLIENTS) as usize - 1];
        match body {
            Body::Response { call, result } => client.answer(call, result, &mut self.cx),
            Body::Told { call, told } => client.told(call, told, &mut self.cx),
            Body::Frame(_)
            | Body::Beat(_)
            | Body::Piece(_)
            | Body::Request(_)
            | Body::Asked { .. }
            | Body::Answered { .. }
            | Body::Ask { .. } => {}
        }
    }

    /// Simulates a refused connection to a process that is down.
    fn nobody_there(&mut self, packet: Packet) {
        let Packet { from, to, body, .. } = packet;
        match body {
            Body::Frame(_) | Body::Beat(_) => {
                if let Some(process) = self.processes.get_mut(&from)
                    && process.up.is_some()
                {
                    process.unreachable(to, &mut self.cx);
                }
            }
            Body::Piece(piece) => {
                self.cx.after(0, SimEvent::HungUp { node: from, call: piece.call });
            }
            Body::Request(request) => {
                let body =
                    Body::Response { call: request.call, result: Err(OpFailure::Unreachable) };
                self.cx.send(to, from, LinkLane::Services, body);
            }
            Body::Ask { call, .. } => {
                let body = Body::Told { call, told: PdReply::NotLeader(None) };
                self.cx.send(to, from, LinkLane::Services, body);
            }
            Body::Asked { call, .. } => {
                let body = Body::Answered { call, answer: None };
                self.cx.send(to, from, LinkLane::Services, body);
            }
            Body::Response { .. } | Body::Answered { .. } | Body::Told { .. } => {}
        }
    }
}
