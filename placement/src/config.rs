//! The configuration of a placement member, with defaults and validation.
//!
//! Each leaf is a number, a string, a boolean or a list of strings, so that it can be set by a
//! flag, an environment variable or a TOML file. [`HELP`] describes each key.

use std::collections::BTreeSet;
use std::path::PathBuf;

use quorate_engine::RocksOptions;
use quorate_proto::{NodeId, Role};
use quorate_server::listen;
use quorate_server::security::TlsConfig;
use quorate_settings::ranges::{DAY_MS, TEBIBYTE_MIB, UNLIMITED};
use quorate_settings::settings;

use crate::core::replicated::command::PlacementMember;

settings! {
    /// Configuration of a placement member. Unknown keys are rejected.
    #[derive(Eq)]
    pub struct PlacementConfig {
        /// id of this member in the placement group
        id: u64 = 1, in 1..=UNLIMITED;
        /// display name (empty: placement-ID)
        name: String = String::new();
        /// HOST:PORT to listen on for clients, stores and the other members
        // Port 0 picks a free port, for a single-member group.
        listen: String = "127.0.0.1:2379".to_owned();
        /// HOST:PORT of the console, /health, /ready and /metrics (empty: none)
        status_address: String = "127.0.0.1:2380".to_owned();
        /// TLS certificates and client authentication.
        tls: TlsConfig;
        /// data directory, created if missing
        data: PathBuf = PathBuf::from("data/placement");
        /// initial group: 1, 3 or 5 entries ID=HOST:PORT (empty: this member alone)
        // All members must use the same list. If it is empty, that of the first start is used.
        members: Vec<String> = Vec::new();
        /// HOST:PORT of members of a running group to join; needs an empty data directory
        // The group assigns the id. Not used after the member has joined.
        join: Vec<String> = Vec::new();
        /// HOST:PORT at which others reach this member (empty: taken from members or listen)
        advertise: String = String::new();
        /// stores needed to bootstrap (if 0, a new cluster needs 3; an existing one keeps its
        /// value)
        // An existing cluster rejects a different nonzero value.
        initial_stores: u32 = 0;
        /// voters per region in a new cluster: 1, 3 or 5
        replicas: u32 = 3;
        /// graceful shutdown timeout in seconds
        shutdown_secs: u64 = 10, in 1..=3_600;
        /// milliseconds after which a pending request times out
        // A proposal that times out is reported as undetermined.
        request_timeout_ms: u64 = 5_000, in 100..=DAY_MS;
        /// milliseconds between saves of changed region metadata for the next placement leader
        save_interval_ms: u64 = 2_000, in 1..=DAY_MS;
        /// Connection and stream limits.
        limits: PlacementLimitsConfig;
        /// The storage engine.
        engine: PlacementEngineConfig;
        /// The Raft group.
        raft: RaftConfig;
    }
}

settings! {
    /// Connection and stream limits.
    #[derive(Eq)]
    pub struct PlacementLimitsConfig in limits {
        /// maximum number of connections to the listen address
        // Further ones are closed immediately.
        connections: usize = 4_096, in 1..=UNLIMITED;
        /// maximum number of concurrent streams per connection
        streams_per_connection: u32 = 1_024, in 1..=u32::MAX as u64;
    }
}

settings! {
    /// Configuration of the storage engine. The defaults are small: placement keeps only a few
    /// kilobytes per store and region.
    #[derive(Eq)]
    pub struct PlacementEngineConfig in engine {
        /// block cache size in MiB (data, index and filter blocks)
        block_cache_mib: u64 = 16, in 1..=TEBIBYTE_MIB;
        /// memtable size in MiB
        memtable_mib: u64 = 8, in 1..=TEBIBYTE_MIB;
        /// write-ahead log size in MiB at which memtables are flushed
        // This bounds the recovery time.
        wal_mib: u64 = 16, in 0..=TEBIBYTE_MIB;
    }
}

settings! {
    /// Configuration of placement's Raft group.
    #[derive(Eq)]
    pub struct RaftConfig in raft {
        /// Raft tick interval in milliseconds
        // The election timeout is six ticks. It must cover the vote promise: the 600 ms after a
        // leader's message during which a peer grants no vote.
        tick_ms: u64 = 100, in 100..=10_000;
    }
}

/// The settings that can be changed while a member runs.
pub const DYNAMIC: &[&str] = &["engine.block_cache_mib"];

/// Maximum number of SST files that the engine keeps open.
pub const OPEN_FILES: u32 = 128;
/// Allowed sizes of the initial placement group.
const GROUP_SIZES: [usize; 3] = [1, 3, 5];
/// Number of stores that a new cluster waits for if `initial_stores` is 0.
pub const DEFAULT_INITIAL_STORES: u32 = 3;
/// Upper bound of `initial_stores`.
const MAX_INITIAL_STORES: u32 = 1_000;

