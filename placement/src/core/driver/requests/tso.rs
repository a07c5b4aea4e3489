//! Timestamp requests (TSO).

use std::time::Duration;

use quorate_proto::alignment::BLOCK_TIMESTAMPS;
use quorate_proto::wire::pdpb;

use super::RequestResult;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::leader::oracle::{
    ClockReading, GrantedTimestamp, TimestampError, TimestampOracle,
};

/// How long a request for timestamps waits for the timestamp ceiling (the replicated upper bound of
/// all issued timestamps) to be raised.
const CEILING_TIMEOUT: Duration = Duration::from_secs(3);

/// A batch of timestamp requests.
#[derive(Clone, Debug)]
pub struct Timestamps {
    /// The number of timestamps for each request. They are served in order.
    pub counts: Vec<u64>,
    /// Whether an aligned commit will use one of them.
    pub is_block: bool,
}

impl Timestamps {
    /// Creates a batch that is not marked as a block.
    pub fn new(counts: Vec<u64>) -> Self {
        Self { counts, is_block: false }
    }

    /// Returns how long the batch must wait for time to supply its timestamps.
    pub(in crate::core) fn delay(&self, oracle: &TimestampOracle, at: ClockReading) -> Duration {
        let total = self.counts.iter().copied().fold(0, u64::saturating_add);
        let least = if self.is_block { BLOCK_TIMESTAMPS.into() } else { 0 };
        oracle.throttle(total.max(least), at)
    }

    pub(in crate::core) fn allocate(
        &self,
        oracle: &mut TimestampOracle,
        era_tag: Option<u32>,
        at: ClockReading,
    ) -> Result<Vec<GrantedTimestamp>, TimestampError> {
        oracle.set_tag(era_tag);
        let allocate =
            if self.is_block { TimestampOracle::allocate_block } else { TimestampOracle::allocate };
        self.counts.iter().map(|count| allocate(oracle, *count, at)).collect()
    }
}

impl LeaderRequest for Timestamps {
    type Response = Vec<GrantedTimestamp>;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let mut oracle = ctx.oracle.lock();
        let delay = self.delay(&oracle, ctx.at);
        if ctx.waited < delay {
            return Ok(RequestStep::Wait(delay - ctx.waited));
        }
        match self.allocate(&mut oracle, ctx.state.era_tag(), ctx.at) {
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
        let granted = Timestamps::new(vec![1]).evaluate(ctx)?;
        Ok(granted.map(|granted| Self::Response {
            header,
            timestamp: granted.first().map(|it| (*it).into()),
        }))
    }
}
