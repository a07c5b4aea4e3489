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
/// etcd's service, as far as TiKV's clients ask placement for it.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}
/// PD's metadata storage, as far as TiKV's clients read it.
pub mod meta_storagepb {
    tonic::include_proto!("meta_storagepb");
}
/// Our own packages, nested as protobuf nests them, so that the generated `super::super`
/// finds [`metapb`]; use the names exported below.
pub mod quorate {
    /// Roles, and the state of TLS.
    pub mod access {
        tonic::include_proto!("quorate.access");
    }
    /// Between our own processes: Raft messages and snapshots.
    pub mod peer {
        tonic::include_proto!("quorate.peer");
    }
    /// What we add to TiKV's raw API.
    pub mod raw {
        tonic::include_proto!("quorate.raw");
    }
    /// Records that go into a region as files.
    pub mod ingest {
        tonic::include_proto!("quorate.ingest");
    }
    /// Consistency checks.
    pub mod consistency {
        tonic::include_proto!("quorate.consistency");
    }
    /// Recovery after a lost majority.
    pub mod recovery {
        tonic::include_proto!("quorate.recovery");
    }
    /// What is in a region's log.
    pub mod command {
        tonic::include_proto!("quorate.command");
    }
    /// Between stores, the command line and placement.
    pub mod placement {
        tonic::include_proto!("quorate.placement");
    }
    /// What placement replicates and stores.
    pub mod placement_state {
        tonic::include_proto!("quorate.placement_state");
    }
}
pub use quorate::consistency;
pub use quorate::{access, command, ingest, peer, placement, placement_state, raw, recovery};
