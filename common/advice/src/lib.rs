//! The advice about failed, full, new and leaving processes (`docs/design/health.md#advice`).
//!
//! The status, the console, refusals and logs take this wording from here. An [`Advice`] is built
//! only when its command would be accepted, which is the caller's duty. The operator test follows
//! these texts on real processes.
//!
//! Advice on recovery is also worded in placement, where it finds the problem: for a region without
//! a quorum, a damaged member, and a member that has lost its directory.

use std::fmt;

use quorate_proto::identity::DEFAULT_NODE_PORT;
use quorate_proto::phrase::Subject;
use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION};
use quorate_proto::{NodeId, StoreId};

/// What to do in some condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// When it applies, as the start of a sentence. Empty if it always does.
    pub condition: String,
    /// What to do. If there is a command, this leads up to it.
    pub action: String,
    /// The command. Words in capitals stand for values that only the operator knows.
    pub command: Option<String>,
    /// The processes that the advice is about.
    pub subjects: Vec<Subject>,
}

impl Advice {
    fn new(action: impl Into<String>) -> Self {
        Self {
            condition: String::new(),
            action: action.into(),
            command: None,
            subjects: Vec::new(),
        }
    }

    fn with_command(action: impl Into<String>, arguments: impl fmt::Display) -> Self {
        Self { command: Some(format!("quorate {arguments}")), ..Self::new(action) }
    }

    /// Sets the processes that the advice is about.
    #[must_use]
    pub fn about(self, subjects: impl IntoIterator<Item = Subject>) -> Self {
        Self { subjects: subjects.into_iter().collect(), ..self }
    }

    /// Restricts the advice to a condition, such as `if db1 is lost for good`.
    #[must_use]
    pub fn when(self, condition: impl Into<String>) -> Self {
        Self { condition: condition.into(), ..self }
    }

    /// Adds labels, each `KEY=VALUE`, to a command that starts a node or a store.
    #[must_use]
    pub fn with_labels(mut self, labels: &[String]) -> Self {
        if let Some(command) = self.command.as_mut().filter(|_| !labels.is_empty()) {
            *command += &format!(" --labels {}", labels.join(","));
        }
        self
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.condition.is_empty() {
            write!(f, "{}, ", self.condition)?;
        }
        f.write_str(&self.action)?;
        self.command.iter().try_for_each(|command| write!(f, " `{command}`"))
    }
}

/// Returns the name of the node at `address`: its host, and its port unless that is the default.
pub fn node_name(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if port.parse() == Ok(DEFAULT_NODE_PORT) => host,
        Some(_) | None => address,
    }
}

/// Returns the condition that a process is permanently lost.
pub fn if_lost(name: &str) -> String {
    format!("if {name} is lost for good")
}

/// Advises to start a process again.
pub fn restart(name: &str, address: &str) -> Advice {
    Advice::new(match node_name(address) == name {
        true => format!("start {name} again"),
        false => format!("start {name} at {address} again"),
    })
}

/// Advises to wait for something that placement does by itself.
pub fn wait_for(what: impl fmt::Display) -> Advice {
    Advice::new(format!("wait for {what}"))
}

/// Advises to deal with the cluster's other problems first.
pub fn resolve_problems() -> Advice {
    Advice::with_command("follow the advice of", "status")
}

/// Advises to reset etcd's API, which gateways have stopped for `reason`.
pub fn reset_etcd(reason: &str) -> Advice {
    let action = format!(
        "etcd's API is stopped ({reason}): once no restore or recovery is in progress, run"
    );
    Advice::with_command(action, "etcd reset")
}

/// Advises to remove a dead node. `name` is its name, or its store's id.
pub fn remove_dead_node(name: &str) -> Advice {
    Advice::with_command("run", format_args!("node remove {name} --dead"))
}

/// Advises to remove a dead store that is a process of its own.
pub fn remove_dead_store(store: &str) -> Advice {
    Advice::with_command("run", format_args!("store remove {store} --dead"))
}

/// Advises to give the vote of a placement member to a learner that has taken its address.
pub fn replace_member(old: u64, new: u64) -> Advice {
    Advice::with_command(
        "run",
        format_args!("member replace placement/{old} --with placement/{new}"),
    )
    .about([old, new].map(|id| Subject::Member(NodeId(id))))
}

/// Advises to remove the learners whose purpose is unknown.
pub fn prune_learners(count: u64) -> Advice {
    let learners = quorate_proto::text::plural(count, "learner");
    Advice::with_command("run", "member prune")
        .when(format!("to remove {learners} of unknown purpose that no rule needs"))
}

/// Advises to raise a cluster from `version`, at which the stores of this release do not serve.
pub fn raise_to_floor(version: u32) -> Advice {
    let action = format!("let all processes run {FLOOR_RELEASE}, and run");
    Advice::with_command(action, format_args!("settings set cluster_version={FLOOR_VERSION}")).when(
        format!(
            "before any process is restarted on this command's release, whose stores wait instead \
             of serving at cluster version {version}"
        ),
    )
}

/// Advises to extend the placement rules that miss transactional keys.
pub fn correct_rules() -> Advice {
    Advice::with_command("run", "settings correct-rules")
        .when("to move the missed keys under their rules")
}

