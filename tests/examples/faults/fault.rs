//! Parses the names of faults, such as `drop:s2:p1`. `scripts/faults.sh` describes the syntax.

use crate::network::{DropRule, Node, PORT};

#[derive(Default)]
pub(crate) struct Fault {
    pub(crate) name: String,
    pub(crate) rules: Vec<DropRule>,
    /// Whether the rules are switched on and off a few times before they stay on.
    pub(crate) flaps: bool,
    pub(crate) processes: Vec<(Node, ProcessFault)>,
    pub(crate) required_clients: RequiredClients,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessFault {
    PowerCut,
    /// A power cut that keeps an arbitrary part of the unsynced writes.
    Tear,
    Kill,
    Pause,
    ClockAhead,
    ClockBehind,
}

/// The clients that must make progress while a fault lasts.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequiredClients {
    /// No majority, or no gateway, is left.
    None,
    /// Only a link of the clients has failed, so no server's response can steer client-go.
    Sdk,
    #[default]
    All,
}

impl Fault {
    pub(crate) fn parse(name: &str, servers: &[Node]) -> Result<Self, String> {
        let mut fault = Self { name: name.to_owned(), ..Self::default() };
        for part in name.split(',') {
            let words: Vec<&str> = part.split(':').collect();
            let added = match words[..] {
                ["none"] => Some(()),
                [kind, target] => fault.add_process_fault(kind, target, servers),
                [kind, from, to] => fault.add_link_fault(kind, from, to, servers),
                _ => None,
            };
            added.ok_or_else(|| format!("{part:?} is not a fault of this cluster: see --help"))?;
            if matches!(words[..], [_, "all" | "gateways"] | [_, "all", "all"]) {
                fault.required_clients = RequiredClients::None;
            } else if words.contains(&"c") {
                fault.required_clients = fault.required_clients.min(RequiredClients::Sdk);
            }
        }
        Ok(fault)
    }

    /// Returns whether every store runs, and has lost at most one link to a store and one to a
    /// member. Otherwise merges and moves may have to wait for a store.
    pub(crate) fn spares_stores(&self, hosts: usize) -> bool {
        let drops = |from: Node, to: Node| {
            self.rules.iter().any(|rule| rule.from.contains(&from) && rule.to.contains(&to))
        };
        (1..=hosts).map(Node::Store).all(|store| {
            let broken = |role: fn(usize) -> Node| {
                let others = (1..=hosts).map(role).filter(|other| *other != store);
                others.filter(|other| drops(store, *other) || drops(*other, store)).count()
            };
            let is_stopped = self.processes.iter().any(|(node, kind)| {
                *node == store
                    && !matches!(kind, ProcessFault::ClockAhead | ProcessFault::ClockBehind)
            });
            !is_stopped && broken(Node::Store) <= 1 && broken(Node::Member) <= 1
        })
    }

    /// Returns the nodes whose disks this fault tears.
    pub(crate) fn torn_nodes(&self) -> impl Iterator<Item = Node> {
        self.processes.iter().filter(|it| it.1 == ProcessFault::Tear).map(|it| it.0)
    }

    fn add_process_fault(&mut self, kind: &str, target: &str, servers: &[Node]) -> Option<()> {
        let kind = match kind {
            "power" => ProcessFault::PowerCut,
            "tear" => ProcessFault::Tear,
            "kill" => ProcessFault::Kill,
            "pause" => ProcessFault::Pause,
            "ahead" => ProcessFault::ClockAhead,
            "behind" => ProcessFault::ClockBehind,
            _ => return None,
        };
        for node in select(target, servers)? {
            if node == Node::Clients || self.processes.iter().any(|(other, _)| *other == node) {
                return None;
            }
            self.processes.push((node, kind));
        }
        Some(())
    }

    fn add_link_fault(&mut self, kind: &str, from: &str, to: &str, servers: &[Node]) -> Option<()> {
        let (condition, is_two_way) = match kind {
            "cut" | "flap" => (String::new(), true),
            "drop" => (String::new(), false),
            "block" => (format!("tcp dport {PORT}"), false),
            "mtu" => ("meta length > 1400".to_owned(), true),
            "loss" => ("numgen random mod 100 < 20".to_owned(), true),
            _ => return None,
        };
        let side = |names: &str, opposite: &str| {
            if names != "rest" {
                return select(names, servers);
            }
            let (opposite, mut rest) = (select(opposite, servers)?, servers.to_vec());
            rest.retain(|node| !opposite.contains(node));
            (!rest.is_empty()).then_some(rest)
        };
        let (from, to) = (side(from, to)?, side(to, from)?);
        if is_two_way {
            let condition = condition.clone();
            self.rules.push(DropRule { from: to.clone(), to: from.clone(), condition });
        }
        self.rules.push(DropRule { from, to, condition });
        self.flaps |= kind == "flap";
        Some(())
    }
}

/// Returns the nodes of a list such as `h1+s2`, or `None` if a name matches no node.
fn select(names: &str, servers: &[Node]) -> Option<Vec<Node>> {
    let mut nodes = Vec::new();
    for name in names.split('+') {
        let is_named = |node: &Node| {
            let (letter, group, host) = match node {
                Node::Clients => return name == "c",
                Node::Member(host) => ('p', "members", host),
                Node::Store(host) => ('s', "stores", host),
                Node::Gateway(host) => ('g', "gateways", host),
            };
            ["all", group, &format!("{letter}{host}"), &format!("h{host}")].contains(&name)
        };
        let before = nodes.len();
        nodes.extend(servers.iter().copied().chain([Node::Clients]).filter(is_named));
        if nodes.len() == before {
            return None;
        }
    }
    Some(nodes)
}
