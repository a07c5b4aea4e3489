//! The paths of calls from SDK clients and stores, as chosen by the SDK's
//! [`path`](quorate_client::connection::path) logic.
//!
//! Requests and responses cross both links of a relayed path, with all their faults. Probes are not
//! packets: one succeeds if the links and the processes on its path work at that tick. Responses
//! are not tracked either: a caller counts as waiting for [`WAITING_TICKS`] after each request.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::connection::path::{HEAD_START, PathHealth, PathMonitor, TICK, select_relays};
use quorate_proto::NodeId;

use super::network::Network;

/// The default deadline of an operation, in ticks.
const WAITING_TICKS: u32 = 100;

/// The connections of all callers.
#[derive(Default)]
pub(crate) struct Paths {
    /// By caller and server.
    connections: BTreeMap<(NodeId, NodeId), Connection>,
    /// The processes that were running at the last tick.
    running: BTreeSet<NodeId>,
    pub(crate) next_tick: u64,
}

#[derive(Default)]
struct Connection {
    relay: Option<NodeId>,
    monitor: PathMonitor,
    waiting_ticks_left: u32,
    /// When the caller began to open a replacement.
    reconnecting_since: Option<u64>,
}

impl Connection {
    fn new(relay: Option<NodeId>) -> Self {
        Self { relay, monitor: PathMonitor::new(relay.is_some()), ..Self::default() }
    }
}

impl Paths {
    /// Records a request from `caller` to `server`.
    pub(crate) fn on_request(&mut self, caller: NodeId, server: NodeId) {
        self.connections.entry((caller, server)).or_default().waiting_ticks_left = WAITING_TICKS;
    }

    /// Returns the relay between a caller and a server, which may be given in either order.
    pub(crate) fn relay(&self, from: NodeId, to: NodeId) -> Option<NodeId> {
        self.connections.get(&(from, to)).or_else(|| self.connections.get(&(to, from)))?.relay
    }

    pub(crate) fn is_running(&self, node: NodeId) -> bool {
        self.running.contains(&node)
    }

    /// Advances all connections. `members` and `stores` are the running processes.
    pub(crate) fn tick(&mut self, now: u64, net: &Network, members: &[NodeId], stores: &[NodeId]) {
        self.next_tick = now + TICK.as_nanos() as u64;
        self.running = members.iter().chain(stores).copied().collect();
        let reaches =
            |from, to| self.running.contains(&to) && !net.is_cut(from, to) && !net.is_cut(to, from);
        for (&(caller, server), connection) in &mut self.connections {
            let works = |relay| match relay {
                Some(relay) => reaches(caller, relay) && reaches(relay, server),
                None => reaches(caller, server),
            };
            connection.waiting_ticks_left = connection.waiting_ticks_left.saturating_sub(1);
            if connection.waiting_ticks_left > 0 {
                connection.monitor.on_use();
            }
            let probes = connection.monitor.tick();
            let is_silent = connection.monitor.health() == PathHealth::Silent;
            if (probes.direct || is_silent) && works(None) {
                *connection = Connection::new(None);
            } else if is_silent {
                let since = *connection.reconnecting_since.get_or_insert(now);
                let servers = if members.contains(&server) { members } else { stores };
                let mut relays = select_relays(&server, servers.to_vec(), now).into_iter();
                if now >= since + HEAD_START.as_nanos() as u64
                    && let Some(relay) = relays.find(|relay| works(Some(*relay)))
                {
                    *connection = Connection::new(Some(relay));
                }
            } else if works(connection.relay) {
                connection.monitor.on_data();
            }
        }
    }
}
