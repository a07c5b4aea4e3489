//! Conversions between placement's errors and gRPC statuses.

use quorate_proto::NodeId;
use quorate_proto::identity::MISDIRECTED;
use tonic::{Code, Status};

use crate::core::driver::{KnownGroup, MemberResponse, PlacementRefusal, RefusalKind};

/// Metadata key for the leader's address in an error.
const LEADER_HINT: &str = "quorate-leader";
/// Metadata key for the address that a follower has on record for the requesting member.
const RECORDED_ADDRESS: &str = "quorate-known-at";
/// Metadata key for the follower's [`KnownGroup`], encoded as three numbers.
const KNOWN_GROUP: &str = "quorate-known-group";
/// Metadata key for the follower's member id.
const RESPONDER: &str = "quorate-responder";

impl From<PlacementRefusal> for Status {
    fn from(refusal: PlacementRefusal) -> Self {
        let code = match refusal.kind {
            RefusalKind::Unavailable => Code::Unavailable,
            RefusalKind::Undetermined | RefusalKind::Superseded => Code::Aborted,
            RefusalKind::InvalidArgument => Code::InvalidArgument,
            RefusalKind::NotFound => Code::NotFound,
            RefusalKind::AlreadyExists => Code::AlreadyExists,
            RefusalKind::FailedPrecondition => Code::FailedPrecondition,
            RefusalKind::ResourceExhausted => Code::ResourceExhausted,
            RefusalKind::DeadlineExceeded => Code::DeadlineExceeded,
        };
        let mut status = Status::new(code, refusal.message);
        // Send an empty value if there is no address: 0.1.8 takes a missing key for a confirmation.
        let recorded_address = Some(refusal.recorded_address.unwrap_or_default());
        let known_group = refusal.known_group.map(encode_group);
        for (key, value) in [
            (LEADER_HINT, refusal.leader),
            (RECORDED_ADDRESS, recorded_address),
            (KNOWN_GROUP, known_group),
            (RESPONDER, refusal.responder.map(|id| id.0.to_string())),
        ] {
            if let Some(Ok(value)) = value.map(|value| value.parse()) {
                status.metadata_mut().insert(key, value);
            }
        }
        status
    }
}

fn encode_group(
    KnownGroup { version, is_voter: votes, required_confirmations: required }: KnownGroup,
) -> String {
    format!("{version} {} {required}", u8::from(votes))
}

fn decode_group(text: &str) -> Option<KnownGroup> {
    let numbers: Vec<u64> = text.split(' ').map(str::parse).collect::<Result<_, _>>().ok()?;
    let [version, votes, required] = numbers[..] else { return None };
    Some(KnownGroup {
        version,
        is_voter: votes == 1,
        required_confirmations: usize::try_from(required).ok()?,
    })
}

/// Converts a member's error status.
pub(crate) fn from_status<A>(status: &Status) -> MemberResponse<A> {
    if status.metadata().contains_key(MISDIRECTED) {
        return MemberResponse::NoResponse(status.message().to_owned());
    }
    let kind = match status.code() {
        Code::InvalidArgument => RefusalKind::InvalidArgument,
        Code::NotFound => RefusalKind::NotFound,
        Code::AlreadyExists => RefusalKind::AlreadyExists,
        Code::FailedPrecondition => RefusalKind::FailedPrecondition,
        Code::ResourceExhausted => RefusalKind::ResourceExhausted,
        Code::DeadlineExceeded => RefusalKind::DeadlineExceeded,
        Code::Aborted => RefusalKind::Undetermined,
        // Another kind of server has the address, and knows nothing about this group.
        Code::Unimplemented => {
            return MemberResponse::NoResponse(
                "the server at that address is not a placement member".to_owned(),
            );
        }
        // A retry, later or at another member, may succeed.
        Code::Unavailable
        | Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::PermissionDenied
        | Code::OutOfRange
        | Code::Internal
        | Code::DataLoss
        | Code::Unauthenticated => RefusalKind::Unavailable,
    };
    let metadata = |key| Some(status.metadata().get(key)?.to_str().ok()?.to_owned());
    MemberResponse::Refused(PlacementRefusal {
        leader: metadata(LEADER_HINT),
        recorded_address: metadata(RECORDED_ADDRESS),
        known_group: metadata(KNOWN_GROUP).as_deref().and_then(decode_group),
        responder: metadata(RESPONDER).and_then(|id| id.parse().ok()).map(NodeId),
        ..PlacementRefusal::new(kind, status.message())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_round_trip_with_the_registered_address() {
        let reply = |status| from_status::<()>(&status);
        assert!(matches!(reply(Status::unimplemented("")), MemberResponse::NoResponse(_)));
        let refusal = |reply| match reply {
            MemberResponse::Refused(refusal) => refusal,
            reply => panic!("{reply:?}"),
        };
        let recorded_address = |reply| refusal(reply).recorded_address;
        let sent = PlacementRefusal::new(RefusalKind::Unavailable, "retry later");
        assert_eq!(recorded_address(reply(sent.clone().into())).as_deref(), Some(""));
        let known_group =
            Some(KnownGroup { version: 7, is_voter: true, required_confirmations: 2 });
        let sent = PlacementRefusal {
            recorded_address: Some("m3:1".to_owned()),
            known_group,
            responder: Some(NodeId(2)),
            ..sent
        };
        assert_eq!(refusal(reply(sent.clone().into())), sent);
        // A refusal from outside the driver, such as a denied permission, confirms no address.
        assert_eq!(recorded_address(reply(Status::permission_denied("no"))), None);
    }
}
