//! Timestamp requests (TSO).

use std::time::Duration;

use quorate_wire::pdpb;

use super::EvaluationResult;
use crate::core::driver::{Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind};
use crate::core::oracle::{GrantedTimestamp, NoTimestamp};

/// How long a request for timestamps waits for the ceiling to be raised.
const CEILING_PATIENCE: Duration = Duration::from_secs(3);

/// A batch of timestamp requests, each given as a count. They are served in order.
#[derive(Clone, Debug)]
pub struct Timestamps(pub Vec<u64>);

impl LeaderRequest for Timestamps {
    type Answer = Vec<GrantedTimestamp>;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        led.leader.gave_timestamps = true;
        let given = self.0.iter().map(|count| led.oracle.allocate(*count, led.at));
        match given.collect::<Result<_, _>>() {
            Ok(timestamps) => Ok(Evaluation::Answer(timestamps)),
            Err(NoTimestamp::Ceiling) if led.waited < CEILING_PATIENCE => {
                Ok(Evaluation::Wait(CEILING_PATIENCE - led.waited))
            }
            Err(error @ NoTimestamp::Ceiling) => {
                Err(PlacementRefusal::new(RefusalKind::Unavailable, error.to_string()))
            }
            Err(error @ NoTimestamp::Count(_)) => {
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
    type Answer = pdpb::GetMinTsResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        if let Some(header) = led.refuse(self.header.as_ref()) {
            return Ok(Evaluation::Answer(Self::Answer { header: Some(header), timestamp: None }));
        }
        let header = led.header();
        let given = Timestamps(vec![1]).answer(led)?;
        Ok(given
            .map(|given| Self::Answer { header, timestamp: given.first().map(|it| (*it).into()) }))
    }
}
