//! Generated code, one module for each protobuf package.
#![allow(missing_docs, unreachable_pub, clippy::all)]

/// TiKV's description of regions, peers and stores.
pub mod metapb {
    tonic::include_proto!("metapb");
}
/// TiKV's region errors.
pub mod errorpb {
    tonic::include_proto!("errorpb");
}
/// TiKV's raw and transactional key-value requests.
pub mod kvrpcpb {
    tonic::include_proto!("kvrpcpb");
}
/// TiKV's store service.
pub mod tikvpb {
    tonic::include_proto!("tikvpb");
}
/// PD's service.
pub mod pdpb {
    tonic::include_proto!("pdpb");
}
/// PD's keyspace service.
pub mod keyspacepb {
    tonic::include_proto!("keyspacepb");
}
/// The standard health service.
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}
/// The subset of etcd's service that TiKV's clients call on placement.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}
/// The subset of PD's metadata storage that TiKV's clients read.
pub mod meta_storagepb {
    tonic::include_proto!("meta_storagepb");
}
/// Quorate's own packages, nested as in protobuf so that the generated `super::super` paths resolve
/// to [`metapb`]. Use the re-exports below instead.
pub mod quorate {
    /// Access control roles and TLS status.
    pub mod access {
        tonic::include_proto!("quorate.access");
    }
    /// Raft messages and snapshots between servers.
    pub mod peer {
        tonic::include_proto!("quorate.peer");
    }
    /// Quorate's extensions to TiKV's raw API.
    pub mod raw {
        tonic::include_proto!("quorate.raw");
    }
    /// The change feed of transactional keys.
    pub mod change_feed {
        tonic::include_proto!("quorate.change_feed");
    }
    /// Bulk ingestion of records as files.
    pub mod ingest {
        tonic::include_proto!("quorate.ingest");
    }
    /// Consistency checks.
    pub mod consistency {
        tonic::include_proto!("quorate.consistency");
    }
    /// Unsafe recovery after a lost quorum.
    pub mod recovery {
        tonic::include_proto!("quorate.recovery");
    }
    /// The commands in a region's Raft log.
    pub mod command {
        tonic::include_proto!("quorate.command");
    }
    /// Placement's services for stores and the CLI.
    pub mod placement {
        tonic::include_proto!("quorate.placement");
    }
    /// Placement's replicated commands and persistent state.
    pub mod placement_state {
        tonic::include_proto!("quorate.placement_state");
    }
}
pub use quorate::{access, command, ingest, peer, placement, placement_state, raw, recovery};
pub use quorate::{change_feed, consistency};
