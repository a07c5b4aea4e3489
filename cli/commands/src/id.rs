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

fn number(text: &str, letter: char) -> Option<u64> {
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
    /// Returns the wire representation: the region id (0 for placement) and the node id.
    pub(crate) fn to_wire(self) -> (u64, u64) {
        match self {
            Self::Replica(region, store) => (region.get(), store.get()),
            Self::Placement(member) => (0, member),
        }
    }
    /// Creates an id from its wire representation.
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

/// Parses `r7/s4` or `placement/4`.
pub(crate) fn parse_member(text: &str) -> Result<MemberId, String> {
    let syntax_error = || {
        "a member is written as r7/s4 (the replica of region r7 on store s4) or placement/4 (the \
         placement member 4)"
            .to_owned()
    };
    let (group, node) = text.split_once('/').ok_or_else(syntax_error)?;
    if group == "placement" {
        return number(node, 'm').map(MemberId::Placement).ok_or_else(syntax_error);
    }
    match (region_id(group), store_id(node)) {
        (Ok(region), Ok(store)) => Ok(MemberId::Replica(region, store)),
        (Err(_), _) | (_, Err(_)) => Err(syntax_error()),
    }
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
        let replica = MemberId::Replica(RegionId(7), StoreId(4));
        assert_eq!(parse_member("r7/s4"), Ok(replica));
        assert_eq!(parse_member("7/4"), Ok(replica));
        assert_eq!(parse_member("placement/4"), Ok(MemberId::Placement(4)));
        for wrong in ["r7", "s4/r7", "placement/", "placement/x", "r7/s4/1", ""] {
            assert!(parse_member(wrong).is_err_and(|message| message.contains("r7/s4")), "{wrong}");
        }
        for shown in ["r7/s4", "placement/4"] {
            let parsed = parse_member(shown).map(|target| (target.to_string(), target.to_wire()));
            let (text, (region, node)) = parsed.unwrap_or_default();
            assert_eq!(
                (text.as_str(), MemberId::from_wire(region, node).to_string().as_str()),
                (shown, shown)
            );
        }
        assert_eq!(parse_group("placement"), Ok(GroupId::Placement));
        assert_eq!(parse_group("r3"), Ok(GroupId::Region(RegionId(3))));
        assert!(parse_group("s3").is_err());
    }
}
