//! Decides what a name means.
//!
//! An id means its process. An address means the process that runs there, or ran there last. A host
//! means its node on the default port, or else its only process.

use quorate_proto::phrase::Subject;
use quorate_proto::{NodeId, StoreId};

use super::{Names, Presence, Process, node_address, store_address};
use crate::exit::{CliFailure, CliResult};
use crate::id;

/// What a command does to the process that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Nothing is lost. A name that several processes have had means the running one.
    Operate,
    /// Data or a membership is given up. Such a name is refused.
    Destroy,
}

/// Returns whether `text` can be resolved without knowing the cluster.
pub(crate) fn is_id(text: &str, intent: Intent) -> bool {
    let may_be_host = text.starts_with('s') && !text.contains('/');
    (store_id(text).is_some() && !(may_be_host && intent == Intent::Destroy))
        || (member_id(text).is_some() && seat_holder(text).is_some())
}

/// Returns whether `text` is written as a placement member, and not as its node.
pub(super) fn is_member_name(text: &str) -> bool {
    seat_holder(text).is_some() || member_id(text).is_some()
}

/// Parses `2`, `s2` or `store/2`.
pub(super) fn store_id(text: &str) -> Option<StoreId> {
    id::store_id(text.strip_prefix("store/").unwrap_or(text)).ok()
}

/// Parses `placement/2` or `placement-2`.
pub(super) fn member_id(text: &str) -> Option<NodeId> {
    id::number(text.strip_prefix("placement")?.strip_prefix(['/', '-'])?, 'm').map(NodeId)
}

/// Returns the `db1` of `placement/db1` or `placement on db1`.
fn seat_holder(text: &str) -> Option<&str> {
    text.strip_prefix("placement/").or_else(|| text.strip_prefix("placement on "))
}

impl Names {
    /// Resolves an argument that must be a store. An id need not exist. It wins over a host that
    /// is spelled like it, unless the intent is to destroy.
    ///
    /// # Errors
    /// The name is unknown or ambiguous.
    pub fn store(&self, text: &str, intent: Intent) -> CliResult<StoreId> {
        if let Some(store) = store_id(text) {
            return self.check_id(text, store.into(), intent).map(|()| store);
        }
        match self.only(text, intent)?.map(|process| process.subject) {
            Some(Subject::Store(store)) if !is_member_name(text) => Ok(store),
            Some(Subject::Store(_) | Subject::Member(_)) | None => Err(CliFailure::error(format!(
                "a store is written as 2, s2 or its node's name, and {text:?} does not name one: \
                 see `quorate status`"
            ))),
        }
    }

    /// Resolves a lost store, among the `fenced` ones if no store here has that name.
    pub(crate) fn lost_store(&self, text: &str, fenced: &Self) -> CliResult<StoreId> {
        let found = self.candidates(text, Intent::Destroy);
        let is_known = found.iter().any(|it| matches!(it.subject, Subject::Store(_)));
        let names = if is_known { self } else { fenced };
        names.store(text, Intent::Destroy)
    }

    /// Returns the stores that have or had the address that `text` stands for, or none for an id.
    pub(crate) fn stores_ever_at(&self, text: &str) -> Vec<StoreId> {
        if store_id(text).is_some() {
            return Vec::new();
        }
        let mut found = self.at(text);
        // A host alone stands for a process on another port only if it is the only one there.
        if found.is_empty()
            && let [only] = self.located(text, Intent::Operate)[..]
        {
            found = self.at(only.node.as_ref().unwrap_or(&only.address));
        }
        let stores = found.into_iter().filter_map(|process| match process.subject {
            Subject::Store(store) => Some(store),
            Subject::Member(_) => None,
        });
        stores.collect()
    }

