//! Follows the advice that the product prints, as text. The operator adds only what it alone knows:
//! which machines are lost, and the address of a new one.

use quorate_test_support::until;
use serde_json::Value;

use super::fleet::{Fleet, TIMEOUT};

/// Returns the arguments of the last command in a message.
fn command_in(text: &str) -> Option<&str> {
    text.rsplit_once("`quorate ")?.1.split('`').next()
}

fn advice_in(status: &Value) -> impl Iterator<Item = &str> {
    status["advice"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

impl Fleet {
    /// Follows the advice of `status` and of exiting nodes until the cluster has settled.
    pub(super) fn follow_advice(&mut self) {
        until("the cluster is healthy", TIMEOUT, || {
            self.follow_last_words();
            let status = self.status()?;
            // Advice to grow is no repair.
            let mut repairs = advice_in(&status).take_while(|it| !it.starts_with("to survive"));
            if repairs.any(|line| self.follow(line)) {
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
                && tolerance.or(status["survives_store_failures"].as_u64()) >= wanted;
            if is_settled { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Takes the first step that `status` names for surviving one more failure.
    pub(super) fn grow_as_advised(&mut self) {
        until("the status advises a step", TIMEOUT, || {
            let status = self.status()?;
            let has_followed = advice_in(&status).any(|line| self.follow(line));
            if has_followed { Ok(()) } else { Err(status.to_string()) }
        });
        self.follow_advice();
    }

    /// Removes a node. If that is refused, follows the command in the refusal, and repeats it.
    pub(super) fn remove(&mut self, number: usize) {
        let line = format!("node remove {}", self.machines[number].address);
        let output = self.quorate(&line);
        if output.code != 0 {
            assert!(self.follow(&output.stderr), "{output:?}");
            self.quorate(&line).with_code(0);
        }
        let machine = &mut self.machines[number];
        assert!(machine.processes[0].wait_for_exit(TIMEOUT).success());
        machine.is_gone = true;
    }

    /// Acts on one piece of advice. Returns false if it does not apply, or says to wait.
    fn follow(&mut self, advice: &str) -> bool {
        let subject = advice.split('`').next().unwrap();
        let named = self.machines.iter_mut().find(|machine| machine.is_named_in(subject));
        let is_lost = named.as_ref().is_some_and(|machine| machine.is_gone);
        match (named, command_in(advice)) {
            (_, Some(_)) if advice.contains("lost for good") && !is_lost => return false,
            (_, Some(_)) if advice.starts_with("only if") => return false,
            (_, Some(command)) => match command.strip_prefix("start --advertise HOST ") {
                Some(flags) => self.add_node(&Vec::from_iter(flags.split(' ').map(str::to_owned))),
                None => drop(self.quorate(command).with_code(0)),
            },
            (Some(machine), None) if advice.starts_with("start ") && !is_lost => machine.start(),
            (Some(machine), None) if advice.starts_with("free space") => machine.disk.free(),
            (_, None) => return false,
        }
        eprintln!("followed: {advice}");
        true
    }

    /// Follows the message of each node that has exited by itself.
    fn follow_last_words(&mut self) {
        let join = format!("--join={}", self.addresses().join(","));
        for machine in self.machines.iter_mut().filter(|machine| !machine.is_gone) {
            let Some(process) =
                machine.processes.iter_mut().find_map(|it| it.has_exited().then_some(it))
            else {
                continue;
            };
            let log = process.log_text();
            let last_words = log.lines().last().unwrap_or_default();
            if last_words.contains("away, and start with `--join HOST` and without `--init`") {
                machine.wipe();
            } else {
                assert!(last_words.contains("start with --join HOST instead of --init"), "{log}");
            }
            machine.set_node_flags(std::slice::from_ref(&join));
            machine.start();
        }
    }
}
