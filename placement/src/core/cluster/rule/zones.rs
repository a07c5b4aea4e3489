//! Decides whether stores can hold a group's voters with only a minority in each zone.

use std::collections::BTreeMap;

use super::Rule;
use crate::core::cluster::labels::ZONE_LABEL;

/// If the stores with these labels cannot hold `needed` of a group's `voters` with only a minority
/// in each zone, returns the zones that have enough stores for such a minority.
pub fn lack_of_zones<'a>(
    needed: usize,
    voters: usize,
    stores: impl Iterator<Item = &'a BTreeMap<String, String>>,
) -> Option<Vec<String>> {
    let minority = voters / 2;
    let mut usable = BTreeMap::<&str, usize>::new();
    for zone in stores.filter_map(zone_of) {
        let count = usable.entry(zone).or_default();
        *count = minority.min(*count + 1);
    }
    let full = usable.iter().filter(|it| *it.1 == minority).map(|it| (*it.0).to_owned());
    (usable.values().sum::<usize>() < needed).then(|| full.collect())
}

/// Like [`lack_of_zones`], for the voter rules of one key range, of which there are at most seven.
pub fn lack_of_zones_for(
    rules: &[&Rule],
    stores: &[&BTreeMap<String, String>],
) -> Option<Vec<String>> {
    let voters = rules.iter().map(|rule| rule.count as usize).sum();
    // By Rado's theorem, all rules can be met together if each subset of them has enough stores.
    (1..1_u32 << rules.len()).find_map(|subset| {
        let chosen = || (0..rules.len()).filter(|at| subset & (1 << at) != 0).map(|at| rules[at]);
        let allowed = stores.iter().filter(|labels| chosen().any(|rule| rule.allows(labels)));
        let needed = chosen().map(|rule| rule.count as usize).sum();
        lack_of_zones(needed, voters, allowed.copied())
    })
}

/// Returns the zone of a store with these labels.
pub fn zone_of(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(ZONE_LABEL).map(String::as_str).filter(|zone| !zone.is_empty())
}
