//! Reconstructs the tree of region splits from successive region listings. Does no IO.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::{RegionId, keys};

/// An observed split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObservedSplit {
    /// The region that was split.
    pub(super) parent: RegionId,
    /// The new region.
    pub(super) child: RegionId,
    /// The split key.
    pub(super) at: Bytes,
}

/// The regions seen so far.
#[derive(Debug, Default)]
pub(super) struct Lineage {
    /// The start key of each region in the last listing.
    starts: BTreeMap<Bytes, RegionId>,
    children: BTreeMap<RegionId, Vec<RegionId>>,
    roots: Vec<RegionId>,
}

impl Lineage {
    /// Takes the id and start key of all regions, in key order, and returns the splits since the
    /// last call. Several splits between two calls are inferred from their result.
    pub(super) fn observe(&mut self, regions: &[(RegionId, Bytes)]) -> Vec<ObservedSplit> {
        let first = self.starts.is_empty();
        let known: Vec<RegionId> = self.starts.values().copied().collect();
        let mut splits = Vec::new();
        for (index, (id, start)) in regions.iter().enumerate() {
            if first {
                self.roots.push(*id);
            } else if !known.contains(id) && !self.is_child(*id) {
                // A parent keeps the right end of its range, so it is the next known region.
                let mut after = regions[index + 1..].iter().map(|(other, _)| *other);
                let parent = after.find(|other| known.contains(other));
                let Some(parent) = parent.or_else(|| self.covering(start)) else { continue };
                let at = regions.get(index + 1).map_or(Bytes::new(), |(_, start)| start.clone());
                self.children.entry(parent).or_default().push(*id);
                splits.push(ObservedSplit { parent, child: *id, at });
            }
        }
        self.starts = regions.iter().map(|(id, start)| (start.clone(), *id)).collect();
        splits
    }

    fn is_child(&self, id: RegionId) -> bool {
        self.children.values().flatten().any(|child| *child == id)
    }

    /// Returns the region that held `key` in the last listing.
    fn covering(&self, key: &Bytes) -> Option<RegionId> {
        self.starts.range(..=key.clone()).next_back().map(|(_, id)| *id)
    }

    /// Renders the tree with one region per line, truncated to `max_lines` lines.
    pub(super) fn tree(&self, max_lines: usize) -> Vec<String> {
        let starts: BTreeMap<RegionId, &Bytes> =
            self.starts.iter().map(|(start, id)| (*id, start)).collect();
        let mut lines = Vec::new();
        for root in &self.roots {
            self.branch(*root, "", "", &starts, &mut lines);
        }
        let hidden = lines.len().saturating_sub(max_lines);
        lines.truncate(max_lines);
        if hidden > 0 {
            lines.push(format!("… and {hidden} more"));
        }
        lines
    }

    fn branch(
        &self,
        id: RegionId,
        prefix: &str,
        child_indent: &str,
        starts: &BTreeMap<RegionId, &Bytes>,
        lines: &mut Vec<String>,
    ) {
        let from = match starts.get(&id) {
            Some(start) if start.is_empty() => "from the first key".to_owned(),
            Some(start) => format!("from {}", keys::show(start)),
            None => String::new(),
        };
        lines.push(format!("{prefix}{id} {from}"));
        let children = self.children.get(&id).map_or(&[][..], Vec::as_slice);
        for (number, child) in children.iter().enumerate() {
            let last = number + 1 == children.len();
            let (branch, rest) = if last { ("└ ", "  ") } else { ("├ ", "│ ") };
            let (prefix, child_indent) =
                (format!("{child_indent}{branch}"), format!("{child_indent}{rest}"));
            self.branch(*child, &prefix, &child_indent, starts, lines);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions(list: &[(u64, &'static str)]) -> Vec<(RegionId, Bytes)> {
        list.iter().map(|(id, start)| (RegionId(*id), Bytes::from(*start))).collect()
    }

    #[test]
    fn a_parent_keeps_the_rightmost_range() {
        let mut lineage = Lineage::default();
        assert_eq!(lineage.observe(&regions(&[(4, "")])), []);
        let split = |parent, child, at: &'static str| ObservedSplit {
            parent: RegionId(parent),
            child: RegionId(child),
            at: Bytes::from(at),
        };
        assert_eq!(lineage.observe(&regions(&[(8, ""), (4, "m")])), [split(4, 8, "m")]);
        assert_eq!(lineage.observe(&regions(&[(8, ""), (4, "m")])), []);
        let two = regions(&[(12, ""), (8, "f"), (16, "m"), (4, "t")]);
        assert_eq!(lineage.observe(&two), [split(8, 12, "f"), split(4, 16, "t")]);
        assert_eq!(
            lineage.tree(10),
            ["r4 from t", "├ r8 from f", "│ └ r12 from the first key", "└ r16 from m"]
        );
        assert_eq!(lineage.tree(2), ["r4 from t", "├ r8 from f", "… and 2 more"]);
    }
}
