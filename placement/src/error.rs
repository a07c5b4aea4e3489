//! Errors that keep a placement member from starting or force it to stop.

use quorate_engine::EngineError;
use quorate_proto::text::plural;
use quorate_server::listen::ListenError;
use thiserror::Error;

/// Completes the engine's advice to start with an empty directory.
const REJOIN: &str = "; for a placement member, --join takes the place of --id and --members, and \
                      `quorate status` then names the `quorate member replace` that gives it the vote";

/// An error that keeps a placement member from starting or forces it to stop. None of them loses
/// acknowledged writes.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum PlacementError {
    #[error("configuration: {0}")]
    Config(String),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("{0}{advice}", advice = if .0.needs_empty_directory() { REJOIN } else { "" })]
    Engine(#[from] EngineError),
    #[error(
        "the data directory {folder} contains data that is not a placement member's, perhaps a \
         store's; use another directory"
    )]
    ForeignFolder { folder: String },
    #[error(
        "the data directory {folder} belongs to placement member {found}, but this member has id \
         {configured}; correct the directory or the id"
    )]
    OtherMember { folder: String, found: u64, configured: u64 },
    #[error(
        "this member was first started with members {first}, its group is now {present}, and \
         the `members` setting is {now}; that setting cannot change a running group: remove it, \
         and add new members with --join"
    )]
    MembersChanged { first: String, present: String, now: String },
    #[error(
        "{by} reports that this group was already bootstrapped, and {folder} is not one of its \
         original data directories: this member may have lost its Raft log and votes; start it \
         with --join and an empty data directory, then run \
         `quorate member replace placement/{member} --with placement/NEW_ID`; if the group has \
         lost its majority, see `quorate recover placement --help`"
    )]
    FoundedAlready { by: String, member: u64, folder: String },
    #[error(
        "the data directory {folder} belongs to initial member {found}, which cannot join a \
         group: remove --join, or use an empty data directory"
    )]
    NotEmpty { folder: String, found: u64 },
    #[error(
        "the data directory {folder} belongs to a member whose join request has not completed \
         yet; start it with --join again, or use an empty data directory"
    )]
    JoinBegun { folder: String },
    #[error("cannot join the placement group: {0}")]
    JoinRefused(String),
    #[error("this member cannot move to another address: {0}")]
    MoveRefused(String),
    #[error(
        "placement-{member} already runs at {address}, and {folder} is its data directory or a \
         copy of it; two processes must not vote as one member: stop that one first, or start this \
         one with --join and an empty data directory"
    )]
    RunsElsewhere { member: u64, address: String, folder: String },
    #[error(
        "this member is registered at {joined} and its group cannot reach it at {now}: start it \
         with its registered address; to move it, set advertise"
    )]
    AddressMoved { joined: String, now: String },
    #[error("{0}")]
    Left(String),
    #[error("{0}")]
    BelowFloor(String),
    #[error(
        "this cluster was set up to start with {}, which cannot be changed; \
         remove initial_stores (now {now}) from the settings: it is not needed to add stores",
        plural(*.first, "store")
    )]
    InitialStoresChanged { first: u32, now: u32 },
    #[error(
        "the data directory {folder} has format {found}, this version reads up to {known}; start the \
         newer version of quorate that wrote it"
    )]
    NewerFormat { folder: String, found: u32, known: u32 },
    #[error(
        "the data directory {folder} is damaged: {what}; move it aside and replace this member \
         (`quorate member replace`): do not restore an older copy, which lacks recent votes and log entries"
    )]
    Damaged { folder: String, what: String },
    #[error("cannot {what}: {error}")]
    System { what: &'static str, error: std::io::Error },
    #[error("the raft node stopped: {0}")]
    Node(String),
    #[error("the server stopped: {0}; start the member again")]
    Server(String),
}
