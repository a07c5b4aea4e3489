//! What each call and each page requires. What is not listed is served to no client, and a test fails
//! until every call of the `.proto` files is.

/// What a caller must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// TLS where that is required, and no more: for probes.
    Connected,
    /// A certificate as well, where one is required.
    Authenticated,
    /// Some role.
    AnyRole,
    /// `read` on some keys.
    Reader,
    /// `write` on all keys.
    WriteAll,
    /// The role of that name.
    Monitor,
    /// The role of that name.
    Admin,
    /// A node's certificate.
    Node,
}

/// Of the call at `/SERVICE/METHOD`.
pub fn rpc_requirement(path: &str) -> Option<Requirement> {
    use Requirement::{Admin, AnyRole, Authenticated, Connected, Monitor, Node, Reader, WriteAll};
    Some(match path.strip_prefix('/')?.split_once('/')? {
        // The store goes on to check the keys of each request.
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
        ) => Authenticated,
        // The store requires `admin` and refuses in the response, because clients retry a status.
        ("tikvpb.Tikv", "SplitRegion") => Authenticated,
        ("grpc.health.v1.Health", "Check" | "Watch") => Connected,
        // Clients repeat these for long, whatever the answer; they tell nothing of keys.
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
        ("pdpb.PD", "QueryRegion" | "GetOperator") => AnyRole,
        // It moves regions regardless of whose keys they hold.
        ("pdpb.PD", "ScatterRegion") => WriteAll,
        // They decide which versions everybody can read.
        ("pdpb.PD", "UpdateGCSafePoint" | "AdvanceTxnSafePoint" | "AdvanceGCSafePoint") => WriteAll,
        // Placement goes on to check the request with `authorize_hold`.
        ("pdpb.PD", "UpdateServiceGCSafePoint") => Reader,
        ("quorate.peer.Peer", "Stream" | "Snapshot") => Node,
        ("quorate.placement.Founding", "Compare") => Node,
        ("quorate.placement.Conditions", "Report") => Node,
        ("quorate.placement.Routes", "ReportRawClient") => Node,
        (
            "quorate.placement.Placement",
            "Join" | "JoinPlacement" | "Heartbeat" | "AskSplit" | "DetectDeadlock",
        ) => Node,
        ("quorate.placement.Placement", "Status") => Monitor,
        ("quorate.placement.Resilience", "Measure" | "Build") => Monitor,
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
            | "RemoveStore" | "ChangeSettings",
        ) => Admin,
        ("quorate.placement.Config", "Get") => Monitor,
        ("quorate.placement.Config", "Change") => Admin,
        ("keyspacepb.Keyspace", "GetAllKeyspaces") => AnyRole,
        ("quorate.placement.Keyspaces", "List") => AnyRole,
        ("quorate.placement.Keyspaces", "Change") => Admin,
        ("quorate.access.Access", "Transport") => Node,
        ("quorate.access.Access", "Roles" | "ChangeRoles") => Admin,
        ("quorate.recovery.StoreRecovery", "Survey" | "Fence" | "Recover") => Admin,
        ("quorate.recovery.PlacementRecovery", "Prepare" | "Fence" | "Announce") => Admin,
        ("quorate.ingest.Ingest", "Load") => Admin,
        ("quorate.ingest.Ingest", "Stage") => Node,
        ("quorate.consistency.Consistency", "Check") => Admin,
        ("quorate.consistency.Consistency", "CheckScheduled" | "Participate") => Node,
        _ => return None,
    })
}

/// What the audit calls an administrator's call: `SERVICE/METHOD`. `None` for those that their service
/// records itself, with their arguments.
pub fn audited_as(path: &str) -> Option<&str> {
    let call = path.rsplit('.').next()?;
    (!matches!(call.split_once('/')?.0, "Placement" | "Admin" | "Access" | "Config" | "Keyspaces"))
        .then_some(call)
}

/// Of a page.
pub fn page_requirement(path: &str) -> Option<Requirement> {
    match path {
        "/ready" => Some(Requirement::Connected),
        "/pd/api/v1/regions" => Some(Requirement::AnyRole),
        "/health" | "/metrics" | "/" | "/console" => Some(Requirement::Monitor),
        path => path.starts_with("/console/").then_some(Requirement::Monitor),
    }
}
