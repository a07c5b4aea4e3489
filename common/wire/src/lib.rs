//! Wire messages with all their fields, for the servers and the internals of the SDK. This crate is
//! not a stable API.
//!
//! The structs and enums of [`quorate_proto::wire`] are public and exhaustive, so they cannot gain
//! fields. A line that is added to a released definition in `proto/proto` is marked `// [server]`
//! and exists only here. A type that has no such line, and contains no type that has one, is the
//! same type in both crates. See `docs/design/routing.md#wire-compatibility` for the reasons.

pub mod alignment;
pub mod change_id;
pub mod checksum;
pub mod clock_offset;
pub mod footprint;
pub mod generation;
pub mod identity;
pub mod keys;
pub mod legacy;
pub mod metadata;
pub mod phrase;
pub mod quota;
pub mod readiness;
pub mod reason;
pub mod route;
pub mod version;

use prost::Message;
pub use quorate_proto::wire::metapb;
use quorate_proto::wire::tikvpb::batch_commands_request as public_request;

use crate::tikvpb::batch_commands_request::{Request, request::Cmd};

/// Declares the module of a protobuf package. Generated items shadow the re-exported ones.
macro_rules! package {
    ($module:ident, $package:literal) => {
        #[doc = concat!("The protobuf package `", $package, "`.")]
        #[allow(missing_docs, unreachable_pub, unused_imports, clippy::all)]
        pub mod $module {
            pub use quorate_proto::wire::$module::*;
            tonic::include_proto!($package);
        }
    };
}

package!(errorpb, "errorpb");
package!(etcdserverpb, "etcdserverpb");
package!(health, "grpc.health.v1");
package!(keyspacepb, "keyspacepb");
package!(kvrpcpb, "kvrpcpb");
package!(meta_storagepb, "meta_storagepb");
package!(pdpb, "pdpb");
package!(tikvpb, "tikvpb");

/// Quorate's own packages, nested as in protobuf so that generated relative paths resolve.
mod quorate {
    package!(access, "quorate.access");
    package!(change_feed, "quorate.change_feed");
    package!(command, "quorate.command");
    package!(consistency, "quorate.consistency");
    package!(ingest, "quorate.ingest");
    package!(peer, "quorate.peer");
    package!(placement, "quorate.placement");
    package!(placement_state, "quorate.placement_state");
    package!(raw, "quorate.raw");
    package!(recovery, "quorate.recovery");
}
pub use quorate::{
    access, change_feed, command, consistency, ingest, peer, placement, placement_state, raw,
    recovery,
};

/// Converts a message between its public and its server type by encoding and decoding it.
/// Fields that `To` lacks are dropped.
///
/// # Errors
/// The two types are not the same protobuf message.
pub fn transcode<To: Message + Default>(from: &impl Message) -> Result<To, prost::DecodeError> {
    To::decode(from.encode_to_vec().as_slice())
}

/// Applies `map`, which works on the SDK's public type, to a server-side command. For tests.
///
/// # Panics
/// Panics if the command is server-only.
pub fn map_as_public(
    command: Cmd,
    map: impl FnOnce(public_request::request::Cmd) -> public_request::request::Cmd,
) -> Cmd {
    const SAME: &str = "the public and server types should be the same protobuf message";
    let public: public_request::Request = transcode(&Request { cmd: Some(command) }).expect(SAME);
    let mapped = public_request::Request { cmd: public.cmd.map(map) };
    transcode::<Request>(&mapped).expect(SAME).cmd.expect("the command must not be server-only")
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::kvrpcpb as public;

    use super::*;

    #[test]
    fn server_only_fields_are_absent_from_the_public_types() {
        let server = kvrpcpb::KvPair { key: "k".into(), commit_ts: 7, ..Default::default() };
        // An exhaustive literal, as a user of an earlier release may have written it.
        let public = public::KvPair { error: None, key: "k".into(), value: "".into() };
        assert_eq!(transcode(&server), Ok(public.clone()));
        assert_eq!(transcode(&public), Ok(kvrpcpb::KvPair { commit_ts: 0, ..server }));
    }
}
