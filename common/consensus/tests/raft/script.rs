//! The interpreter of the Raft test scripts (`*.txt` in this directory).
//!
//! Each line is a command. The `=` lines after a command are the output expected from running the
//! cluster until it is idle, and `#` begins a comment. The last digit of a peer id is its node.
//! Requests are numbered from #1 in the output.
//!
//! ```text
//! option NAME=VALUE          before the first create
//! create rG 1,2,3 [on 1,2]   a fresh group with these voters
//! split rG 1,2,3 on N        like `create`, on node N only, which campaigns at once
//! destroy N rG
//! host N rG pK                        a peer that waits for its first snapshot
//! change N rG LIST [at VERSION]       the new members: 1,2l,3i,4d (voter, learner,
//!                                     incoming, demoting); VERSION defaults to the applied one
//! members rG                          the members that each node has applied
//! progress N rG                       the replication progress that a peer publishes
//! unapplied N rG                      each member's committed but unapplied entries
//! tick [COUNT] [on 1,2]      100 ms pass each time; these nodes tick and send heartbeats
//! advance MS                 time passes without ticks
//! clock MS · fresh rG        set placement's clock · show the closed timestamps
//! propose N rG TEXT…         each word is a command; `!word` suspends the lease,
//!                            `@N` has N bytes
//! fill N rG COUNT            COUNT commands, each in its own entry
//! read N rG · renew N rG · transfer N rG to M · unreachable N M
//! cut 1->2 … · cut 1-2 … · heal
//! stall N · persist N                 writes on N finish only at `persist`
//! stop N [keep COUNT] · restart N     unsynced writes beyond COUNT (default: 0) are lost
//! hold snapshots · take snapshots · send snapshots · lose snapshots · slow installs N · install N
//!                                     snapshots are held, generated, delivered or lost;
//!                                     a slow install finishes only at `install`
//! slow applying N · apply N           entries are applied only at `apply`
//! flow N                              ends `stall` and `slow applying`
//! quarantine N rG                     the state machine has found its data damaged
//! damage-log N rG                     the engine has found a damaged block in the log
//! copy-disk N · restore-disk N        the disk goes back to a copy, while N is stopped
//! no-support N                        N neither gives nor gets store support
//! manual · auto              step by hand · run until idle after each command
//! work N · deliver [1->2 …] · deliver-one 1->2 · drop 1->2 … · repeat 1->2
//!                                     `work` runs one iteration of N's Raft worker
//! lowest-match N rG                   the minimum match index that a peer publishes
//! keep rG awake · let rG sleep        prevent · allow quiescence
//! vouched N rG                        the closed timestamp of a quiescent replica
//! status rG · lease N rG · hold-lease N rG · holds N rG · log N rG · data N rG · trace on|off
//!                                     `hold-lease` saves the lease; `holds` rechecks it
//! ```

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::ControlFlow;

use quorate_consensus::api::RaftEvent;
use quorate_consensus::options::RaftOptions;
use quorate_consensus::worker::Lane;
use quorate_engine::{Cf, Engine, MemoryEngine, Reader, WriteBatch};
use quorate_proto::{NodeId, PeerId, RegionId};

use crate::cluster::Cluster;

