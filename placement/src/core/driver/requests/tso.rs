//! Timestamp requests (TSO).

use std::time::Duration;

use quorate_wire::pdpb;

use super::RequestResult;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::leader::oracle::{GrantedTimestamp, TimestampError};

/// How long a request for timestamps waits for the timestamp ceiling (the replicated upper bound of
/// all issued timestamps) to be raised.
const CEILING_TIMEOUT: Duration = Duration::from_secs(3);

/// A batch of timestamp requests, each given as a count. They are served in order.
#[derive(Clone, Debug)]
pub struct Timestamps(pub Vec<u64>);

impl LeaderRequest for Timestamps {
    type Response = Vec<GrantedTimestamp>;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let total = self.0.iter().copied().fold(0, u64::saturating_add);
        let delay = ctx.oracle.throttle(total, ctx.at);
        if ctx.waited < delay {
            return Ok(RequestStep::Wait(delay - ctx.waited));
        }
        ctx.leader.issued_timestamps = true;
        ctx.oracle.set_tag(ctx.state.era_tag());
        let granted = self.0.iter().map(|count| ctx.oracle.allocate(*count, ctx.at));
        match granted.collect::<Result<_, _>>() {
            Ok(timestamps) => Ok(RequestStep::Response(timestamps)),
            Err(TimestampError::Ceiling) if ctx.waited < CEILING_TIMEOUT => {
                Ok(RequestStep::Wait(CEILING_TIMEOUT - ctx.waited))
            }
            Err(error @ TimestampError::Ceiling) => {
                Err(PlacementRefusal::new(RefusalKind::Unavailable, error.to_string()))
            }
            Err(error @ TimestampError::Count(_)) => {
                Err(PlacementRefusal::new(RefusalKind::InvalidArgument, error.to_string()))
            }
        }
    }
}

impl From<GrantedTimestamp> for pdpb::Timestamp {
    fn from(timestamp: GrantedTimestamp) -> Self {
        Self {
            physical: i64::try_from(timestamp.physical_ms).unwrap_or(i64::MAX),
            logical: i64::try_from(timestamp.logical).unwrap_or(i64::MAX),
        }
    }
}

/// A single oracle issues all timestamps, so the minimum over all oracles is its next timestamp.
impl LeaderRequest for pdpb::GetMinTsRequest {
    type Response = pdpb::GetMinTsResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        if let Some(header) = ctx.check_header(self.header.as_ref()) {
            return Ok(RequestStep::Response(Self::Response {
                header: Some(header),
                timestamp: None,
            }));
        }
        let header = ctx.header();
        let granted = Timestamps(vec![1]).evaluate(ctx)?;
        Ok(granted.map(|granted| Self::Response {
            header,
            timestamp: granted.first().map(|it| (*it).into()),
        }))
    }
}
