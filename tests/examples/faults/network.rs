//! A bridge that connects the clients to one network namespace per server process.
//!
//! The namespaces are anonymous and have no route out. Packets are dropped on the bridge, and
//! neighbour entries are static, so a sender never gets an error: every fault is silent.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::process::Command;

use crate::system::{self, Isolated};

/// The port on which every server listens.
pub(crate) const PORT: u16 = 23000;

/// An endpoint of the network. Host N, counted from 1, runs member N, store N and gateway N.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Node {
    Clients,
    Member(usize),
    Store(usize),
    Gateway(usize),
}

pub(crate) fn servers(stores: usize, members: usize) -> Vec<Node> {
    (1..=members).map(Node::Member).chain((1..=stores).map(Node::Store)).collect()
}

impl Node {
    /// Returns the name of the node's process and of its port on the bridge.
    pub(crate) fn name(self) -> String {
        match self {
            Self::Clients => "clients".to_owned(),
            Self::Member(host) => format!("placement-{host}"),
            Self::Store(host) => format!("store-{host}"),
            Self::Gateway(host) => format!("etcd-{host}"),
        }
    }

    pub(crate) fn address(self, port: u16) -> String {
        format!("{}:{port}", self.ip())
    }

    pub(crate) fn ip(self) -> String {
        format!("10.23.0.{}", self.number())
    }

    fn mac(self) -> String {
        format!("02:00:00:00:00:{:02x}", self.number())
    }

    fn number(self) -> usize {
        match self {
            Self::Clients => 1,
            Self::Member(host) => 10 + host,
            Self::Store(host) => 20 + host,
            Self::Gateway(host) => 30 + host,
        }
    }
}

/// The packets to drop in one direction.
pub(crate) struct DropRule {
    pub(crate) from: Vec<Node>,
    pub(crate) to: Vec<Node>,
    /// A further condition, in the syntax of nftables.
    pub(crate) condition: String,
}

pub(crate) struct Network {
    servers: Vec<Node>,
    namespaces: BTreeMap<Node, File>,
}

impl Network {
    pub(crate) fn new(_: Isolated, servers: Vec<Node>) -> Self {
        let network = Self { servers, namespaces: BTreeMap::new() };
        ip("link add eth0 type bridge");
        network.configure(Node::Clients);
        network
    }

    /// Gives a server a new namespace, without the sockets of its previous one. Returns the command
    /// that runs a program in it.
    pub(crate) fn plug(&mut self, node: Node) -> Vec<String> {
        let (port, pid) = (node.name(), std::process::id());
        if self.namespaces.contains_key(&node) {
            ip(&format!("link delete {port}"));
        }
        let create = || {
            system::unshare().unwrap();
            ip(&format!("link add eth0 type veth peer name {port} netns {pid}"));
            self.configure(node);
            File::open("/proc/thread-self/ns/net").unwrap()
        };
        let namespace = std::thread::scope(|scope| scope.spawn(create).join().unwrap());
        ip(&format!("link set {port} master eth0 up"));
        let option = format!("-n/proc/{pid}/fd/{}", namespace.as_raw_fd());
        self.namespaces.insert(node, namespace);
        vec!["nsenter".to_owned(), option]
    }

    pub(crate) fn unplug(&self, nodes: &[Node]) {
        let line = |node: &Node| format!("link set {} nomaster\n", node.name());
        ip(&nodes.iter().map(line).collect::<String>());
    }

    /// Replaces all rules atomically.
    pub(crate) fn set_rules(&self, rules: &[DropRule]) {
        let set = |nodes: &[Node]| nodes.iter().map(|it| it.ip()).collect::<Vec<_>>().join(",");
        let line = |DropRule { from, to, condition }: &DropRule| {
            format!("ip saddr {{ {} }} ip daddr {{ {} }} {condition} drop\n", set(from), set(to))
        };
        let rules: String = rules.iter().map(line).collect();
        let script = format!(
            "add table bridge faults
             flush table bridge faults
             table bridge faults {{
                 chain to_clients {{ type filter hook input priority 0; {rules} }}
                 chain to_servers {{ type filter hook postrouting priority 0; {rules} }}
             }}\n"
        );
        system::run(Command::new("nft").args(["-f", "-"]), &script);
    }

    /// Configures the calling thread's namespace as that of `node`.
    fn configure(&self, node: Node) {
        let mut lines = vec![
            "link set lo up".to_owned(),
            format!("link set eth0 address {} up", node.mac()),
            format!("address add {}/24 dev eth0", node.ip()),
        ];
        for other in self.servers.iter().chain(&[Node::Clients]).filter(|it| **it != node) {
            lines.push(format!("neighbour replace {} lladdr {} dev eth0", other.ip(), other.mac()));
        }
        ip(&lines.join("\n"));
    }
}

fn ip(lines: &str) {
    system::run(Command::new("ip").args(["-batch", "-"]), lines);
}
