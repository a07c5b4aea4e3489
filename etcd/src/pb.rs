//! etcd's messages and gRPC clients, from all its protobuf packages.

#![allow(missing_docs, clippy::all, clippy::unwrap_used)]

macro_rules! packages {
    ($($name:ident: $package:literal,)*) => {$(
        mod $name {
            include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
            include!(concat!(env!("OUT_DIR"), "/", $package, ".serde.rs"));
        }
        pub use $name::*;
    )*};
}

packages! {
    mvccpb: "mvccpb",
    etcdserverpb: "etcdserverpb",
    v3lockpb: "v3lockpb",
    v3electionpb: "v3electionpb",
    health: "grpc.health.v1",
}
