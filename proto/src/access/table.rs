//! The permission that each RPC and HTTP page requires. Anything unlisted is denied to all clients,
//! and a test checks that every RPC in the `.proto` files is listed.

/// The permission that a caller needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// Only TLS, if the server requires it. Used for health probes.
    Connected,
    /// TLS and a client certificate, if the server requires them.
    Authenticated,
    /// Any role.
    AnyRole,
    /// `read` on some keys.
    Reader,
    /// `write` on all keys.
    WriteAll,
    /// The `monitor` role.
    Monitor,
    /// The `admin` role.
    Admin,
    /// A node's certificate.
    Node,
}

/// Returns the requirement of the RPC at `/SERVICE/METHOD`, or `None` if it is unlisted.
pub fn rpc_requirement(path: &str) -> Option<Requirement> {
    use Requirement::{Admin, AnyRole, Authenticated, Connected, Monitor, Node, Reader, WriteAll};
    Some(match path.strip_prefix('/')?.split_once('/')? {
        // The store also checks the keys of each request.
        (
            "tikvpb.Tikv",
            "RawGet"
            | "RawBatchGet"
            | "RawPut"
            | "RawBatchPut"
            | "RawDelete"
            | "RawBatchDelete"
            | "RawScan"
            | "RawDeleteRange"
            | "RawBatchScan"
            | "RawGetKeyTTL"
            | "RawCompareAndSwap"
            | "RawChecksum"
            | "KvGet"
            | "KvScan"
            | "KvPrewrite"
            | "KvPessimisticLock"
            | "KVPessimisticRollback"
            | "KvTxnHeartBeat"
            | "KvCheckTxnStatus"
            | "KvCheckSecondaryLocks"
            | "KvCommit"
            | "KvCleanup"
            | "KvBatchGet"
            | "KvBatchRollback"
            | "KvScanLock"
            | "KvResolveLock"
            | "KvDeleteRange"
            | "UnsafeDestroyRange"
            | "BatchCommands",
        ) => AnyRole,
        // The store itself requires `admin` and reports a denial in the response body, because
        // clients retry after a gRPC error status.
        ("tikvpb.Tikv", "SplitRegion") => AnyRole,
        // The store also checks the key range of each change feed.
        ("quorate.change_feed.ChangeFeed", "Watch") => Reader,
        ("quorate.change_feed.FeedSource", "Read" | "Wait") => Reader,
        ("grpc.health.v1.Health", "Check" | "Watch") => Connected,
        // These need no role: they reveal no keys, and clients would retry a denial instead of
        // reporting it.
        (
            "pdpb.PD",
            "GetMembers" | "Tso" | "GetMinTS" | "GetStore" | "GetAllStores" | "GetGCState",
        ) => Authenticated,
        ("etcdserverpb.KV", "Range") | ("keyspacepb.Keyspace", "LoadKeyspace") => Authenticated,
        (
            "pdpb.PD",
            "GetRegion" | "GetPrevRegion" | "GetRegionByID" | "ScanRegions" | "BatchScanRegions",
        ) => AnyRole,
        ("etcdserverpb.Cluster", "MemberList") | ("pdpb.PD", "GetGCSafePoint") => Authenticated,
        ("meta_storagepb.MetaStorage", "Get") => Authenticated,
        ("quorate.placement.Locator", "Locate") => AnyRole,
        ("pdpb.PD", "QueryRegion" | "GetOperator") => AnyRole,
        // Scattering moves regions regardless of the caller's key ranges.
        ("pdpb.PD", "ScatterRegion") => WriteAll,
        ("pdpb.PD", "SplitRegions" | "SplitAndScatterRegions") => Admin,
        // Safe points determine which MVCC versions all clients can still read.
        ("pdpb.PD", "UpdateGCSafePoint" | "AdvanceTxnSafePoint" | "AdvanceGCSafePoint") => WriteAll,
        // Placement's `authorize_hold` requires `WriteAll`, except for a backup's short-lived safe
        // point.
        ("pdpb.PD", "UpdateServiceGCSafePoint") => Reader,
        ("quorate.peer.Peer", "Stream" | "Snapshot") => Node,
        ("quorate.placement.Founding", "Compare") => Node,
        // The handler requires a node's certificate. A node without a cluster has no roles yet, so
        // a denial at this point would tell clients to retry.
        ("quorate.placement.NodeInit", "Init") => Authenticated,
        ("quorate.placement.Conditions", "Report" | "RecordCheck") => Node,
        ("quorate.placement.Nodes", "Report" | "Reach") => Node,
        ("quorate.placement.DiskLatency", "Report") => Node,
        ("quorate.placement.Performance", "Sample" | "SlowRequests") => Node,
        ("quorate.placement.Witness", "Observe") => Node,
        ("quorate.placement.Clock", "ReadWall") => Node,
        ("quorate.placement.Clock", "Get") => Authenticated,
        ("quorate.placement.History", "Get") => Authenticated,
        ("quorate.placement.History", "Fork") => Node,
        ("quorate.placement.Routes", "ReportRawClient") => Node,
        ("quorate.placement.Placement", "Join" | "JoinPlacement" | "Heartbeat" | "AskSplit") => {
            Node
        }
        // Only a node may report a lock wait. A client may list the waits for keys that it can read.
        ("quorate.placement.Placement", "DetectDeadlock") => Reader,
        ("quorate.placement.Placement", "Status") => Monitor,
        ("quorate.placement.Resilience", "Measure" | "Build" | "Links") => Monitor,
        ("quorate.placement.Resilience", "Readiness") => Node,
        (
            "quorate.placement.Placement",
            "SplitRegion" | "TransferLeader" | "TransferPlacementLeader",
        ) => Admin,
        (
            "quorate.placement.Admin",
            "ExplainRegion" | "ListRegions" | "Traffic" | "Operators" | "Schedulers" | "Members"
            | "Events" | "Settings",
        ) => Monitor,
        (
            "quorate.placement.Admin",
            "CancelOperator" | "SetScheduler" | "ChangeMember" | "ChangeReplica" | "MergeRegion"
            | "PruneLearners" | "RemoveStore" | "DrainStore" | "ChangeSettings" | "CorrectRules",
        ) => Admin,
        ("quorate.placement.Admin", "BeginChange") => Authenticated,
        ("quorate.placement.Config", "Get") => Monitor,
        ("quorate.placement.Config", "Change") => Admin,
        ("keyspacepb.Keyspace", "GetAllKeyspaces") => AnyRole,
        ("quorate.placement.Keyspaces", "List") => AnyRole,
        ("quorate.placement.Keyspaces", "Change") => Admin,
        // The handler requires `read` on all keys, and `admin` for the hashes of passwords.
        ("quorate.placement.Backups", "Configuration") => Reader,
        ("quorate.placement.Backups", "CheckRestore" | "RestoreSettings" | "CountMisplaced") => {
            Admin
        }
        ("quorate.placement.GcHolds", "List") => Monitor,
        ("quorate.placement.GcHolds", "Remove") => Admin,
        // The handler omits the quotas that the caller may not see.
        ("quorate.placement.Quotas", "List") => AnyRole,
        ("quorate.placement.Quotas", "Change") => Admin,
        // A listing shows keys, which the role `monitor` may not read.
        ("quorate.placement.Reservations", "List" | "End") => Admin,
        ("quorate.access.Access", "Transport") => Node,
        ("quorate.access.Access", "Roles" | "ChangeRoles") => Admin,
        // The handler gives hashes and secrets only to nodes.
        ("quorate.access.Passwords", "List" | "Change") => Admin,
        ("quorate.recovery.StoreRecovery", "Survey" | "Fence" | "Recover") => Admin,
        ("quorate.recovery.PlacementRecovery", "Prepare" | "Fence" | "Announce") => Admin,
        ("quorate.ingest.Ingest", "Load") => Admin,
        ("quorate.ingest.Ingest", "Stage") => Node,
        ("quorate.consistency.Consistency", "Check" | "Repair") => Admin,
        ("quorate.consistency.Replicas", "Export" | "ListSaved") => Admin,
        ("quorate.consistency.Replicas", "ExportSaved" | "DiscardSaved") => Admin,
        ("quorate.consistency.Consistency", "CheckScheduled" | "Participate") => Node,
        _ => return None,
    })
}

/// Returns the audit log name of an administrative RPC, `SERVICE/METHOD`. Returns `None` for
/// services that audit their own calls, with the arguments.
pub fn audited_as(path: &str) -> Option<&str> {
    let call = path.rsplit('.').next()?;
    (!matches!(
        call.split_once('/')?.0,
        "Placement"
            | "Admin"
            | "Access"
            | "Backups"
            | "Config"
            | "Keyspaces"
            | "GcHolds"
            | "Passwords"
            | "Quotas"
    ))
    .then_some(call)
}

/// Returns the requirement of an HTTP page, or `None` if it is unlisted.
pub fn page_requirement(path: &str) -> Option<Requirement> {
    match path {
        "/live" | "/ready" => Some(Requirement::Connected),
        "/pd/api/v1/regions" => Some(Requirement::AnyRole),
        "/health" | "/metrics" | "/" | "/console" => Some(Requirement::Monitor),
        "/pd/api/v1/health" | "/pd/api/v1/members" | "/pd/api/v1/leader" | "/pd/api/v1/stores" => {
            Some(Requirement::Monitor)
        }
        // The response is empty.
        "/status" => Some(Requirement::Connected),
        path => path.starts_with("/console/").then_some(Requirement::Monitor),
    }
}