impl PlacementConfig {
    /// Validates the configuration.
    ///
    /// # Errors
    /// Fails if a setting is invalid. The message names the first one and how to correct it.
    pub fn check(&self) -> Result<(), String> {
        RANGES.iter().try_for_each(|range| range.check(self))?;
        if !matches!(self.replicas, 1 | 3 | 5) {
            return Err(format!(
                "replicas is {}; set it to 1, 3 or 5: an even number costs more and tolerates no \
                 more failures",
                self.replicas
            ));
        }
        if self.initial_stores > MAX_INITIAL_STORES {
            return Err(format!(
                "initial_stores is {}; set it to at most {MAX_INITIAL_STORES} and add stores later",
                self.initial_stores
            ));
        }
        if !self.join.is_empty() && !self.members.is_empty() {
            return Err("members and join are both set: members is for the first start of a new \
                        group, join adds a member to a running group; remove one of them"
                .to_owned());
        }
        for (key, addresses) in
            [("join", &self.join[..]), ("advertise", std::slice::from_ref(&self.advertise))]
        {
            for text in addresses.iter().filter(|text| !text.is_empty()) {
                listen::check_dialable(text).map_err(|reason| bad_address(key, text, reason))?;
            }
        }
        let group = self.group()?;
        let own = group.iter().find(|member| member.id == NodeId(self.id));
        match own.filter(|own| !self.advertise.is_empty() && own.address != self.advertise) {
            Some(own) => Err(format!(
                "advertise is {}, but members lists {} for this member; remove advertise, or put its \
                 address into members on all members",
                self.advertise, own.address
            )),
            None => Ok(()),
        }
    }

    /// Returns the configured name, or `placement-ID` if there is none.
    pub fn effective_name(&self) -> String {
        if self.name.is_empty() { default_name(NodeId(self.id)) } else { self.name.clone() }
    }

    /// Parses `members` and returns the group sorted by id, or an empty list if `members` is empty.
    ///
    /// # Errors
    /// Fails if an entry is not `ID=HOST:PORT`, the number of members is not 1, 3 or 5, an id or
    /// address is duplicated, or this member is not listed.
    pub fn group(&self) -> Result<Vec<PlacementMember>, String> {
        let mut group = Vec::with_capacity(self.members.len());
        for text in &self.members {
            let parsed = text.split_once('=').and_then(|(id, address)| {
                let id = id.trim().parse::<u64>().ok()?;
                (id > 0).then(|| (NodeId(id), address.to_owned()))
            });
            let (id, address) = parsed.ok_or_else(|| {
                format!("member {text:?} is not ID=HOST:PORT; write it as 1=10.0.0.1:2379")
            })?;
            listen::check_dialable(&address)
                .map_err(|reason| bad_address("members", &address, reason))?;
            let own = id.0 == self.id;
            let name = if own { self.effective_name() } else { default_name(id) };
            group.push(PlacementMember { id, name, address, role: Role::Voter });
        }
        if group.is_empty() {
            return Ok(group);
        }
        if !GROUP_SIZES.contains(&group.len()) {
            return Err(format!(
                "{} members are listed; list 1, 3 or 5: an even number of voters costs more and \
                 tolerates no more failures",
                group.len()
            ));
        }
        let ids: BTreeSet<NodeId> = group.iter().map(|member| member.id).collect();
        let addresses: BTreeSet<&str> =
            group.iter().map(|member| member.address.as_str()).collect();
        if ids.len() < group.len() || addresses.len() < group.len() {
            return Err("two members have the same id or address; make them unique".to_owned());
        }
        if !ids.contains(&NodeId(self.id)) {
            return Err(format!(
                "this member's id is {}, which is not listed in members; set id to a listed id",
                self.id
            ));
        }
        group.sort_by_key(|member| member.id);
        Ok(group)
    }
}

impl PlacementEngineConfig {
    /// Returns the corresponding RocksDB options.
    pub(crate) fn options(&self) -> RocksOptions {
        RocksOptions {
            block_cache_bytes: usize::try_from(self.block_cache_mib << 20).unwrap_or(usize::MAX),
            memtable_bytes: usize::try_from(self.memtable_mib << 20).unwrap_or(usize::MAX),
            wal_bytes: self.wal_mib << 20,
            background_jobs: 1,
            open_files: i32::try_from(OPEN_FILES).unwrap_or(i32::MAX),
            ..RocksOptions::default()
        }
    }
}

fn bad_address(key: &str, address: &str, reason: &str) -> String {
    format!("{key}: {address:?} cannot be used: {reason}")
}

fn default_name(id: NodeId) -> String {
    format!("placement-{}", id.0)
}
