//! Delivers packets to processes and clients.

use quorate_engine::EngineError;
use quorate_proto::{NodeId, StoreId};
use quorate_store::core::request::locate::locate;

use super::World;
use super::nemesis::NEMESIS_NODE;
use crate::client::CLIENTS;
use crate::event_queue::MS;
use crate::messages::{Body, Packet, PdReply, SimEvent};
use crate::process::role::SimRole;
use crate::random::LinkLane;
use crate::timestamp_client::FIRST_TIMESTAMP_CLIENT;
use crate::transactor::FIRST_TXN_CLIENT;

impl World {
    pub(super) fn deliver_packet(&mut self, event: SimEvent) -> Result<(), (NodeId, EngineError)> {
        let SimEvent::Packet(packet) = event else { return Ok(()) };
        let Packet { from, to, .. } = *packet;
        if to.0 >= NEMESIS_NODE {
            match packet.body {
                Body::PdResponse { reply: PdReply::Joined(joined), .. } => {
                    self.on_store_joined(StoreId(joined.store_id));
                }
                Body::PdResponse { reply: PdReply::MemberJoined { member, data_id }, .. } => {
                    self.member_has_joined(member, data_id);
                }
                Body::PdResponse { reply: PdReply::Refused(refusal), .. } => {
                    self.cx.note(format_args!("{from} refuses a request: {refusal}"));
                }
                Body::PdResponse { .. }
                | Body::Frame(_)
                | Body::Beat(_)
                | Body::Clock(_)
                | Body::SnapshotPacket(_)
                | Body::StaleResponse { .. }
                | Body::KvRequest { .. }
                | Body::FeedRequest { .. }
                | Body::FeedWait { .. }
                | Body::LocateRequest { .. }
                | Body::LocateResponse { .. }
                | Body::FeedResponse { .. }
                | Body::KvResponse { .. }
                | Body::PdRequest { .. } => {}
            }
            return Ok(());
        }
        if to.0 > CLIENTS {
            self.deliver_to_client(*packet);
            return Ok(());
        }
        if !self.cx.moves.is_empty() && matches!(packet.body, Body::Frame(_) | Body::Beat(_)) {
            self.announce_address(from, to);
        }
        if let Body::PdResponse { reply: PdReply::Settings(settings), .. } = &packet.body {
            self.on_floor_poll(to, settings);
            return Ok(());
        }
        let running = self.processes.get_mut(&to).filter(|process| process.up.is_some());
        let Some(process) = running else {
            self.refuse_connection(*packet);
            return Ok(());
        };
        if self.cx.now() < process.paused_until {
            let rest = process.paused_until - self.cx.now();
            self.cx.schedule_after(rest, SimEvent::Packet(packet));
            return Ok(());
        }
        let cx = &mut self.cx;
        let is_fenced = process.store().is_some_and(|store| store.cluster_cache.is_fenced(from));
        match packet.body {
            Body::Frame(_) | Body::Beat(_) | Body::SnapshotPacket(_) if is_fenced => {
                self.refuse_connection(*packet);
            }
            Body::Frame(envelopes) => process.on_frame(from, envelopes, cx),
            Body::Beat(beat) => process.on_heartbeat(from, &beat, cx),
            Body::SnapshotPacket(snapshot_packet) => {
                process
                    .on_snapshot_packet(from, *snapshot_packet, cx)
                    .map_err(|error| (to, error))?;
            }
            Body::PdRequest { call, request: req } => process.with_role(cx, |role, host| {
                if let SimRole::Member(member) = role {
                    member.on_request(from, call, *req, host);
                }
            }),
            Body::Clock(message) => process.with_role(cx, |role, host| {
                if let SimRole::Member(member) = role {
                    member.on_clock_message(from, message, host);
                }
            }),
            Body::PdResponse { call, reply } => process.with_role(cx, |role, host| match role {
                SimRole::Store(store) => store.on_placement_reply(call, reply, host),
                SimRole::Member(member) => member.on_placement_reply(call, reply, host),
            }),
            Body::KvRequest { call, request } => {
                process.with_store(cx, |store, host| store.serve(from, call, *request, host));
            }
            Body::KvResponse { call, response } => {
                let response = response.as_deref();
                process
                    .with_store(cx, |store, host| store.on_barrier_response(call, response, host));
            }
            Body::FeedWait { call, request } => {
                process.with_store(cx, |store, host| {
                    store.wait_for_feed((from, call), *request, host)
                });
            }
            Body::FeedRequest { call, request } => {
                process.with_store(cx, |store, host| store.read_feed(from, call, *request, host));
            }
            Body::LocateRequest { call, request } => {
                if let Some(store) = process.store() {
                    let response = locate(&store.directory, &store.cluster_cache, &request).into();
                    cx.send(to, from, LinkLane::Services, Body::LocateResponse { call, response });
                }
            }
            Body::StaleResponse { .. }
            | Body::FeedResponse { .. }
            | Body::LocateResponse { .. } => {}
        }
        Ok(())
    }

