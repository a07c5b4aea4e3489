//! Formats the state of nodes and messages for the output of the Raft test scripts.

use quorate_consensus::liveness::quorum_time;
use quorate_consensus::members::GroupMember;
use quorate_consensus::time::Instant;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, Role};

use crate::cluster::Cluster;
use crate::host::{Host, format_members};

impl Cluster {
    /// Prints the Raft configuration that each node has applied.
    pub(crate) fn print_members(&mut self, group: u64) {
        let hosts = self.hosts.iter().filter(|(_, host)| host.is_running);
        let line = |(node, host): (&u64, &Host)| {
            let hosted = host.groups.get(&group)?;
            let (version, members) =
                (hosted.applied.conf_ver, format_members(&hosted.applied.members));
            Some(match hosted.applied.members.is_empty() {
                true => format!("n{node} p{} waits", hosted.peer),
                false => format!("n{node} p{} version {version}: {members}", hosted.peer),
            })
        };
        let lines: Vec<String> = hosts.filter_map(line).collect();
        self.output.extend(lines);
    }

    /// Prints the other members' progress, and since when the leader has been unresponsive.
    pub(crate) fn print_progress(&mut self, node: u64, group: u64) {
        let now = self.now;
        let ago = |since: Instant| format!("silent for {} ms", now.since(since).as_millis());
        let view = self.hosts[&node].groups[&group].view.clone();
        let mut lines = Vec::new();
        match view.replication() {
            Some(replication) => {
                lines.push(format!("up to {}", replication.last_index));
                lines.extend(replication.peers.iter().map(|peer| {
                    let snapshot = if peer.needs_snapshot { ", gets a snapshot" } else { "" };
                    let silent = peer.unresponsive_since.map(ago).map(|ago| format!(", {ago}"));
                    let (id, matched) = (peer.peer, peer.matched);
                    format!("{id} has {matched}{snapshot}{}", silent.unwrap_or_default())
                }));
            }
            None => lines.push("settled".to_owned()),
        }
        lines
            .extend(view.unresponsive_since().map(|since| format!("its leader is {}", ago(since))));
        lines.extend(view.lost_quorum().map(|lost| {
            let silent: Vec<String> = lost.unreachable.iter().map(ToString::to_string).collect();
            format!("no quorum of {}: {} are silent", lost.voters, silent.join(", "))
        }));
        self.output.extend(lines);
    }

    /// Prints each member's committed but unapplied entries, as known to the leader.
    pub(crate) fn print_unapplied(&mut self, node: u64, group: u64) {
        let Some(replication) = self.hosts[&node].groups[&group].view.replication() else {
            return self.emit("settled".to_owned());
        };
        let lines = replication.peers.iter().map(|peer| match peer.applied {
            None => format!("{} does not report its applied index", peer.peer),
            Some(_) => format!("{} has {} not applied", peer.peer, replication.unapplied(peer)),
        });
        self.output.extend(lines);
    }

    /// Prints the minimum match index of the group, as known to the peer on `node`.
    pub(crate) fn lowest_match(&mut self, node: u64, group: u64) {
        let index = self.hosts[&node].groups[&group].view.lowest_match();
        self.output.push(format!("lowest match index {index}"));
    }

    /// Prevents or allows the group's quiescence on all nodes.
    pub(crate) fn keep_awake(&mut self, group: u64, awake: bool) {
        for host in self.hosts.values() {
            host.groups[&group].view.keep_awake(awake);
        }
    }

    /// Prints each replica's closed timestamp.
    pub(crate) fn closed_timestamps(&mut self, group: u64) {
        let running = self.hosts.iter().filter(|(_, host)| host.is_running);
        let hosted = running.filter_map(|(node, host)| Some((node, host.groups.get(&group)?)));
        let lines: Vec<String> = hosted
            .map(|(node, hosted)| match hosted.view.closed_timestamp().time_ms {
                0 => format!("n{node} has no closed timestamp"),
                time => format!("n{node} has closed timestamp {time}"),
            })
            .collect();
        self.output.extend(lines);
    }

    /// Prints the closed timestamp that a quiescent replica derives from node liveness heartbeats.
    pub(crate) fn quiescent_closed_timestamp(&mut self, node: u64, group: u64) {
        let host = &self.hosts[&node];
        let hosted = &host.groups[&group];
        let is_voter = |member: &&GroupMember| member.role == Role::Voter;
        let voters = hosted.applied.members.iter().filter(is_voter);
        let voters: Vec<NodeId> = voters.map(|member| member.node).collect();
        let (_, quiesced) = hosted.view.staleness();
        let proof = host.liveness.proof(quiesced);
        let text = match proof.map_or(0, |proof| quorum_time(&proof.times, &voters)) {
            0 => "not confirmed".to_owned(),
            time => format!("closed timestamp {time}"),
        };
        self.emit(text);
    }

    pub(crate) fn print_status(&mut self, group: u64) {
        let mut lines = Vec::new();
        for (node, host) in &self.hosts {
            if !host.is_running {
                lines.push(format!("n{node} is down"));
                continue;
            }
            let Some(hosted) = host.groups.get(&group) else { continue };
            let view = &hosted.view;
            let leader = view.leader().map_or("none".to_owned(), |peer: PeerId| peer.to_string());
            let asleep = if view.is_quiescent() { " asleep" } else { "" };
            let (term, committed, applied) = (view.term(), view.committed(), view.applied());
            lines.push(format!(
                "n{node} term {term} leader {leader} committed {committed} applied {applied}{asleep}"
            ));
        }
        self.output.extend(lines);
    }
}

pub(crate) fn abbreviate(command: &str) -> &str {
    if command.len() > 30 { "<long command>" } else { command }
}

/// Formats a message on one line.
pub(crate) fn describe(envelope: &Envelope) -> String {
    let kinds = [
        (3, "append"),
        (4, "append-answer"),
        (5, "vote?"),
        (6, "vote"),
        (7, "snapshot"),
        (8, "heartbeat"),
        (9, "heartbeat-answer"),
        (14, "timeout-now"),
        (15, "read-index?"),
        (16, "read-index"),
        (17, "pre-vote?"),
        (18, "pre-vote"),
        (100, "hibernate"),
        (101, "hibernate-ack"),
        (102, "wake"),
    ];
    let kind = kinds.iter().find(|(number, _)| *number == envelope.kind).unwrap().1;
    let kind = if envelope.kind == 101 && envelope.index == 0 { "leader?" } else { kind };
    let mut message = format!("r{} {kind} t{}", envelope.group, envelope.term);
    if envelope.reject {
        message += " rejected";
    }
    if matches!(envelope.kind, 3 | 4) {
        message += &format!(" after {}/{}", envelope.index, envelope.log_term);
        if !envelope.entries.is_empty() {
            message += &format!(" +{}", envelope.entries.len());
        }
    }
    if !envelope.context.is_empty() {
        message += " with context";
    }
    message
}
