//! The data directory of a node.
//!
//! ```text
//! store/              the store's data directory
//! placement/          the placement member's, while the node has a seat
//! placement-removed/  that of the last seat that the node gave up; never read
//! node.toml           the settings of the last start
//! node-extra.toml     those of them that 0.1.8 does not know
//! REQUIRE_*           the protections that later starts must keep
//! state.toml          a `NodeState`
//! ```

use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use quorate_advice::{self as advice, Advice};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::settings::NodeConfig;
use quorate_commands::settings::node::{EXTRA_FILE, SAVED_FILE, SavedText};
use quorate_commands::settings::node_addresses::NodeAddresses;
use quorate_consensus::shell::ACCEPT_FILE;
use quorate_engine::{remove_durably, rename_durably, write_durably};
use quorate_placement::core::driver::node_start::{FlagConflict, NodeState, StartFlags};

const STORE_DIR: &str = "store";
const STATE_FILE: &str = "state.toml";
/// The first file that the engine writes to a data directory.
const ENGINE_FILE: &str = "FORMAT";

/// A node's data directory. It must not be changed until the store has locked its part.
pub(super) struct NodeDir {
    path: PathBuf,
    state: Mutex<NodeState>,
}

impl NodeDir {
    /// Reads the directory, which need not exist.
    pub(super) fn open(path: &Path) -> CliResult<Self> {
        if path.join(ENGINE_FILE).exists() {
            return Err(CliFailure::error(format!(
                "{} is the data directory of a store or a placement member, not of a node; use \
                 another directory, or convert the process: move this one to DIR/store or \
                 DIR/placement, and start with --data DIR",
                path.display()
            )));
        }
        let file = path.join(STATE_FILE);
        let state = match fs::read_to_string(&file) {
            Ok(text) => toml::from_str(&text).map_err(|_| {
                let file = file.display();
                CliFailure::error(format!("{file} is damaged; remove it, and start with --join"))
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => NodeState::New,
            Err(error) => return Err(failure("read", &file, &error)),
        };
        Ok(Self { path: path.to_owned(), state: Mutex::new(state) })
    }

    /// Checks that a node with these flags can come to belong to a cluster.
    pub(super) fn check_start(&self, init: bool, joins: bool) -> CliResult {
        let dir = self.path.display();
        let had_join = self.previous_settings().is_none_or(|saved| !saved.join.is_empty());
        if self.state().founds_despite_join(had_join, joins) {
            return Err(CliFailure::error(format!(
                "{dir} has begun to found a cluster with --init: to complete that, start once \
                 without --join; {}",
                self.rejoin_advice(&[]).when("to join an existing cluster instead")
            )));
        }
        let Err(conflict) = self.state().check(StartFlags { init, joins }, self.has_member())
        else {
            return Ok(());
        };
        Err(CliFailure::error(match conflict {
            FlagConflict::NoCluster => format!(
                "{dir} belongs to no cluster: add --init to found a new one, or --join HOST to \
                 join an existing one"
            ),
            FlagConflict::InitAndJoin => {
                "--init founds a new cluster, but join names an existing one; remove one of them"
                    .to_owned()
            }
            FlagConflict::Refused => return Err(self.refusal()),
        }))
    }

    /// Returns the error of a node in the state [`NodeState::Refused`].
    pub(super) fn refusal(&self) -> CliFailure {
        CliFailure::error(format!(
            "an existing cluster has a node at this address, so no second one was founded: start \
             with --join HOST instead of --init; if this node was its only voter, see \
             `quorate recover --help`; if that cluster is gone, remove {} first",
            self.path.display()
        ))
    }

    /// Returns the advice to join the cluster at `members` with an empty directory.
    pub(super) fn rejoin_advice(&self, members: &[String]) -> Advice {
        advice::rejoin_empty(&self.path.display().to_string(), members)
    }

    /// Returns the advice for a node whose data cannot be used any more.
    pub(super) fn start_over_advice(&self, addresses: &NodeAddresses) -> Advice {
        let mut others = [&addresses.join[..], self.state().members()].concat();
        others.retain(|address| *address != addresses.node.advertise);
        others.sort_unstable();
        others.dedup();
        self.rejoin_advice(&others).when("to give this node an empty data directory")
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn store(&self) -> PathBuf {
        self.path.join(STORE_DIR)
    }

    pub(super) fn member(&self) -> PathBuf {
        self.path.join("placement")
    }

    /// Passes the file that accepts an older copy on to the store and the member, which each look
    /// for it in their own directory. It has no effect on running ones, so this needs no lock.
    pub(super) fn pass_on_acceptance(&self) -> CliResult {
        let accept = self.path.join(ACCEPT_FILE);
        if !accept.exists() {
            return Ok(());
        }
        for part in [self.store(), self.member()] {
            if part.join(ENGINE_FILE).exists() {
                let file = part.join(ACCEPT_FILE);
                write_durably(&file, b"").map_err(|error| failure("write", &file, &error))?;
            }
        }
        remove_durably(&accept).map_err(|error| failure("remove", &accept, &error))
    }

    /// Returns true unless the member's directory is missing or empty.
    pub(super) fn has_member(&self) -> bool {
        match fs::read_dir(self.member()) {
            Ok(mut entries) => entries.next().is_some(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Durably moves aside the directory of a member that is not in the placement group.
    pub(super) fn retire_member(&self) -> CliResult {
        let removed = self.path.join("placement-removed");
        if removed.exists() {
            fs::remove_dir_all(&removed).map_err(|error| failure("remove", &removed, &error))?;
        }
        rename_durably(&self.member(), &removed)
            .map_err(|error| failure("move", &self.member(), &error))
    }

    pub(super) fn state(&self) -> NodeState {
        self.state.lock().clone()
    }

    /// Durably changes the state. Only one thread may call this.
    pub(super) fn set_state(&self, state: NodeState) -> CliResult {
        if self.state() != state {
            self.write(STATE_FILE, &toml::to_string(&state).expect("a state is a TOML table"))?;
            *self.state.lock() = state;
        }
        Ok(())
    }

    /// Returns the address that the node advertised at its last start, if that is recorded.
    pub(super) fn previous_address(&self) -> Option<String> {
        Some(self.previous_settings()?.addresses().ok()?.node.advertise)
    }

    fn previous_settings(&self) -> Option<NodeConfig> {
        NodeConfig::of_file(&self.path.join(SAVED_FILE)).ok()
    }

    pub(super) fn save_settings(&self, text: &SavedText) -> CliResult {
        if text.extra.is_empty() {
            let file = self.path.join(EXTRA_FILE);
            remove_durably(&file).map_err(|error| failure("remove", &file, &error))?;
        } else {
            self.write(EXTRA_FILE, &text.extra)?;
        }
        self.write(SAVED_FILE, &text.main)
    }

    /// Writes a file unless it has that text already, so that a node can restart on a full disk.
    fn write(&self, name: &str, text: &str) -> CliResult {
        let file = self.path.join(name);
        if fs::read_to_string(&file).is_ok_and(|found| found == text) {
            return Ok(());
        }
        write_durably(&file, text.as_bytes()).map_err(|error| failure("write", &file, &error))
    }
}

/// Checks that a separate store or placement member is not about to create its files in a node's
/// directory, after which the node could not start.
///
/// # Errors
/// `path` is the data directory of a node.
pub(crate) fn check_not_a_node(path: &Path) -> CliResult {
    let is_node = path.join(SAVED_FILE).exists() && path.join(STORE_DIR).join(ENGINE_FILE).exists();
    if is_node && !path.join(ENGINE_FILE).exists() {
        return Err(CliFailure::error(format!(
            "{} is the data directory of a node; run it with `quorate start`",
            path.display()
        )));
    }
    Ok(())
}

fn failure(action: &str, path: &Path, error: &impl std::fmt::Display) -> CliFailure {
    CliFailure::error(format!("cannot {action} {}: {error}", path.display()))
}
