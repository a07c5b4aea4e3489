//! Chooses how many learners are promoted together, and which.

use super::MemberRecord;
use super::group::{Group, MemberStatus};

/// Returns how many of `candidates` ready learners may join `voters` voters in one joint consensus
/// change: the largest number that makes the total odd and does not exceed `target`.
///
/// This applies only to adding voters; replacing a voter always promotes exactly one learner.
pub fn safe_batch(voters: usize, candidates: usize, target: usize) -> usize {
    let max = candidates.min(target.saturating_sub(voters));
    (1..=max).rev().find(|batch| (voters + batch) % 2 == 1).unwrap_or(0)
}

/// Returns the best `count` candidates. Prefers those that failure domains separate best from the
/// voters and the candidates already chosen, then those that joined first.
pub fn choose<'a>(
    group: &'a Group,
    mut candidates: Vec<(&'a MemberRecord, &'a MemberStatus)>,
    count: usize,
) -> Vec<(&'a MemberRecord, &'a MemberStatus)> {
    let mut taken: Vec<&MemberStatus> = group.voters().collect();
    let mut chosen = Vec::new();
    candidates.sort_by_key(|(record, _)| (record.joined_ms, record.node));
    while chosen.len() < count && !candidates.is_empty() {
        let isolation = |member: &MemberStatus| member.isolation(taken.iter().copied());
        let mut best = 0;
        for (number, (_, member)) in candidates.iter().enumerate() {
            if isolation(member) > isolation(candidates[best].1) {
                best = number;
            }
        }
        let (record, member) = candidates.remove(best);
        taken.push(member);
        chosen.push((record, member));
    }
    chosen
}
