//! etcd's messages and gRPC services, from all its protobuf packages.

#![allow(missing_docs, clippy::all, clippy::unwrap_used)]

macro_rules! packages {
    ($($name:ident),*) => {$(
        mod $name {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".serde.rs"));
        }
        pub use $name::*;
    )*};
}

packages!(mvccpb, etcdserverpb, v3lockpb, v3electionpb);
