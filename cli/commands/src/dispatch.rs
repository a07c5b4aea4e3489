//! Lists the commands and runs them.
//!
//! The entry points are synchronous, because a future is compiled in each crate that polls it, with
//! all that it awaits (`CONTRIBUTING.md#build-time`). The enums have no doc comments, which clap
//! would show as help.

use futures::future::LocalBoxFuture;

use crate::exit::{CliFailure, CliResult};
use crate::{admin, backup, cert, cluster, etcd, init, kv, txn};

// The top-level commands of this crate.
#[derive(Debug, clap::Subcommand)]
pub enum ClientCommand {
    /// Start a local cluster, or restart the previous one
    Up(cluster::UpArgs),
    /// Stop the local cluster and keep its data
    Down(cluster::DownArgs),
    /// Found a cluster on a waiting node; does nothing if the cluster exists
    Init(init::InitArgs),
    /// List, drain and remove nodes
    #[command(subcommand)]
    Node(admin::NodeCommand),
    /// Read and write raw and transactional keys
    Kv(kv::KvCommand),
    /// Manage the TLS certificates of the CA, nodes and clients
    Cert(cert::CertArgs),
    /// Manage role-based access control
    #[command(subcommand, after_help = admin::ROLE_HELP)]
    Role(admin::RoleCommand),
    /// Set and remove the passwords of etcd's clients
    #[command(subcommand)]
    Password(admin::PasswordCommand),
    /// Limit and measure the size of a prefix, a keyspace or etcd's keys
    #[command(subcommand, after_help = admin::QUOTA_HELP)]
    Quota(admin::QuotaCommand),
    /// Create, list and remove keyspaces for API V2 clients
    #[command(subcommand)]
    Keyspace(admin::KeyspaceCommand),
    /// Run, inspect and resolve transactions
    #[command(
        subcommand,
        after_help = "To read and write transactional keys, use the kv commands with --txn."
    )]
    Txn(txn::Txn),
    /// List and end the reservations that delay transactional writers
    #[command(subcommand)]
    Reservation(admin::ReservationCommand),
    /// List and remove the holds that delay MVCC garbage collection
    #[command(subcommand)]
    GcHold(admin::GcHoldCommand),
    /// Back up to a directory or an S3 bucket, and restore
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Show cluster health and all processes; exit code 0 healthy, 2 degraded or unknown, 3
    /// unavailable
    Status(admin::StatusArgs),
    /// Check whether a node, store or placement member can stop safely; exit code 0 yes, 2 no, 3 no
    /// response
    MayStop(admin::MayStopArgs),
    /// Show a live view of stores, regions and hot ranges
    Top(admin::TopArgs),
    /// Restart the local cluster online, one process at a time
    RollingRestart(cluster::RestartArgs),
    /// Inspect, split, merge and move regions
    #[command(subcommand)]
    Region(admin::RegionCommand),
    /// List, show and cancel placement's scheduling operators
    #[command(subcommand)]
    Operator(admin::OperatorCommand),
    /// List, pause and resume schedulers and checkers
    #[command(subcommand)]
    Scheduler(admin::SchedulerCommand),
    /// Manage Raft membership changes; a member is a region's replica (r7/s4: region 7 on store 4)
    /// or a placement member (placement/4)
    #[command(subcommand)]
    Member(admin::MemberCommand),
    /// Run an unsafe recovery after the permanent loss of a majority
    #[command(subcommand)]
    Recover(admin::RecoverCommand),
    /// List cluster events, or stream them with --follow
    Events(admin::EventsArgs),
    /// View and change cluster-wide settings at runtime; for one process, see `quorate config get`
    #[command(subcommand)]
    Settings(admin::SettingsCommand),
}

