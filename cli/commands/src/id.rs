//! Parses ids from the command line, either as they are displayed or as bare numbers.

use std::fmt;

use quorate_proto::{RegionId, StoreId};

/// Parses `17` or `r17`.
pub fn region_id(text: &str) -> Result<RegionId, String> {
    number(text, 'r').map(RegionId).ok_or_else(|| "a region is written as 17 or r17".to_owned())
}

/// Parses `2` or `s2`.
pub fn store_id(text: &str) -> Result<StoreId, String> {
    number(text, 's').map(StoreId).ok_or_else(|| "a store is written as 2 or s2".to_owned())
}

/// Parses a positive number that may follow `letter`.
pub(crate) fn number(text: &str, letter: char) -> Option<u64> {
    text.strip_prefix(letter).unwrap_or(text).parse().ok().filter(|number| *number > 0)
}

/// A member of a Raft group: a region's replica on a store, or a placement member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberId {
    /// `r7/s4`
    Replica(RegionId, StoreId),
    /// `placement/4`
    Placement(u64),
}

impl MemberId {
    /// Creates an id from a region id (0 for placement) and a node id.
    pub(crate) fn from_wire(region: u64, node: u64) -> Self {
        match region {
            0 => Self::Placement(node),
            region => Self::Replica(RegionId(region), StoreId(node)),
        }
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(region, store) => write!(f, "{region}/{store}"),
            Self::Placement(member) => write!(f, "placement/{member}"),
        }
    }
}

/// Splits `r7/s4`, `r7/db4` or `placement/4` into a group and the name of a process.
pub(crate) fn parse_member(text: &str) -> Result<(GroupId, String), String> {
    let parts = text.split_once('/').filter(|(_, name)| !name.is_empty());
    let parts = parts.or_else(|| text.starts_with("placement-").then_some(("placement", text)));
    let parts = parts.or_else(|| text.split_once(" on "));
    parts.and_then(|(group, name)| Some((parse_group(group).ok()?, name.to_owned()))).ok_or_else(|| {
        "a member is written as r7/s4 (the replica of region r7 on store s4) or placement/4 (the \
         placement member 4), or with a node's name after the slash"
            .to_owned()
    })
}

/// A Raft group: a region, or placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupId {
    /// `r7`
    Region(RegionId),
    /// `placement`
    Placement,
}

/// Parses `r7` or `placement`.
pub(crate) fn parse_group(text: &str) -> Result<GroupId, String> {
    if text == "placement" {
        return Ok(GroupId::Placement);
    }
    region_id(text)
        .map(GroupId::Region)
        .map_err(|_| "a group is written as r7 or placement".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_ids_can_be_parsed() {
        assert_eq!(region_id("r17"), Ok(RegionId(17)));
        assert_eq!(region_id("17"), Ok(RegionId(17)));
        assert_eq!(store_id("s2"), Ok(StoreId(2)));
        assert!(region_id("s17").is_err());
        assert!(store_id("0").is_err());
    }

    #[test]
    fn a_target_names_a_replica_or_a_placement_member() {
        let (region, placement) = (GroupId::Region(RegionId(7)), GroupId::Placement);
        for (text, group, name) in [
            (MemberId::from_wire(7, 4).to_string().as_str(), region, "s4"),
            (MemberId::from_wire(0, 4).to_string().as_str(), placement, "4"),
            ("7/4", region, "4"),
            ("r7/node/db1", region, "node/db1"),
            ("placement-4", placement, "placement-4"),
            ("placement on db1", placement, "db1"),
        ] {
            assert_eq!(parse_member(text), Ok((group, name.to_owned())));
        }
        for wrong in ["r7", "s4/r7", "placement/", ""] {
            assert!(parse_member(wrong).is_err_and(|message| message.contains("r7/s4")), "{wrong}");
        }
        assert_eq!(parse_group("placement"), Ok(GroupId::Placement));
        assert_eq!(parse_group("r3"), Ok(GroupId::Region(RegionId(3))));
        assert!(parse_group("s3").is_err());
    }
}
