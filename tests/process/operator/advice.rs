//! Follows the advice that the product prints, as text. The operator adds only what it alone knows:
//! which machines are lost, their zones, and the address of a new one.

use quorate_test_support::until;
use serde_json::Value;

use super::fleet::{Fleet, TIMEOUT, ZONES};

const FOR_ZONES: &str = "to survive the loss of a zone";

/// Returns the arguments of the last command in a message.
fn command_in(text: &str) -> Option<&str> {
    text.rsplit_once("`quorate ")?.1.split('`').next()
}

/// Returns the value of the last `--join` in a message.
fn join_in(text: &str) -> &str {
    let (_, rest) = text.rsplit_once("--join ").unwrap_or_else(|| panic!("no --join: {text}"));
    rest.split([' ', '`']).next().unwrap()
}

fn advice_in(status: &Value) -> impl Iterator<Item = &str> {
    status["advice"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Looks up the address of a separate store whose disk is full in the table of stores.
fn with_address(advice: &str, status: &Value) -> String {
    let name = advice.strip_prefix("free space on ").and_then(|rest| rest.split(',').next());
    let mut stores = status["stores"].as_array().into_iter().flatten();
    let store = name.and_then(|name| stores.find(|it| it["store"] == name));
    store.map_or(advice.to_owned(), |it| format!("{advice} ({})", it["address"]))
}

impl Fleet {
    /// Follows the advice of `status` and of exiting nodes until the cluster has settled.
    pub(super) fn follow_advice(&mut self) {
        until("the cluster is healthy", TIMEOUT, || {
            self.follow_last_words();
            self.follow_waiting_nodes();
            let status = self.status()?;
            // Advice to grow is no repair.
            let is_small = self.running().len() < 3;
            let mut repairs = advice_in(&status).take_while(|it| {
                !it.starts_with("to survive") || (it.starts_with(FOR_ZONES) && !is_small)
            });
            if repairs.any(|line| self.follow(&with_address(line, &status))) {
                return Err(status.to_string());
            }
            let nodes =
                self.running().into_iter().filter(|it| self.machines[*it].is_node()).count();
            let is_complete = status["nodes"].as_array().is_some_and(|it| it.len() == nodes);
            let tolerance = status["survives_node_failures"].as_u64();
            let wanted =
                status["replicas"].as_u64().map(|it| it.min(self.running().len() as u64 - 1) / 2);
            let is_settled = status["health"] == "HEALTHY"
                && status["moving"] == 0
                && is_complete
                && status["survives_zone_loss"] == !is_small
                && (is_small || !status["zone_warnings"].to_string().contains("no zone label"))
                && tolerance.or(status["survives_store_failures"].as_u64()) >= wanted;
            if is_settled { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Takes the first step that `status` names for surviving one more failure.
    pub(super) fn grow_as_advised(&mut self) {
        until("the status advises a step", TIMEOUT, || {
            let status = self.status()?;
            let has_followed = advice_in(&status)
                .filter(|it| !it.starts_with(FOR_ZONES))
                .any(|line| self.follow(line));
            if has_followed { Ok(()) } else { Err(status.to_string()) }
        });
        self.follow_advice();
    }

    /// Removes a node. If that is refused, follows the command in the refusal, and repeats it.
    pub(super) fn remove(&mut self, number: usize) {
        let line = format!("node remove {} --yes", self.machines[number].address);
        let mut output = self.quorate(&line);
        if output.code != 0 {
            let command = command_in(&output.stderr).unwrap_or_else(|| panic!("{output:?}"));
            output = self.quorate(command).with_code(0);
            output.stderr += &self.quorate(&line).with_code(0).stderr;
        }
        if self.in_zone(self.machines[number].zone) == [number] {
            assert!(output.stderr.contains("will not survive the loss of a zone"), "{output:?}");
        }
        let machine = &mut self.machines[number];
        assert!(machine.processes[0].wait_for_exit(TIMEOUT).success());
        machine.is_gone = true;
    }

    /// Acts on one piece of advice. Returns false if it does not apply, or says to wait.
    fn follow(&mut self, advice: &str) -> bool {
        let subject = advice.split('`').next().unwrap();
        if let Some((_, labels)) = advice.split_once("with `--labels ") {
            let mut running = self.running().into_iter();
            let number = running.find(|it| self.machines[*it].is_named_in(subject)).unwrap();
            let labels = labels.trim_end_matches('`').replace("ZONE", self.machines[number].zone);
            self.stop_when_safe(number);
            self.machines[number].serve_with(&[format!("--labels={labels}")]);
            return true;
        }
        let named = self.machines.iter_mut().find(|machine| machine.is_named_in(subject));
        // A former node is a data directory that the operator has given up.
        let is_lost =
            subject.contains("former ") || named.as_ref().is_some_and(|machine| machine.is_gone);
        match (named, command_in(advice)) {
            (_, Some(_)) if advice.contains("lost for good") && !is_lost => return false,
            (_, Some(_)) if advice.starts_with("only if") => return false,
            (_, Some(command)) => match command.strip_prefix("start --advertise HOST ") {
                Some(flags) => {
                    assert!(flags.contains("--labels zone="), "{advice}");
                    let present = self.addresses();
                    let is_present = |seed: &str| present.iter().any(|it| it == seed);
                    assert!(join_in(flags).split(',').all(is_present), "{advice}: {present:?}");
                    let advised =
                        ZONES.into_iter().find(|it| flags.contains(&format!("zone={it}")));
                    let smallest = ZONES.into_iter().min_by_key(|it| self.in_zone(it).len());
                    let zone = advised.or(smallest).unwrap();
                    let flags = flags.split(' ').map(|word| word.replace("ZONE", zone));
                    self.add_node(zone, &Vec::from_iter(flags));
                }
                None => drop(self.quorate(command).with_code(0)),
            },
            (Some(machine), None) if advice.starts_with("start ") && !is_lost => machine.start(),
            (Some(machine), None) if advice.starts_with("free space") => machine.disk.free(),
            (_, None) => return false,
        }
        eprintln!("followed: {advice}");
        true
    }

    /// Follows the warning of each emptied node whose `--join` names only machines that are gone.
    fn follow_waiting_nodes(&mut self) {
        let (join, addresses) = (self.join_flag(), self.addresses());
        for machine in self.machines.iter_mut().filter(|it| it.is_node() && !it.is_gone) {
            let (log, flags) = (machine.processes[0].log_text(), machine.flags.join(" "));
            let recent = log.rsplit("serving as").next().unwrap_or_default();
            let are_gone = addresses.iter().all(|it| *it == machine.address || !flags.contains(it));
            if are_gone && recent.contains("restart with a running one in --join") {
                machine.kill();
                machine.set_node_flags(&[join.clone(), machine.labels()]);
                machine.start();
            }
        }
    }

    /// Follows the message of each node that has exited by itself.
    fn follow_last_words(&mut self) {
        let (any_host, present) = (self.join_flag(), self.addresses());
        let known = Vec::from_iter(self.machines.iter().map(|it| it.address.clone()));
        for machine in self.machines.iter_mut().filter(|machine| !machine.is_gone) {
            let Some(process) =
                machine.processes.iter_mut().find_map(|it| it.has_exited().then_some(it))
            else {
                continue;
            };
            let log = process.log_text();
            let last_words = log.lines().last().unwrap_or_default();
            if last_words.contains("away, and start with `--join ") {
                machine.wipe();
            } else {
                assert!(last_words.contains("start with --join HOST instead of --init"), "{log}");
            }
            let join = match join_in(last_words) {
                // Only a node that was told to found a cluster knows no other.
                "HOST" if machine.flags.iter().any(|it| it == "--init") => any_host.clone(),
                list => {
                    // The node cannot know which machines are gone, but one that runs is enough.
                    let seeds = Vec::from_iter(list.split(',').map(str::to_owned));
                    let is_other = |it: &String| known.contains(it) && *it != machine.address;
                    assert!(seeds.iter().all(is_other), "{last_words}: {known:?}");
                    assert!(
                        seeds.iter().any(|it| present.contains(it)),
                        "{last_words}: {present:?}"
                    );
                    format!("--join={list}")
                }
            };
            eprintln!("followed: {last_words}");
            machine.set_node_flags(&[join]);
            machine.start();
        }
    }
}
