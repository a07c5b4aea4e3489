//! Names the process for which a call is meant, so that another process at its address rejects the
//! call (`docs/design/routing.md#identity`).

use std::fmt;

use crate::{NodeId, StoreId};
use tonic::Request;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::metadata::MetadataMap;

/// A node's first port if none is given. It is PD's, which TiKV's clients expect.
pub const DEFAULT_NODE_PORT: u16 = 2379;

/// The `BatchCommands` response header with the milliseconds for which the process has been serving.
pub const UPTIME_HEADER: &str = "quorate-uptime-ms";

/// Request metadata: the [`Recipient`], as `CLUSTER/KIND/ID`.
const RECIPIENT: &str = "quorate-recipient";
/// Marks the error of a server that is not the recipient. The call has had no effect.
pub const MISDIRECTED: &str = "quorate-misdirected";

/// The identity of a server. An id of 0 is unknown, and matches every id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipient {
    /// The id of its cluster.
    pub cluster_id: u64,
    /// True for a placement member, false for a store. The two kinds may have equal ids.
    pub is_member: bool,
    /// Its member id or store id.
    pub id: u64,
}

impl Recipient {
    /// Names a store.
    pub const fn store(cluster_id: u64, store: StoreId) -> Self {
        Self { cluster_id, is_member: false, id: store.0 }
    }

    /// Names a placement member.
    pub const fn member(cluster_id: u64, member: NodeId) -> Self {
        Self { cluster_id, is_member: true, id: member.0 }
    }

    /// Names any placement member of a cluster.
    pub const fn any_member(cluster_id: u64) -> Self {
        Self::member(cluster_id, NodeId(0))
    }

    /// Names a node without a placement seat. It stands in for any member, but not for a given one.
    pub const fn gateway(cluster_id: u64) -> Self {
        Self::member(cluster_id, NodeId(u64::MAX))
    }

    /// Returns the recipient of a request, if it names one in a known format.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let (cluster_id, rest) = headers.get(RECIPIENT)?.to_str().ok()?.split_once('/')?;
        let cluster_id = cluster_id.parse().ok()?;
        match rest.split_once('/')? {
            ("store", id) => Some(Self::store(cluster_id, StoreId(id.parse().ok()?))),
            ("member", id) => Some(Self::member(cluster_id, NodeId(id.parse().ok()?))),
            _ => None,
        }
    }

    /// Adds this recipient to the headers of a request.
    pub fn attach(self, headers: &mut HeaderMap) {
        let kind = if self.is_member { "member" } else { "store" };
        if let Ok(value) = HeaderValue::try_from(format!("{}/{kind}/{}", self.cluster_id, self.id))
        {
            headers.insert(RECIPIENT, value);
        }
    }

    /// Returns a request for this recipient.
    pub fn request<T>(self, message: T) -> Request<T> {
        let mut headers = HeaderMap::new();
        self.attach(&mut headers);
        Request::from_parts(MetadataMap::from_headers(headers), Default::default(), message)
    }

    /// Returns true unless the two are known to be different servers.
    pub fn matches(self, other: Self) -> bool {
        let agree = |one: u64, other: u64| one == other || one == 0 || other == 0;
        self.is_member == other.is_member
            && agree(self.cluster_id, other.cluster_id)
            && agree(self.id, other.id)
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.is_member, self.id) {
            (true, 0) => write!(f, "a placement member"),
            (true, u64::MAX) => write!(f, "a node without a seat"),
            (true, id) => write!(f, "placement-{id}"),
            (false, 0) => write!(f, "a store"),
            (false, id) => write!(f, "s{id}"),
        }?;
        write!(f, " of cluster {}", self.cluster_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_the_kind_and_the_id_must_match() {
        let own = Recipient::member(7, NodeId(1));
        for (named, matches) in [
            (own, true),
            (Recipient::any_member(7), true),
            (Recipient::any_member(0), true),
            (Recipient::member(8, NodeId(1)), false),
            (Recipient::member(7, NodeId(2)), false),
            (Recipient::store(7, StoreId(1)), false),
        ] {
            let headers = named.request(()).into_parts().0.into_headers();
            assert_eq!(Recipient::of(&headers), Some(named));
            assert_eq!(named.matches(own), matches, "{named}");
        }
    }
}
