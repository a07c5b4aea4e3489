//! The configuration of a placement member, with defaults and validation.
//!
//! Each leaf is a number, a string, a boolean or a list of strings, so that it can be set by a
//! flag, an environment variable or a TOML file. [`HELP`] describes each key.

use std::collections::BTreeSet;
use std::path::PathBuf;

use quorate_engine::RocksOptions;
use quorate_proto::{NodeId, Role};
use quorate_server::listen;
use quorate_server::ranges::{DAY_MS, SettingRange, TEBIBYTE_MIB, UNLIMITED};
use quorate_server::security::{TLS_HELP, TlsConfig};
use quorate_server::setting_ranges;
use serde::{Deserialize, Serialize};

use crate::core::replicated::command::PlacementMember;

/// Configuration of a placement member. Unknown keys are rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlacementConfig {
    /// This member's id in the placement group. At least 1.
    pub id: u64,
    /// Display name. If empty, `placement-ID`.
    pub name: String,
    /// `HOST:PORT` to listen on for clients, stores and the other members. Port 0 picks a free
    /// port, for a single-member group.
    pub listen: String,
    /// `HOST:PORT` of `/health`, `/ready` and `/metrics`. Disabled if empty.
    pub status_address: String,
    /// TLS certificates and client authentication.
    pub tls: TlsConfig,
    /// The data directory. Created if missing.
    pub data: PathBuf,
    /// The initial placement group, as `ID=HOST:PORT`: 1, 3 or 5 members including this one. All
    /// members must use the same list. If empty, the list from the first start is used, or else
    /// this member forms a group alone.
    pub members: Vec<String>,
    /// `HOST:PORT` of members of a running group to join. The data directory must be empty, and the
    /// group assigns the id. Not used after the member has joined.
    pub join: Vec<String>,
    /// `HOST:PORT` at which others reach this member. If empty, taken from `members` or `listen`.
    pub advertise: String,
    /// Number of stores that a new cluster waits for before it bootstraps. If 0, a new cluster
    /// waits for 3 and an existing one keeps its value. An existing cluster rejects a different
    /// nonzero value.
    pub initial_stores: u32,
    /// Voters per region in a new cluster: 1, 3 or 5.
    pub replicas: u32,
    /// Graceful shutdown timeout, in seconds.
    pub shutdown_secs: u64,
    /// Request timeout, in milliseconds. A proposal that times out is reported as undetermined.
    pub request_timeout_ms: u64,
    /// Interval in milliseconds at which changed routes are persisted for the next leader.
    pub save_interval_ms: u64,
    /// Connection and stream limits.
    pub limits: PlacementLimitsConfig,
    /// The storage engine.
    pub engine: PlacementEngineConfig,
    /// The Raft group.
    pub raft: RaftConfig,
}

/// Connection and stream limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlacementLimitsConfig {
    /// Maximum number of connections to the listen address. Further ones are closed immediately.
    pub connections: usize,
    /// Maximum number of concurrent streams per connection. Further ones wait.
    pub streams_per_connection: u32,
}

/// Configuration of the storage engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlacementEngineConfig {
    /// Size of the block cache (data, index and filter blocks), in MiB.
    pub block_cache_mib: u64,
    /// Size of the memtables, in MiB.
    pub memtable_mib: u64,
    /// WAL size in MiB at which memtables are flushed. Bounds the recovery time.
    pub wal_mib: u64,
}

/// Configuration of placement's Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftConfig {
    /// Raft tick interval in milliseconds. The election timeout is at least 6 ticks.
    pub tick_ms: u64,
}

impl Default for PlacementConfig {
    fn default() -> Self {
        Self {
            id: 1,
            name: String::new(),
            listen: "127.0.0.1:2379".to_owned(),
            status_address: "127.0.0.1:2380".to_owned(),
            tls: TlsConfig::default(),
            data: PathBuf::from("data/placement"),
            members: Vec::new(),
            join: Vec::new(),
            advertise: String::new(),
            initial_stores: 0,
            replicas: 3,
            shutdown_secs: 10,
            request_timeout_ms: 5_000,
            save_interval_ms: 2_000,
            limits: PlacementLimitsConfig::default(),
            engine: PlacementEngineConfig::default(),
            raft: RaftConfig::default(),
        }
    }
}

impl Default for PlacementLimitsConfig {
    fn default() -> Self {
        Self { connections: 4_096, streams_per_connection: 1_024 }
    }
}

impl Default for PlacementEngineConfig {
    /// The defaults are small: placement keeps only a few kilobytes per store and region.
    fn default() -> Self {
        Self { block_cache_mib: 16, memtable_mib: 8, wal_mib: 16 }
    }
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self { tick_ms: 100 }
    }
}

/// The description of each key, with its unit.
pub const HELP: &[(&str, &str)] = &[
    ("id", "id of this member in the placement group"),
    ("name", "display name (empty: placement-ID)"),
    ("listen", "HOST:PORT to listen on for clients, stores and the other members"),
    ("status_address", "HOST:PORT of the console, /health, /ready and /metrics (empty: none)"),
    TLS_HELP[0],
    TLS_HELP[1],
    TLS_HELP[2],
    TLS_HELP[3],
    TLS_HELP[4],
    TLS_HELP[5],
    ("data", "data directory, created if missing"),
    ("members", "initial group: 1, 3 or 5 entries ID=HOST:PORT (empty: this member alone)"),
    ("join", "HOST:PORT of members of a running group to join; needs an empty data directory"),
    (
        "advertise",
        "HOST:PORT at which others reach this member (empty: taken from members or listen)",
    ),
    (
        "initial_stores",
        "stores needed to bootstrap (if 0, a new cluster needs 3; an existing one keeps its value)",
    ),
    ("replicas", "voters per region in a new cluster: 1, 3 or 5"),
    ("shutdown_secs", "graceful shutdown timeout in seconds"),
    ("request_timeout_ms", "milliseconds after which a pending request times out"),
    (
        "save_interval_ms",
        "milliseconds between saves of changed region metadata for the next placement leader",
    ),
    ("limits.connections", "maximum number of connections to the listen address"),
    ("limits.streams_per_connection", "maximum number of concurrent streams per connection"),
    ("engine.block_cache_mib", "block cache size in MiB (data, index and filter blocks)"),
    ("engine.memtable_mib", "memtable size in MiB"),
    ("engine.wal_mib", "write-ahead log size in MiB at which memtables are flushed"),
    ("raft.tick_ms", "Raft tick interval in milliseconds"),
];

/// The settings that can be changed while a member runs.
pub const DYNAMIC: &[&str] = &["engine.block_cache_mib"];

/// The valid range of every numeric setting except `initial_stores` and `replicas`, which
/// [`PlacementConfig::check`] validates separately.
pub const RANGES: &[SettingRange<PlacementConfig>] = setting_ranges! {
    id: 1, UNLIMITED;
    shutdown_secs: 1, 3_600;
    request_timeout_ms: 100, DAY_MS;
    save_interval_ms: 1, DAY_MS;
    limits.connections: 1, UNLIMITED;
    limits.streams_per_connection: 1, u32::MAX as u64;
    engine.block_cache_mib: 1, TEBIBYTE_MIB;
    engine.memtable_mib: 1, TEBIBYTE_MIB;
    engine.wal_mib: 0, TEBIBYTE_MIB;
    // The election timeout is six ticks. It must cover the vote promise: the 600 ms after a
    // leader's message during which a peer grants no vote.
    raft.tick_ms: 100, 10_000;
};

/// Maximum number of SST files that the engine keeps open.
pub(crate) const OPEN_FILES: u32 = 128;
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
