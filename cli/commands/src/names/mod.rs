//! Turns names into subjects and back, for every command and the console
//! (`docs/design/health.md#names`).
//!
//! `resolve` defines what a name means. `render` has no rules of its own: it prints the first
//! spelling that resolves to the subject, so a printed name cannot mean another process.

mod render;
mod resolve;
#[cfg(test)]
mod tests;

use quorate_proto::identity::DEFAULT_NODE_PORT;
use quorate_proto::phrase::Subject;
use quorate_proto::wire::placement::{MemberStatus, NodeStatus, StatusResponse};
use quorate_proto::{NodeId, StoreId, store_state};
use quorate_server::listen;

pub use self::render::subjects_of;
pub use self::resolve::Intent;
pub(crate) use self::resolve::is_id;
use crate::settings::node_addresses::STORE_OFFSET;

/// The processes of a cluster, at one moment. The default knows none, and so deals only in ids.
#[derive(Clone, Debug, Default)]
pub struct Names {
    processes: Vec<Process>,
}

/// A node, a separate store or a separate placement member.
#[derive(Clone, Debug)]
struct Process {
    /// The store, or else the member.
    subject: Subject,
    /// The address of `subject`. Empty if another store has taken it.
    address: String,
    /// The address of the node, if this is one.
    node: Option<String>,
    /// The id and the name of the placement member, if there is one.
    member: Option<(NodeId, String)>,
    presence: Presence,
}

/// The strength of a process's claim to its address, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Presence {
    Removed,
    /// Another store has started at the address since. That store may have the lower id.
    Displaced,
    Silent,
    Running,
}

impl Names {
    /// Lists the processes of a status. `former` are the nodes that were removed or replaced.
    pub(crate) fn new(
        status: &StatusResponse,
        nodes: &[NodeStatus],
        former: &[NodeStatus],
    ) -> Self {
        let identify = |member: &MemberStatus| (NodeId(member.id), member.name.clone());
        let stores = status.stores.iter().filter_map(|entry| {
            let store = entry.store.as_ref()?;
            let node = nodes.iter().find(|node| node.store_id == store.id);
            let former = former.iter().find(|node| node.store_id == store.id);
            let member =
                node.and_then(|node| status.members.iter().find(|it| it.id == node.member_id));
            let presence = match entry.state.as_str() {
                state if state == store_state::LEFT || former.is_some() => Presence::Removed,
                _ if store.address.is_empty() => Presence::Displaced,
                store_state::JOINING | store_state::UP | store_state::LEAVING => Presence::Running,
                _ => Presence::Silent,
            };
            Some(Process {
                subject: Subject::Store(StoreId(store.id)),
                address: store.address.clone(),
                node: node.or(former).map(|node| node.address.clone()),
                member: member.map(identify),
                presence,
            })
        });
        let is_separate = |it: &&MemberStatus| nodes.iter().all(|node| node.member_id != it.id);
        let members = status.members.iter().filter(is_separate).map(|member| Process {
            subject: Subject::Member(NodeId(member.id)),
            address: member.address.clone(),
            node: None,
            member: Some(identify(member)),
            presence: if member.healthy { Presence::Running } else { Presence::Silent },
        });
        Self { processes: stores.chain(members).collect() }
    }

    /// Lists stores by their addresses, for use without placement. Any of them may be a node's.
    pub(crate) fn of_stores<'a>(stores: impl Iterator<Item = (StoreId, &'a str)>) -> Self {
        let processes = stores.map(|(id, address)| Process {
            subject: Subject::Store(id),
            address: address.to_owned(),
            node: with_port(address, |port| port.checked_sub(STORE_OFFSET)),
            member: None,
            presence: Presence::Silent,
        });
        Self { processes: processes.collect() }
    }

    /// Returns the subject in a `process` field of placement: a store's id or a member's name.
    pub(crate) fn subject(&self, process: &str) -> Option<Subject> {
        let store = crate::id::store_id(process).ok().filter(|_| process.starts_with('s'));
        let store = store.map(Subject::Store).filter(|store| self.get(*store).is_some());
        store.or_else(|| self.members_called(process).next())
    }

    fn members_called(&self, name: &str) -> impl Iterator<Item = Subject> {
        let members = self.processes.iter().filter_map(|it| it.member.as_ref());
        members.filter(move |it| it.1 == name).map(|it| Subject::Member(it.0))
    }

    fn get(&self, subject: Subject) -> Option<&Process> {
        self.processes.iter().find(|it| {
            it.subject == subject
                || it.member.as_ref().is_some_and(|member| Subject::Member(member.0) == subject)
        })
    }
}

/// Returns the address of the node `HOST` or `HOST:PORT`. Other text is returned as it is, for the
/// caller's check to quote.
pub(crate) fn node_address(name: &str) -> String {
    let name = name.trim();
    let name = name.strip_prefix("node/").unwrap_or(name);
    let address = format!("{name}:{DEFAULT_NODE_PORT}");
    let is_host = name.parse::<u64>().is_err() && listen::host_and_port(&address).is_ok();
    if is_host { address } else { name.to_owned() }
}

/// Returns the `HOST:PORT` of an address that may be written as a URL.
pub(crate) fn without_scheme(url: &str) -> String {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim().trim_end_matches('/').to_owned()
}

/// Returns the address of the store of the node at `address`.
pub(crate) fn store_address(address: &str) -> Option<String> {
    with_port(address, |port| port.checked_add(STORE_OFFSET))
}

fn with_port(address: &str, change: impl Fn(u16) -> Option<u16>) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    Some(format!("{host}:{}", change(port.parse().ok()?)?))
}