/// Advises to remove one of three nodes. `is_id_a_host` says that some host is spelled like its id.
pub fn shrink(store: StoreId, is_id_a_host: bool, is_dead: bool) -> Advice {
    let id = if is_id_a_host { format!("store/{}", store.0) } else { store.to_string() };
    let dead = if is_dead { " --dead" } else { "" };
    Advice::with_command("run", format_args!("node remove {id}{dead} --shrink"))
        .about([store.into()])
}

/// The flags that give a store or a placement member its certificates.
pub const TLS_FILE_FLAGS: &str = "--tls-ca FILE --tls-cert FILE --tls-key FILE";

/// How the processes of a cluster connect, which decides the flags of a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// They have certificates.
    Tls,
    /// They use plaintext beyond loopback.
    Insecure,
    /// They use plaintext on loopback.
    Loopback,
}

impl Transport {
    /// Returns the flags of a new process, after a space. `tls_flags` name its certificates.
    pub fn flags(self, tls_flags: &str) -> String {
        match self {
            Self::Tls => format!(" {tls_flags}"),
            Self::Insecure => " --insecure".to_owned(),
            Self::Loopback => String::new(),
        }
    }
}

/// Advises to add nodes. `what` says how many and which, such as `2 nodes`.
pub fn add_nodes(what: &str, seeds: &[&str], transport: Transport) -> Advice {
    let tls = transport.flags("--tls-dir DIR");
    let arguments = format!("start --advertise HOST --join {}{tls}", seeds.join(","));
    Advice::with_command(format!("add {what} with"), arguments)
}

/// Advises to add stores that are processes of their own.
pub fn add_stores(what: &str, members: &[&str], transport: Transport) -> Advice {
    let tls = transport.flags(TLS_FILE_FLAGS);
    let arguments = format!("store --listen HOST:PORT --placement {}{tls}", members.join(","));
    Advice::with_command(format!("add {what} with"), arguments)
}

/// Advises to change the number of voters of each region.
pub fn set_replicas(replicas: usize) -> Advice {
    Advice::with_command("run", format_args!("settings set replicas={replicas}"))
}

/// Advises to accept fewer voters of each region.
pub fn lower_replicas(replicas: usize) -> Advice {
    Advice::with_command("run", format_args!("settings set --yes replicas={replicas}"))
}

/// Advises to change the placement rules that give their keys fewer voters.
pub fn raise_rules(voters: usize) -> Advice {
    Advice::new(format!(
        "change `placement.rules`, so that no keys have fewer than {voters} voters"
    ))
}

/// Advises to give a running node or store these labels.
pub fn relabel(name: &str, labels: &[String]) -> Advice {
    Advice::new(format!("restart {name} with `--labels {}`", labels.join(",")))
}

/// Advises to make zones a failure domain.
pub fn spread_over_zones() -> Advice {
    Advice::with_command(
        "add `zone` to `placement.levels`, or run",
        "settings reset placement.levels",
    )
}

/// Advises to change the placement rules that keep a majority in one zone.
pub fn widen_rules() -> Advice {
    Advice::new("change `placement.rules` or add matching stores, so that voters span three zones")
}

/// Advises to move placement members that are processes of their own.
pub fn spread_members() -> Advice {
    Advice::new("add or replace placement members, so that no zone has a majority of them")
}

/// Advises to replace a loopback address in a cluster of several machines.
pub fn leave_loopback(name: &str) -> Advice {
    Advice::new(format!(
        "correct `advertise` and `listen` of {name}: other machines cannot reach a loopback address"
    ))
}

/// Advises to make room on a full disk.
pub fn free_space(name: &str) -> Advice {
    Advice::new(format!("free space on {name}, or grow its disk"))
}

/// Advises to repair the network between running processes.
pub fn check_network(names: &[String]) -> Advice {
    Advice::new(format!("check the firewalls, routes and MTU between {}", names.join(", ")))
}

/// Advises to plan an unsafe recovery. No majority of some region may be known to run.
pub fn plan_recovery(lost: &[String]) -> Advice {
    let arguments = format!("recover plan --lost {}", lost.join(","));
    Advice::with_command("see what a recovery would lose with", arguments)
}

/// Advises to replace a node's data directory. Without `--init`, the node cannot found a cluster,
/// even if all others are unreachable.
pub fn rejoin_empty(dir: &str, members: &[String]) -> Advice {
    let members = if members.is_empty() { "HOST".to_owned() } else { members.join(",") };
    Advice::new(format!("move {dir} away, and start with `--join {members}` and without `--init`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_reads_as_a_sentence() {
        assert_eq!(
            remove_dead_node("db1").when(if_lost("db1")).to_string(),
            "if db1 is lost for good, run `quorate node remove db1 --dead`"
        );
        assert_eq!(restart("db1", "db1:2379").to_string(), "start db1 again");
        assert_eq!(restart("s2", "db1:20160").to_string(), "start s2 at db1:20160 again");
    }

    #[test]
    fn a_name_omits_only_the_default_port() {
        let names = ["db1:2379", "db1:12379", "[::1]:2379"].map(node_name);
        assert_eq!(names, ["db1", "db1:12379", "[::1]"]);
    }
}