pub(crate) fn run(name: &str) {
    let path = format!("{}/tests/raft/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let script = std::fs::read_to_string(&path).unwrap();
    let mut transcript = String::new();
    let mut runner = Runner::new();
    for line in script.lines() {
        if line.starts_with('=') {
            continue;
        }
        writeln!(transcript, "{line}").unwrap();
        let command = line.trim();
        if command.is_empty() || command.starts_with('#') {
            continue;
        }
        let words: Vec<&str> = command.split_whitespace().collect();
        runner.execute(&words);
        if !runner.manual {
            runner.cluster.settle();
        }
        for output in std::mem::take(&mut runner.cluster.output) {
            writeln!(transcript, "= {output}").unwrap();
        }
    }
    if std::env::var_os("QUORATE_REWRITE").is_some() {
        std::fs::write(&path, transcript).unwrap();
        return;
    }
    for (at, (actual, expected)) in transcript.lines().zip(script.lines()).enumerate() {
        assert_eq!(
            actual,
            expected,
            "{name}.txt:{}: actual (left) and expected (right) differ",
            at + 1
        );
    }
    assert_eq!(transcript.lines().count(), script.lines().count(), "{name}.txt: wrong length");
}

pub(crate) struct Runner {
    pub(crate) cluster: Cluster,
    manual: bool,
    copy: Option<MemoryEngine>,
}

fn copy_of(engine: &MemoryEngine) -> MemoryEngine {
    let (copy, mut batch) = (MemoryEngine::new(), WriteBatch::new());
    for cf in Cf::ALL {
        let visit = &mut |key: &[u8], value: &[u8]| {
            batch.put(cf, key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        };
        engine.scan_uncached(cf, b"", b"", visit).unwrap();
    }
    copy.write_synced(batch).unwrap();
    copy
}

fn group(word: &str) -> u64 {
    word.strip_prefix('r').unwrap().parse().unwrap()
}

fn number(word: &str) -> u64 {
    word.parse().unwrap()
}

fn nodes(list: &str) -> BTreeSet<u64> {
    list.split(',').map(number).collect()
}

/// Parses links: `1->2` is one direction, `1-2` both.
fn links(words: &[&str]) -> BTreeSet<(u64, u64)> {
    let mut links = BTreeSet::new();
    for word in words {
        if let Some((from, to)) = word.split_once("->") {
            links.insert((number(from), number(to)));
        } else {
            let (one, two) = word.split_once('-').unwrap();
            links.extend([(number(one), number(two)), (number(two), number(one))]);
        }
    }
    links
}

impl Runner {
    pub(crate) fn new() -> Self {
        Self { cluster: Cluster::new(RaftOptions::default()), manual: false, copy: None }
    }

    /// Runs commands that are separated by semicolons, for tests that assert on the state.
    pub(crate) fn play(&mut self, commands: &str) {
        for command in commands.split(';') {
            self.execute(&command.split_whitespace().collect::<Vec<_>>());
            self.cluster.settle();
        }
    }

    fn execute(&mut self, words: &[&str]) {
        let cluster = &mut self.cluster;
        match words {
            ["option", setting] => set(&mut cluster.options, setting),
            ["create", id, all, rest @ ..] => {
                let all = nodes(all);
                let on = if let ["on", on] = rest { nodes(on) } else { all.clone() };
                for node in on {
                    cluster.create(node, group(id), all.clone(), false);
                }
            }
            ["split", id, all, "on", node] => {
                cluster.create(number(node), group(id), nodes(all), true);
            }
            ["destroy", node, id] => {
                let (node, group) = (number(node), group(id));
                let hosted = cluster.host(node).groups.get(&group).map(|hosted| hosted.peer);
                let (group, peer) = (RegionId(group), PeerId(hosted.unwrap_or_default()));
                cluster.step(node, RaftEvent::Destroy { group, peer });
            }
            ["host", node, id, peer] => {
                let peer = number(peer.strip_prefix('p').unwrap());
                cluster.host_empty(number(node), group(id), peer);
            }
            ["change", node, id, list, rest @ ..] => {
                let version = if let ["at", version] = rest { Some(number(version)) } else { None };
                cluster.change_members(number(node), group(id), list, version);
            }
            ["members", id] => cluster.print_members(group(id)),
            ["progress", node, id] => cluster.print_progress(number(node), group(id)),
            ["unapplied", node, id] => cluster.print_unapplied(number(node), group(id)),
            ["lowest-match", node, id] => cluster.lowest_match(number(node), group(id)),
            ["keep", id, "awake"] => cluster.keep_awake(group(id), true),
            ["let", id, "sleep"] => cluster.keep_awake(group(id), false),
            ["tick", rest @ ..] => {
                let (count, rest) = match rest {
                    [count, rest @ ..] if *count != "on" => (number(count), rest),
                    rest => (1, rest),
                };
                let all: BTreeSet<u64> = cluster.hosts.keys().copied().collect();
                let on = if let ["on", on] = rest { nodes(on) } else { all };
                let on: Vec<u64> = on.into_iter().collect();
                for _ in 0..count {
                    cluster.tick(&on);
                    if !self.manual {
                        cluster.settle();
                    }
                }
            }
            ["advance", millis] => {
                cluster.now = cluster.now + std::time::Duration::from_millis(number(millis));
            }
            ["propose", node, id, texts @ ..] => {
                for text in texts {
                    let suspends = text.starts_with('!');
                    let long = text.strip_prefix('@').map(|size| "x".repeat(number(size) as usize));
                    let text = long.as_deref().unwrap_or(text);
                    cluster.propose(number(node), group(id), text, suspends);
                }
            }
            ["fill", node, id, count] => self.fill(number(node), group(id), number(count)),
            ["read", node, id] => {
                let token = cluster.next_token();
                cluster.step(number(node), RaftEvent::Read { group: RegionId(group(id)), token });
            }
            ["renew", node, id] => {
                cluster.step(number(node), RaftEvent::RenewLease { group: RegionId(group(id)) });
            }
            ["transfer", node, id, "to", to] => {
                let (group, to) = (RegionId(group(id)), NodeId(number(to)));
                cluster.step(number(node), RaftEvent::TransferLeader { group, to });
            }
            ["unreachable", node, other] => {
                cluster.step(number(node), RaftEvent::Unreachable { node: NodeId(number(other)) });
            }
            ["cut", which @ ..] => cluster.cuts.extend(links(which)),
            ["heal"] => cluster.cuts.clear(),
            ["stall", node] => cluster.host(number(node)).writes_slowly = true,
            ["persist", node] => cluster.resume(number(node), Lane::Log),
            ["apply", node] => cluster.resume(number(node), Lane::Machine),
            ["install", node] => cluster.resume(number(node), Lane::Install),
            ["flow", node] => {
                let host = cluster.host(number(node));
                (host.writes_slowly, host.applies_slowly) = (false, false);
                for lane in [Lane::Log, Lane::Machine, Lane::Install] {
                    cluster.resume(number(node), lane);
                }
            }
            ["stop", node] => cluster.stop(number(node), 0),
            ["stop", node, "keep", count] => cluster.stop(number(node), number(count) as usize),
            ["restart", node] => cluster.restart(number(node)),
            ["hold", "snapshots"] => cluster.holds_snapshots = true,
            ["take", "snapshots"] => cluster.take_snapshots(),
            ["send", "snapshots"] => cluster.send_snapshots(true),
            ["lose", "snapshots"] => cluster.send_snapshots(false),
            ["slow", "installs", node] => cluster.host(number(node)).installs_slowly = true,
            ["slow", "applying", node] => cluster.host(number(node)).applies_slowly = true,
            ["damage-log", node, id] => {
                cluster.step(number(node), RaftEvent::LogDamaged { group: RegionId(group(id)) });
            }
            ["quarantine", node, id] => {
                cluster.host(number(node)).groups[&group(id)].view.set_quarantined(true);
                cluster.step(number(node), RaftEvent::Wake { group: RegionId(group(id)) });
            }
            ["copy-disk", node] => self.copy = Some(copy_of(&cluster.host(number(node)).engine)),
            ["restore-disk", node] => cluster.host(number(node)).engine = self.copy.take().unwrap(),
            ["no-support", node] => cluster.host(number(node)).lacks_support = true,
            ["trace", switch] => cluster.trace_messages = *switch == "on",
            ["clock", millis] => cluster.time_ms = number(millis),
            ["fresh", id] => cluster.closed_timestamps(group(id)),
            ["vouched", node, id] => cluster.quiescent_closed_timestamp(number(node), group(id)),
            ["status", id] => cluster.print_status(group(id)),
            ["log", node, id] => {
                let words = match cluster.host(number(node)).log_extent(group(id)) {
                    (_, _, 0) => "empty".to_owned(),
                    (first, last, 1) if first == last => format!("i{first} alone"),
                    (first, last, count) => {
                        assert_eq!(last - first + 1, count as u64, "the log has a gap");
                        format!("i{first} to i{last}")
                    }
                };
                cluster.emit(words);
            }
            ["data", node, id] => {
                let commands =
                    cluster.host(number(node)).groups[&group(id)].applied.commands.join(" ");
                cluster.emit(commands);
            }
            [command @ ("lease" | "hold-lease" | "holds"), node, id] => {
                self.lease(command, number(node), group(id));
            }
            other => self.execute_manual(other),
        }
    }

    /// Proposes `count` commands and omits their results from the output.
    fn fill(&mut self, node: u64, group: u64, count: u64) {
        for number in 0..count {
            self.cluster.propose(node, group, &number.to_string(), false);
            self.cluster.settle();
        }
        self.cluster.output.retain(|message| !message.contains(" applied "));
    }

    fn lease(&mut self, command: &str, node: u64, id: u64) {
        let now = self.cluster.now;
        let hosted = self.cluster.host(node).groups.get_mut(&id).unwrap();
        let message = match command {
            "holds" => {
                let held = hosted.lease.is_some_and(|lease| hosted.view.still_holds(lease, now));
                if held { "still holds" } else { "does not hold any more" }
            }
            _ => {
                let lease = hosted.view.lease(now);
                if command == "hold-lease" {
                    hosted.lease = lease;
                }
                match lease {
                    Some(lease) if lease.should_renew => "valid, to be renewed",
                    Some(_) => "valid",
                    None => "no lease",
                }
            }
        };
        self.cluster.emit(message.to_owned());
    }

    fn execute_manual(&mut self, words: &[&str]) {
        let cluster = &mut self.cluster;
        match words {
            ["manual"] => self.manual = true,
            ["auto"] => self.manual = false,
            ["work", node] => {
                cluster.run_turn(number(node));
            }
            ["deliver"] => {
                cluster.deliver(|_, _| true);
            }
            ["deliver", which @ ..] => {
                let which = links(which);
                cluster.deliver(|from, to| which.contains(&(from, to)));
            }
            ["deliver-one", link] => {
                let link = links(&[link]).pop_first().unwrap();
                cluster.deliver_one(link);
            }
            ["drop", which @ ..] => {
                let which = links(which);
                cluster.in_flight.retain(|(from, to, _)| !which.contains(&(*from, *to)));
            }
            ["repeat", which @ ..] => {
                let which = links(which);
                let duplicates =
                    cluster.in_flight.iter().filter(|(from, to, _)| which.contains(&(*from, *to)));
                let duplicates: Vec<_> = duplicates.cloned().collect();
                cluster.in_flight.extend(duplicates);
            }
            other => panic!("unknown command {other:?}"),
        }
    }
}

fn set(options: &mut RaftOptions, setting: &str) {
    let (name, value) = setting.split_once('=').unwrap();
    let value = number(value);
    match name {
        "sleep_after_ticks" => options.sleep_after_ticks = value as u32,
        "max_pending" => options.max_pending = value as usize,
        "max_uncommitted_bytes" => options.max_uncommitted_bytes = value,
        "max_append_bytes" => options.max_append_bytes = value,
        "entry_bytes" => options.entry_bytes = value as usize,
        "truncate_entries" => options.truncate_entries = value,
        "truncate_bytes" => options.truncate_bytes = value,
        "max_log_entries" => options.max_log_entries = value,
        "max_log_bytes" => options.max_log_bytes = value,
        "request_timeout_ms" => options.request_timeout_ms = value,
        "wakes_per_tick" => options.wakes_per_tick = value as usize,
        other => panic!("unknown option {other}"),
    }
}
