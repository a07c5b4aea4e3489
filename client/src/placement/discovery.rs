//! Discovery of placement's members and leader.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use futures::{
    StreamExt,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use quorate_proto::identity::DEFAULT_NODE_PORT;
use quorate_proto::metadata::{self, CLUSTER_VERSION, KNOWN_MEMBERS};
use quorate_proto::tls::is_handshake_failure;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::pdpb;
use quorate_proto::wire::pdpb::pd_client::PdClient;
use tonic::{
    Code, Status,
    body::Body,
    codegen::{
        Service,
        http::{Request, Response},
    },
    transport,
};
use tracing::{info, warn};

use super::{MEMBER_REFRESH_INTERVAL, leader::LeaderClient};
use crate::{
    base::{
        backoff::{BackoffKind, RetryDelays},
        error::{Error, Result},
    },
    connection::{
        grpc::{status_message, strip_scheme},
        link::Link,
    },
};

/// Timeout of a `GetMembers` call.
pub(super) const GET_MEMBERS_TIMEOUT: Duration = Duration::from_millis(1_000);
/// On connect, how long to wait after the first response for other members to confirm the cluster
/// id.
const CONFIRMATION_WAIT: Duration = Duration::from_millis(100);
/// That wait is this many times longer if the response lists no other member.
const SOLE_MEMBER_FACTOR: u32 = 5;
/// How long to wait for the other members after a majority has responded. A majority includes a
/// voter of the current leader, so a member that is down need not be waited for.
const MINORITY_WAIT: Duration = Duration::from_millis(50);

fn address_of(member: &pdpb::Member) -> Option<String> {
    member.client_urls.first().map(|url| strip_scheme(url).to_owned())
}

fn cluster_of(response: &pdpb::GetMembersResponse) -> u64 {
    response.header.as_ref().map_or(0, |header| header.cluster_id)
}

/// Returns the only cluster that accounts for all `responses`: each comes from that cluster, or
/// from an address at which that cluster lists a member.
fn owning_cluster(responses: &[(Arc<str>, pdpb::GetMembersResponse)]) -> Option<u64> {
    let owners = responses.iter().filter(|(_, owner)| {
        let lists = |address: &str| owner.members.iter().filter_map(address_of).any(|it| it == address);
        responses.iter().all(|(address, other)| {
            cluster_of(other) == cluster_of(owner)
                || lists(address)
                || matches!(&other.members[..], [sole] if address_of(sole).is_some_and(|it| lists(&it)))
        })
    });
    let mut ids = owners.map(|(_, owner)| cluster_of(owner));
    ids.next().filter(|first| ids.all(|id| id == *first))
}