// Subcommands of `quorate store`. Without one, it runs a store.
#[derive(Debug, clap::Subcommand)]
pub enum StoreCommand {
    /// List the stores
    List(admin::ListArgs),
    /// Add a store to the local cluster
    Add(cluster::AddArgs),
    /// Move all leaders off a store and keep them off, also after restarts; moves no replicas
    Drain(admin::DrainArgs),
    /// Let a drained store lead again
    Undrain(admin::DrainTarget),
    /// Decommission a store: its leaders are moved first, then its replicas
    Remove(admin::RemoveArgs),
    /// Replace a permanently lost store
    Replace(admin::ReplaceArgs),
}

// Subcommands of `quorate placement`. Without one, it runs a placement member.
#[derive(Debug, clap::Subcommand)]
pub enum PlacementCommand {
    /// Transfer placement's leadership to another member
    TransferLeader(admin::TransferArgs),
}

impl ClientCommand {
    /// Runs the command to completion.
    pub fn run(self) -> CliResult {
        match self {
            Self::Up(args) => block_on(cluster::up(args)),
            Self::Down(args) => cluster::down(&args),
            Self::Init(args) => block_on(init::init(&args)),
            Self::Node(command) => block_on(admin::node(command)),
            Self::Kv(command) => block_on(kv::run(command)),
            Self::Cert(args) => cert::run(&args),
            Self::Role(command) => block_on(admin::role(command)),
            Self::Password(command) => block_on(admin::password(command)),
            Self::Quota(command) => block_on(admin::quota(command)),
            Self::Keyspace(command) => block_on(admin::keyspace(command)),
            Self::GcHold(command) => block_on(admin::gc_hold(command)),
            Self::Reservation(command) => block_on(admin::reservation(command)),
            Self::Txn(command) => block_on(txn::run(command)),
            Self::Backup(command) => block_on(backup::run(command)),
            Self::Status(args) => block_on(admin::status(&args)),
            Self::MayStop(args) => block_on(admin::may_stop(&args)),
            Self::Region(command) => block_on(admin::region(command)),
            Self::RollingRestart(args) => block_on(cluster::restart(&args)),
            Self::Operator(command) => block_on(admin::operator(command)),
            Self::Scheduler(command) => block_on(admin::scheduler(command)),
            Self::Member(command) => block_on(admin::member(command)),
            Self::Recover(command) => block_on(admin::recover(command)),
            Self::Events(args) => block_on(admin::events(&args)),
            Self::Settings(command) => block_on(admin::settings(command)),
            Self::Top(args) => block_on(admin::top(&args)),
        }
    }
}

impl StoreCommand {
    /// Runs the command to completion.
    pub fn run(self) -> CliResult {
        match self {
            Self::List(args) => block_on(admin::list(&args)),
            Self::Add(args) => block_on(cluster::add(&args)),
            Self::Drain(args) => block_on(admin::drain(&args)),
            Self::Undrain(target) => block_on(admin::undrain(&target)),
            Self::Remove(args) => block_on(admin::remove(&args)),
            Self::Replace(args) => block_on(admin::replace(&args)),
        }
    }
}

impl PlacementCommand {
    /// Runs the command to completion.
    pub fn run(self) -> CliResult {
        match self {
            Self::TransferLeader(args) => block_on(admin::transfer_leader(&args)),
        }
    }
}

impl etcd::EtcdCommand {
    /// Runs the command to completion.
    pub fn run(self) -> CliResult {
        block_on(etcd::run(self))
    }
}

impl admin::ConfigCommand {
    /// Runs the command to completion.
    pub fn run(self) -> CliResult {
        block_on(admin::config(self))
    }
}

/// Runs a client command on a single-threaded runtime, the cheapest way to await many responses.
pub fn block_on(command: impl Future<Output = CliResult>) -> CliResult {
    // Boxed to reduce code size: the runtime instantiates three copies of each future type.
    let command: LocalBoxFuture<'_, CliResult> = Box::pin(command);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliFailure::error(format!("the runtime cannot start: {error}")))?;
    let outcome = runtime.block_on(command);
    // Pending background tasks must not delay the exit.
    runtime.shutdown_background();
    outcome
}