    /// Like [`Self::store`], for an argument that is usually a host, so that no id wins over one.
    pub(crate) fn node(&self, text: &str, intent: Intent) -> CliResult<StoreId> {
        match self.process(text, intent)? {
            Subject::Store(store) if !is_member_name(text) => Ok(store),
            Subject::Store(_) | Subject::Member(_) => Err(CliFailure::error(format!(
                "{text:?} names a placement member, not a node: see `quorate node list`"
            ))),
        }
    }

    /// Like [`Self::store`], for a placement member.
    pub(crate) fn member(&self, text: &str, intent: Intent) -> CliResult<NodeId> {
        if let Some(member) = self.numbered_member(text).or_else(|| text.parse().ok().map(NodeId)) {
            return self.check_id(text, Subject::Member(member), intent).map(|()| member);
        }
        // `m4` is short for `placement/4`, unless a host has that name.
        if let Some(member) = id::number(text, 'm').map(NodeId) {
            self.check_id(text, Subject::Member(member), intent)?;
            if self.candidates(text, intent).is_empty() {
                return Ok(member);
            }
        }
        let subject = self.process(text, intent)?;
        self.get(subject).and_then(|it| it.member.as_ref()).map(|it| it.0).ok_or_else(|| {
            let name = self.name(subject);
            CliFailure::error(format!("{name} has no placement seat: see `quorate status`"))
        })
    }

    /// Resolves an argument that may be a store or a member. A node's name means its store. The id
    /// of a member wins over another member's name.
    pub(crate) fn server(&self, text: &str) -> CliResult<Subject> {
        let member = member_id(text).map(Subject::Member);
        if let Some(member) = member.filter(|member| self.get(*member).is_some()) {
            return Ok(member);
        }
        match store_id(text) {
            Some(store) => Ok(Subject::Store(store)),
            None if is_member_name(text) => self.member(text, Intent::Operate).map(Subject::Member),
            None => self.process(text, Intent::Operate),
        }
    }

    /// Resolves the name of a whole process. Returns its store, unless it is a separate member.
    ///
    /// # Errors
    /// The name is unknown or ambiguous, as is one that is both a node's host and another's id.
    pub(crate) fn process(&self, text: &str, intent: Intent) -> CliResult<Subject> {
        self.only(text, intent)?.map(|process| process.subject).ok_or_else(|| {
            CliFailure::error(format!(
                "{text:?} does not name a node, and there is no store or placement member of that \
                 name: write HOST, HOST:PORT, s2 or placement/2, as `quorate status` and \
                 `quorate node list` show them"
            ))
        })
    }

    /// Parses a member's id. `placement-2` is only a default name, which another member may have.
    fn numbered_member(&self, text: &str) -> Option<NodeId> {
        member_id(text).filter(|_| self.members_called(text).next().is_none())
    }

    /// Refuses to destroy `id` if `text`, which spells it, is also the host of another node.
    fn check_id(&self, text: &str, id: Subject, intent: Intent) -> CliResult {
        let (Some(process), Intent::Destroy) = (self.get(id), intent) else { return Ok(()) };
        let mut found = self.located(text, intent);
        found.retain(|it| it.node.is_some() && it.subject != process.subject);
        found.insert(0, process);
        self.only_of(text, &found).map(drop)
    }

    fn only(&self, text: &str, intent: Intent) -> CliResult<Option<&Process>> {
        self.only_of(text, &self.candidates(text, intent))
    }