impl LeaderClient {
    /// Runs the initial discovery: waits for a leader, and checks that all addresses belong to one
    /// cluster.
    pub(super) fn discover_initially(&self, deadline: Instant) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut backoff = RetryDelays::new(rand::random());
            let mut may_choose = self.cluster_id() == 0;
            let mut earlier_error = None;
            loop {
                let last_error = match self.query_members(deadline, CONFIRMATION_WAIT).await {
                    Ok(()) => return Ok(()),
                    Err(error @ Error::WrongCluster { .. }) if may_choose => {
                        self.choose_cluster(deadline).await.ok_or(error)?;
                        may_choose = false;
                        continue;
                    }
                    Err(error @ (Error::WrongCluster { .. } | Error::Refused { .. })) => {
                        return Err(error);
                    }
                    // An attempt that the deadline cuts short must not hide why the others failed.
                    Err(error) if Instant::now() >= deadline => {
                        return Err(earlier_error.unwrap_or(error));
                    }
                    Err(error) => error,
                };
                self.search_names(deadline).await;
                let wait = backoff.next(BackoffKind::Ordinary, Duration::ZERO);
                if Instant::now() + wait >= deadline {
                    return Err(last_error);
                }
                earlier_error = Some(last_error);
                tokio::time::sleep(wait).await;
            }
        })
    }

    /// Asks each address of the configured names for the members. One name may stand for all nodes,
    /// and its own channel may keep leading to a node that has no cluster yet.
    async fn search_names(&self, deadline: Instant) {
        let deadline = deadline.min(Instant::now() + GET_MEMBERS_TIMEOUT);
        let mut searches = Vec::new();
        for name in &self.configured_endpoints {
            searches.push(self.search_name(name, deadline));
        }
        // The next query reports why no member is found.
        let _ = tokio::time::timeout_at(deadline.into(), join_all(searches)).await;
    }

    async fn search_name(&self, name: &str, deadline: Instant) {
        let resolved = self.dialer.resolve(name).await.ok();
        let Some((sockets, dialer)) = resolved.filter(|(sockets, _)| sockets.len() > 1) else {
            return;
        };
        let dialer = &dialer;
        let ask = |socket: SocketAddr| async move {
            let channel = dialer.dial(&socket.to_string()).await.ok()?;
            let members = get_members(channel, deadline).await.ok()?.into_inner();
            let found = cluster_of(&members);
            let is_wanted = found != 0 && [0, found].contains(&self.cluster_id());
            is_wanted.then(|| self.update_members(&members))
        };
        join_all(sockets.into_iter().map(ask)).await;
    }

    /// Adopts the cluster that the configured addresses belong to, if another cluster has only
    /// taken over some of its members' addresses.
    async fn choose_cluster(&self, deadline: Instant) -> Option<()> {
        let deadline = deadline.min(Instant::now() + GET_MEMBERS_TIMEOUT);
        let mut calls = Vec::new();
        for address in &self.configured_endpoints {
            let call = get_members(self.channel(address).ok()?, deadline);
            let address = Arc::<str>::from(address.as_str());
            calls.push(async move {
                let members = call.await.ok()?.into_inner();
                (cluster_of(&members) != 0).then_some((address, members))
            });
        }
        let responses: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
        let owner = owning_cluster(&responses)?;
        // If only one side of the conflict has responded this time, nothing is known.
        let (address, _) = responses.iter().find(|(_, it)| cluster_of(it) != owner)?;
        warn!(%address, "ignoring another cluster at the address of a placement member");
        self.cluster_id.store(owner, Ordering::Relaxed);
        self.has_reached_floor.store(false, Ordering::Relaxed);
        self.leader.send_replace(None);
        Some(())
    }

    /// Queries all members for the leader.
    pub(super) fn discover(&self, deadline: Instant) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.query_members(deadline, Duration::ZERO).await })
    }

    /// Queries all members and adopts the first reported leader that differs from the cached one.
    /// Keeps the cached one only if no member names another. After adopting a leader, waits up to
    /// `confirmation_wait` to check the cluster ids of the remaining members. Except in the initial
    /// discovery, that wait is zero and members of other clusters are ignored.
    async fn query_members(&self, deadline: Instant, confirmation_wait: Duration) -> Result<()> {
        let cached_leader = self.leader();
        let knows_cluster_id = self.cluster_id() != 0;
        let deadline = deadline.min(Instant::now() + GET_MEMBERS_TIMEOUT);
        let channels: Vec<_> =
            self.channels.lock().iter().map(|(a, c)| (Arc::clone(a), c.clone())).collect();
        let mut responses: FuturesUnordered<_> = channels
            .into_iter()
            .map(|(address, channel)| async move {
                match get_members(channel, deadline).await {
                    Ok(response) => Ok((address, response)),
                    Err(status) => {
                        let mut failure = format!("{address}: {}", status_message(&status));
                        if status.code() == Code::Unimplemented {
                            // Another service is there. Resolve the name again next time.
                            self.close_channel(&address);
                            failure += &format!(
                                "; this is not a placement port: use the node's first port \
                                 ({DEFAULT_NODE_PORT} by default)"
                            );
                        }
                        Err((failure, is_rejection(&status)))
                    }
                }
            })
            .collect();
        let mut failures = Vec::new();
        let mut wrong_cluster = None;
        let (queried, mut rejections) = (responses.len(), 0);
        let mut same_leader = None;
        // Once a leader is found, the end of the wait for the remaining members.
        let mut found: Option<Instant> = None;
        let (mut responding_members, mut give_up_at) = (0, deadline + GET_MEMBERS_TIMEOUT);
        loop {
            let until = found.unwrap_or(give_up_at);
            let next = tokio::time::timeout_at(until.into(), responses.next()).await;
            let Ok(Some(response)) = next else { break };
            let (address, members) = match response {
                Ok(response) => response,
                Err((failure, is_rejected)) => {
                    rejections += usize::from(is_rejected);
                    failures.push(failure);
                    continue;
                }
            };
            if let Err(error) = self.check_cluster(&address, &members) {
                if !confirmation_wait.is_zero() && !knows_cluster_id {
                    return Err(error);
                }
                // Another cluster now uses a former member's address. Try the other members.
                self.close_channel(&address);
                wrong_cluster = Some(error);
                continue;
            }
            let members = members.into_inner();
            let is_alone = members.members.len() == 1;
            if cluster_of(&members) == 0
                && members.leader.is_none()
                && (is_alone || knows_cluster_id)
            {
                // This process may be about to found another cluster, so its list means nothing.
                failures.push(format!("{address} knows no leader"));
                continue;
            }
            self.update_members(&members);
            responding_members += usize::from(self.members().iter().any(|it| **it == *address));
            if responding_members > members.members.len() / 2 {
                give_up_at = give_up_at.min(Instant::now() + MINORITY_WAIT);
            }
            match members.leader.as_ref().and_then(address_of) {
                Some(leader)
                    if found.is_none() && cached_leader.as_deref() != Some(leader.as_str()) =>
                {
                    self.set_leader(&Arc::from(leader));
                    // A sole member among several addresses may have founded a second cluster.
                    let is_doubtful = is_alone && !knows_cluster_id;
                    found = Some(
                        Instant::now()
                            + confirmation_wait * if is_doubtful { SOLE_MEMBER_FACTOR } else { 1 },
                    );
                    if confirmation_wait.is_zero() {
                        break;
                    }
                }
                Some(leader) => same_leader = Some(leader),
                None => failures.push(format!("{address} knows no leader")),
            }
        }
        // Fail only if all members reject us: a single rejection may come from a member with a bad
        // certificate, while the healthy members are only slow to respond.
        if rejections == queried
            && !confirmation_wait.is_zero()
            && let Some(reason) = failures.pop()
        {
            return Err(Error::Refused { operation: "connect", reason });
        }
        match (found, same_leader) {
            (Some(_), _) | (_, Some(_)) => Ok(()),
            (None, None) => match wrong_cluster {
                // None of the configured addresses belongs to this cluster, which is a
                // configuration error.
                Some(error) if !confirmation_wait.is_zero() && failures.is_empty() => Err(error),
                wrong_cluster => {
                    failures.extend(wrong_cluster.map(|error| error.to_string()));
                    Err(self.unavailable_error(join_failures(&failures)))
                }
            },
        }
    }

    /// Keeps the member list current. Rediscovers the leader if it is unreachable. Never returns.
    ///
    /// The leader holds each call until its list differs from the client's.
    pub(super) async fn refresh_members(&self, leader: &Link) {
        loop {
            tokio::time::sleep(MEMBER_REFRESH_INTERVAL).await;
            let mut request = tonic::Request::new(pdpb::GetMembersRequest { header: None });
            // The response also carries the id of a cluster that was bootstrapped meanwhile.
            if self.cluster_id() != 0
                && let Ok(known) = self.members().join(",").parse()
            {
                request.metadata_mut().insert(KNOWN_MEMBERS, known);
            }
            if let Ok(response) = PdClient::new(leader.passive()).get_members(request).await
                && self.check_cluster(leader.target(), &response).is_ok()
            {
                self.update_members(response.get_ref());
            } else {
                let _ = self.discover(Instant::now() + GET_MEMBERS_TIMEOUT).await;
            }
        }
    }

    pub(super) fn update_members(&self, response: &pdpb::GetMembersResponse) {
        let members: Vec<String> = response.members.iter().filter_map(address_of).collect();
        if !members.is_empty() {
            members.clone_into(&mut self.members.lock());
        }
        for address in members {
            let is_new = !self.channels.lock().contains_key(address.as_str());
            // Skip addresses that cannot be parsed.
            if is_new && self.channel(&address).is_ok() {
                info!(address = %address, "discovered a placement member");
            }
        }
    }

    /// Checks that a response comes from this client's cluster, and records that cluster's version.
    pub(super) fn check_cluster(
        &self,
        address: &str,
        response: &tonic::Response<pdpb::GetMembersResponse>,
    ) -> Result<()> {
        let found = cluster_of(response.get_ref());
        if found == 0 {
            return Ok(());
        }
        let swapped =
            self.cluster_id.compare_exchange(0, found, Ordering::Relaxed, Ordering::Relaxed);
        if let Err(expected) = swapped
            && expected != found
        {
            return Err(Error::WrongCluster { address: address.to_owned(), expected, found });
        }
        let version = metadata::number(response.metadata(), CLUSTER_VERSION);
        if version.is_some_and(|version| version >= FLOOR_VERSION.into()) {
            self.has_reached_floor.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Joins failures. Those of the form `ADDRESS: REASON` are merged if they have the same reason.
fn join_failures(failures: &[String]) -> String {
    let mut groups: Vec<(Vec<&str>, &str)> = Vec::new();
    for failure in failures {
        let (address, reason) = failure.split_at(failure.find(": ").unwrap_or(0));
        match groups.iter_mut().find(|(_, known)| *known == reason) {
            Some((addresses, _)) => addresses.push(address),
            None => groups.push((vec![address], reason)),
        }
    }
    let texts = groups.into_iter().map(|(addresses, reason)| addresses.join(", ") + reason);
    texts.collect::<Vec<_>>().join("; ")
}

/// Returns true if either side rejected the other's identity.
fn is_rejection(status: &Status) -> bool {
    status.code() == Code::Unauthenticated || is_handshake_failure(status)
}

/// Calls `GetMembers` on one member.
pub(super) fn get_members<S>(
    channel: S,
    deadline: Instant,
) -> BoxFuture<'static, Result<tonic::Response<pdpb::GetMembersResponse>, Status>>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = transport::Error> + Send + 'static,
    S::Future: Send,
{
    Box::pin(async move {
        let mut client = PdClient::new(channel);
        // The header is omitted because a new client does not know the cluster id yet.
        let call = client.get_members(pdpb::GetMembersRequest { header: None });
        let response = tokio::time::timeout_at(deadline.into(), call).await;
        response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")))
    })
}

#[cfg(test)]
mod tests {
    use super::join_failures;

    #[test]
    fn a_shared_reason_is_stated_once() {
        let failures = ["a:1: not leader: new", "b:1 knows no leader", "c:1: not leader: new"];
        assert_eq!(
            join_failures(&failures.map(str::to_owned)),
            "a:1, c:1: not leader: new; b:1 knows no leader"
        );
    }
}