    /// Lets callers probe their paths and change them, if that is due.
    pub(super) fn advance_paths(&mut self) {
        let now = self.cx.now();
        if now < self.cx.paths.next_tick {
            return;
        }
        let running =
            self.processes.iter().filter(|(_, it)| it.up.is_some() && now >= it.paused_until);
        let (members, stores): (Vec<_>, Vec<_>) =
            running.map(|(node, _)| *node).partition(|node| self.cx.is_member(*node));
        self.cx.paths.tick(now, &self.cx.net, &members, &stores);
    }

    /// Starts a new store that placement has accepted, as if its join response had been lost.
    fn on_store_joined(&mut self, store: StoreId) {
        let node = NodeId::from(store);
        // The response may be for a store that joined earlier.
        if self.all_node_ids.contains(&node) {
            return;
        }
        let Some(data_id) = self.joining_dir_id.take() else { return };
        self.cx.data_ids.insert(node, data_id);
        self.add(node, 200 * MS);
    }

    fn deliver_to_client(&mut self, packet: Packet) {
        let Packet { from, to, body, .. } = packet;
        if to.0 > FIRST_TXN_CLIENT {
            let client = &mut self.txn_clients[(to.0 - FIRST_TXN_CLIENT) as usize - 1];
            return client.on_response(body, &mut self.cx);
        }
        if to.0 > FIRST_TIMESTAMP_CLIENT {
            if let Body::PdResponse { call, reply } = body
                && let Some(ts_client) =
                    self.timestamp_clients.get_mut((to.0 - FIRST_TIMESTAMP_CLIENT) as usize - 1)
            {
                ts_client.placement_reply(from, call, &reply, &mut self.cx);
            }
            return;
        }
        self.clients[(to.0 - CLIENTS) as usize - 1].on_response(body, &mut self.cx);
    }

    /// Simulates a refused connection: the receiver is down, or knows that the sender is a
    /// permanently removed store.
    fn refuse_connection(&mut self, packet: Packet) {
        let Packet { from, to, body, .. } = packet;
        match body {
            Body::Frame(_) | Body::Beat(_) => {
                if let Some(process) = self.processes.get_mut(&from)
                    && process.up.is_some()
                {
                    process.on_unreachable(to, &mut self.cx);
                }
            }
            Body::SnapshotPacket(snapshot_packet) => {
                self.cx.schedule_after(
                    0,
                    SimEvent::StreamBroken { node: from, call: snapshot_packet.call },
                );
            }
            Body::PdRequest { call, .. } => {
                let body = Body::PdResponse { call, reply: PdReply::NotLeader(None) };
                self.cx.send(to, from, LinkLane::Services, body);
            }
            Body::KvRequest { call, .. }
            | Body::FeedRequest { call, .. }
            | Body::LocateRequest { call, .. }
            | Body::FeedWait { call, .. } => {
                let body = Body::KvResponse { call, response: None };
                self.cx.send(to, from, LinkLane::Services, body);
            }
            Body::StaleResponse { .. }
            | Body::Clock(_)
            | Body::KvResponse { .. }
            | Body::FeedResponse { .. }
            | Body::LocateResponse { .. }
            | Body::PdResponse { .. } => {}
        }
    }
}