    fn only_of<'a>(&self, text: &str, found: &[&'a Process]) -> CliResult<Option<&'a Process>> {
        if found.len() <= 1 {
            return Ok(found.first().copied());
        }
        let choices: Vec<String> = found.iter().map(|process| self.describe(process)).collect();
        Err(CliFailure::error(format!(
            "{text:?} is ambiguous; write one of these ids: {}",
            choices.join(", ")
        )))
    }

    /// Returns the processes that `text` may mean.
    pub(super) fn candidates(&self, text: &str, intent: Intent) -> Vec<&Process> {
        let text = seat_holder(text).filter(|_| member_id(text).is_none()).unwrap_or(text);
        let (is_host, text) = text.strip_prefix("node/").map_or((false, text), |it| (true, it));
        if let Some(name) = text.strip_prefix("former ") {
            return self.predecessors(name);
        }
        let member = match intent {
            Intent::Operate => self.numbered_member(text),
            // Placement's messages write the id as `placement-2`, whichever member has that name.
            Intent::Destroy => member_id(text),
        };
        let ids = [store_id(text).map(Subject::Store), member.map(Subject::Member)];
        let ids = ids.into_iter().flatten().chain(self.members_called(text));
        let by_id: Vec<&Process> = ids.filter_map(|id| self.get(id)).collect();
        let mut found = self.located(text, intent);
        if !by_id.is_empty() && (!is_host || found.is_empty()) {
            // Only nodes are shown under their hosts.
            found.retain(|it| it.node.is_some());
            found.extend(by_id);
        }
        found.sort_by_key(|it| it.subject);
        found.dedup_by_key(|it| it.subject);
        found
    }

    /// Returns the processes that a host or an address may mean.
    fn located(&self, name: &str, intent: Intent) -> Vec<&Process> {
        let (mut exact, removed) = present_and_removed(self.at(name));
        let (mut on_host, removed_on_host) =
            present_and_removed(self.processes.iter().filter(|it| it.is_on(name)));
        let claim = |it: &Process| (it.presence, it.node.is_some());
        match (exact.iter().map(|it| claim(it)).max(), intent) {
            (Some(_), Intent::Destroy) => exact,
            (Some(best), Intent::Operate) => {
                exact.retain(|it| claim(it) == best);
                if best.0 != Presence::Running {
                    // The machine may have restarted on another port.
                    exact.extend(on_host.iter().filter(|it| it.presence == Presence::Running));
                }
                exact
            }
            (None, _) if on_host.is_empty() => {
                Vec::from_iter(removed.last().or(removed_on_host.last()).copied())
            }
            (None, _) => {
                if on_host.iter().any(|it| it.node.is_some()) {
                    on_host.retain(|it| it.node.is_some() || it.presence == Presence::Running);
                }
                match intent {
                    // A repeated removal must not go on to the next node of that host.
                    Intent::Destroy => on_host.extend(removed),
                    Intent::Operate if on_host.iter().any(|it| it.presence >= Presence::Silent) => {
                        on_host.retain(|it| it.presence >= Presence::Silent);
                    }
                    Intent::Operate => {}
                }
                on_host
            }
        }
    }

    /// Returns the nodes that have lost a name to another.
    fn predecessors(&self, name: &str) -> Vec<&Process> {
        let nodes = self.at(name).into_iter().filter(|it| it.node.is_some());
        let (present, removed) =
            present_and_removed(nodes.filter(|it| it.presence <= Presence::Displaced));
        if present.is_empty() { removed } else { present }
    }

    /// Returns all processes that have or had the address `name`, or that of the node `name`.
    fn at(&self, name: &str) -> Vec<&Process> {
        let address = node_address(name);
        let store = store_address(&address).unwrap_or_default();
        // A node that moves registers its store's address before its own.
        let is_node =
            |it: &Process| it.node.iter().any(|at| same(at, &address) || same(&it.address, &store));
        let own = if self.processes.iter().any(is_node) { address.as_str() } else { name };
        self.processes.iter().filter(|it| is_node(it) || same(&it.address, own)).collect()
    }
}

impl Process {
    fn is_on(&self, host: &str) -> bool {
        let mut addresses = self.node.iter().chain([&self.address]);
        addresses.any(|address| address.rsplit_once(':').is_some_and(|it| same(it.0, host)))
    }
}

fn present_and_removed<'a>(
    all: impl IntoIterator<Item = &'a Process>,
) -> (Vec<&'a Process>, Vec<&'a Process>) {
    all.into_iter().partition(|it| it.presence != Presence::Removed)
}

fn same(one: &str, other: &str) -> bool {
    !one.is_empty() && one.eq_ignore_ascii_case(other)
}
