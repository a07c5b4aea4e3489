//! What a node (`quorate start`) does at its start, given its flags and its data directory.
//!
//! The node's process and the simulator both take these decisions from here.

use serde::{Deserialize, Serialize};

/// A node's relation to a cluster, as its data directory records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum NodeState {
    /// The node has not found a cluster yet.
    New,
    /// The node was told to found a cluster. A restart completes that.
    Founding,
    /// The node was told to found a cluster, but an existing one knows its address. It must not try
    /// again, because that cluster may be unreachable the next time.
    Refused,
    /// The node belongs to a cluster.
    Joined {
        /// The addresses that the cluster's placement members last had.
        members: Vec<String>,
    },
}

/// The flags that say how a node comes to belong to a cluster.
#[derive(Clone, Copy, Debug)]
pub struct StartFlags {
    /// `--init`
    pub init: bool,
    /// Whether `--join` is given.
    pub joins: bool,
}

/// The reason why a node could never belong to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagConflict {
    /// A new node has neither flag.
    NoCluster,
    /// A new node has both.
    InitAndJoin,
    /// The node has been refused as a founder, and has no `--join`.
    Refused,
}

impl NodeState {
    /// Checks the flags. `has_member` says whether the directory holds a placement member, as it
    /// does without any state if it was put together from separate processes.
    ///
    /// # Errors
    /// The flags contradict each other or the directory.
    pub fn check(&self, flags: StartFlags, has_member: bool) -> Result<(), FlagConflict> {
        match (self, flags.init, flags.joins) {
            (Self::New, false, false) if !has_member => Err(FlagConflict::NoCluster),
            (Self::New, true, true) => Err(FlagConflict::InitAndJoin),
            (Self::Refused, _, false) => Err(FlagConflict::Refused),
            (Self::New | Self::Founding | Self::Refused | Self::Joined { .. }, ..) => Ok(()),
        }
    }

    /// Returns whether this start would complete a founding that `--init` has begun, although the
    /// node now has a `--join` list, whose nodes have not been checked for a cluster.
    pub fn founds_despite_join(&self, had_join: bool, joins: bool) -> bool {
        *self == Self::Founding && joins && !had_join
    }

    /// Returns whether nothing shows that the node has ever belonged to a cluster. Only such a node
    /// obeys `--init` or `quorate init`.
    pub fn may_found(&self, has_store_id: bool) -> bool {
        *self == Self::New && !has_store_id
    }

    /// Returns whether the node runs a placement member that founds a cluster.
    pub fn is_founding(&self, had_store_id: bool) -> bool {
        *self == Self::Founding && !had_store_id
    }

    /// Returns the recorded addresses of placement's members.
    pub fn members(&self) -> &[String] {
        match self {
            Self::Joined { members } => members,
            Self::New | Self::Founding | Self::Refused => &[],
        }
    }
}

/// What the responses from its `--join` addresses mean for a node that has a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinVerdict<'a> {
    /// No address belongs to another cluster.
    Consistent,
    /// This address belongs to this other cluster, but may do so by its own fault: some address leads
    /// to the node's cluster, or used to.
    Doubtful(&'a str, u64),
    /// The flag names this other cluster.
    Contradicted(&'a str, u64),
}

/// Judges the cluster ids that some of the `join` addresses of a node in cluster `own` have reported.
/// `members` are the recorded addresses of its own placement members.
pub fn judge_join<'a>(
    own: u64,
    members: &[String],
    join: &[String],
    found: &'a [(String, u64)],
) -> JoinVerdict<'a> {
    let mut foreign = found.iter().filter(|(_, cluster)| ![0, own].contains(cluster));
    let leads_home =
        found.iter().any(|(_, it)| *it == own) || join.iter().any(|it| members.contains(it));
    match foreign.next() {
        None => JoinVerdict::Consistent,
        Some((address, cluster)) if leads_home => JoinVerdict::Doubtful(address, *cluster),
        Some((address, cluster)) => JoinVerdict::Contradicted(address, *cluster),
    }
}

/// Where an address leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locality {
    /// To the machine that dials it.
    Loopback,
    /// To this machine.
    Local,
    /// To another machine, or nowhere.
    Remote,
}

/// Returns one of the recorded `members` that could not reach a node which now advertises a loopback
/// address. `previous` is the address of its last start, and `join` names only other nodes.
pub fn stranded_member<'a>(
    previous: Option<&str>,
    members: &'a [String],
    join: &[String],
    locate: impl Fn(&str) -> Locality,
) -> Option<&'a str> {
    let is_loopback = |address: &str| locate(address) == Locality::Loopback;
    let do_all_move = !join.is_empty() && join.iter().all(|address| is_loopback(address));
    if do_all_move || previous.is_some_and(is_loopback) {
        return None;
    }
    members
        .iter()
        .map(String::as_str)
        .find(|it| Some(*it) != previous && locate(it) == Locality::Remote)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_on_one_machine_moves_to_loopback() {
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
        let locate = |address: &str| match address {
            "loopback" => Locality::Loopback,
            "here" => Locality::Local,
            _ => Locality::Remote,
        };
        for (previous, members, join, expected) in [
            (Some("a"), "a b", "", Some("b")),
            (Some("a"), "here b", "loopback b", Some("b")),
            (None, "here b", "b", Some("b")),
            (Some("a"), "a", "", None),
            (Some("a"), "a here loopback", "here", None),
            (Some("a"), "a b", "loopback", None),
            (Some("loopback"), "loopback b", "b", None),
        ] {
            let (members, join) = (list(members), list(join));
            assert_eq!(stranded_member(previous, &members, &join, locate), expected, "{members:?}");
        }
    }

    #[test]
    fn a_node_stops_only_if_its_join_flag_leads_nowhere_but_to_another_cluster() {
        use JoinVerdict::{Consistent, Contradicted, Doubtful};
        // The node is in cluster 1, and has recorded `a` as a member.
        for (join, found, expected) in [
            ("b,c", &[("b", 1), ("c", 0)][..], Consistent),
            ("b", &[("b", 2)], Contradicted("b", 2)),
            // A member that was emptied and has founded a cluster must not take the others down.
            ("a", &[("a", 2)], Doubtful("a", 2)),
            ("a,b", &[("b", 2)], Doubtful("b", 2)),
            ("b,c", &[("b", 2), ("c", 1)], Doubtful("b", 2)),
        ] {
            let join: Vec<String> = join.split(',').map(str::to_owned).collect();
            let found: Vec<_> = found.iter().map(|(at, id)| ((*at).to_owned(), *id)).collect();
            assert_eq!(judge_join(1, &["a".to_owned()], &join, &found), expected, "{join:?}");
        }
    }
}
