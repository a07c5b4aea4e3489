//! Measures how far placement's clock is from real time, for `status` and `backup restore --at`.
//!
//! There are two references, and either may be wrong: the wall clocks of a majority of placement's
//! members, and the wall clock of the machine that runs the command.

use quorate_client::PlacementClient;
use quorate_consensus::shell::clock::wall_ms;
use quorate_proto::clock_offset::describe_offset;

/// How far placement's clock is ahead, in milliseconds; negative if it is behind. Change log
/// segments store this message.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, serde::Serialize)]
pub struct ClockLead {
    #[prost(sint64, tag = "1")]
    ahead_of_members_ms: i64,
    #[prost(sint64, tag = "2")]
    ahead_of_client_ms: i64,
}

impl ClockLead {
    /// Asks placement's leader. Returns `None` if it does not respond.
    pub async fn measure(placement: &PlacementClient) -> Option<Self> {
        let sent_ms = wall_ms();
        let clock = placement.clock().await.ok()?;
        // Of the local times during the call, take the nearest, so that a delay is not counted.
        let client_ms = clock.placement_ms.max(sent_ms).min(wall_ms());
        let ahead_of = |other_ms| clock.placement_ms.wrapping_sub(other_ms).cast_signed();
        Some(Self {
            ahead_of_members_ms: ahead_of(clock.majority_ms),
            ahead_of_client_ms: ahead_of(client_ms),
        })
    }

    /// Returns the lead over the reference that differs more.
    pub(crate) fn largest_ms(self) -> i64 {
        std::cmp::max_by_key(self.ahead_of_members_ms, self.ahead_of_client_ms, |ms| {
            ms.unsigned_abs()
        })
    }

    /// Describes the differences of at least `tolerance_ms`. `client` names the measuring machine.
    pub fn describe(self, client: &str, tolerance_ms: u64) -> Option<String> {
        let leads = [
            (self.ahead_of_members_ms, "its members' wall clocks".to_owned()),
            (self.ahead_of_client_ms, format!("the clock of {client}")),
        ];
        let large = leads.iter().filter(|(ms, _)| ms.unsigned_abs() >= tolerance_ms);
        let parts = Vec::from_iter(large.map(|(ms, of)| format!("{} {of}", describe_offset(*ms))));
        (!parts.is_empty()).then(|| parts.join(" and "))
    }
}
