//! The task that keeps a [`Link`] to placement's leader, and the member list current.
//!
//! While the leader is slow to respond, the task asks the other members who leads. It closes a link
//! only when they name another leader or when another connection works, so the calls and streams
//! to a leader that is merely overloaded continue.

use std::{future::ready, sync::Arc, time::Instant};

use futures::{FutureExt as _, Stream, StreamExt as _};
use quorate_proto::identity::Recipient;
use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};

use super::{MEMBER_REFRESH_INTERVAL, discovery::GET_MEMBERS_TIMEOUT, leader::LeaderClient};
use crate::connection::{
    link::{Connector, Gateways, Link, LinkState},
    path::{HEAD_START, PathHealth, TICK},
};

/// Stops the task when dropped.
pub(super) struct LinkTask(AbortHandle);

impl LinkTask {
    pub(super) fn start(client: &Arc<LeaderClient>) -> Self {
        Self(client.runtime().spawn(Arc::clone(client).maintain_link()).abort_handle())
    }
}

impl Drop for LinkTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Ends a long-lived stream of requests when `link` is retired, so that its sender reopens it on
/// the next link.
pub(super) fn until_retired<S: Stream>(
    link: &Link,
    requests: S,
) -> impl Stream<Item = S::Item> + use<S> {
    let watched = link.clone();
    let retired = async move { watched.until(|state| state.is_retired).await };
    requests.take_until(retired.boxed())
}

impl LeaderClient {
    /// Returns the connector for members. Its gateways are the configured addresses that no member
    /// advertises. A sole address is one in any case, because not all members are tried as relays.
    pub(super) fn connector(&self) -> Connector {
        let (members, mut addresses) = (self.members(), self.configured_endpoints.clone());
        if addresses.len() > 1 {
            addresses.retain(|address| !members.contains(address));
        }
        let gateways = Gateways { addresses, delay: HEAD_START };
        let connector = Connector::new(self.dialer.clone(), self.options().connect_timeout);
        let (keepalive, alarm) = (self.options().keepalive, self.alarm.clone());
        Connector { keepalive, gateways, alarm, ..connector }
    }

    /// Returns the link to the cached leader, or the error of the next attempt to open one.
    pub(super) async fn link(&self) -> Result<Link, String> {
        let mut links = self.link.subscribe();
        loop {
            self.runtime_watch.check().map_err(|error| error.to_string())?;
            let current = links.borrow_and_update().clone();
            if let Ok(link) = current
                && link.is_usable()
                && self.leader().as_deref() == Some(link.target())
            {
                return Ok(link);
            }
            self.link_wanted.notify_one();
            // The timeout covers a link that is usable again before the task has replaced it.
            if timeout(TICK, links.changed()).await.is_ok() {
                links.borrow().clone()?;
            }
        }
    }

    async fn maintain_link(self: Arc<Self>) {
        let mut leaders = self.leader.subscribe();
        loop {
            // The initial discovery has found a leader.
            let Some(leader) = leaders.borrow_and_update().clone() else { return };
            let mut current = None;
            tokio::select! {
                _ = leaders.changed() => {}
                () = self.stay_connected(&leader, &mut current) => {}
            }
            current.iter().for_each(Link::retire);
        }
    }

    /// Keeps a link to `leader` in `current`. Never returns.
    async fn stay_connected(&self, leader: &str, current: &mut Option<Link>) {
        let connector = self.connector().expecting(Recipient::any_member(self.cluster_id()));
        loop {
            let old = current.clone();
            let recovered = async move {
                let old = old?;
                old.until(LinkState::is_usable).await;
                Some(old)
            };
            let opened = tokio::select! {
                biased;
                Some(old) = recovered => Ok(old),
                opened = connector.connect(leader, ready(self.members()).boxed()) => opened,
                () = sleep(HEAD_START).then(|()| self.poll_members()) => continue,
            };
            let mut link = match opened {
                Ok(link) => link,
                Err(why) => {
                    self.link.send_modify(|link| *link = Err(format!("{leader}: {why}")));
                    let discovery = self.discover(Instant::now() + GET_MEMBERS_TIMEOUT);
                    tokio::select! {
                        () = self.link_wanted.notified() => {}
                        () = discovery.then(|_| sleep(MEMBER_REFRESH_INTERVAL)) => {}
                    }
                    continue;
                }
            };
            if let Some(old) = current.as_ref() {
                // A leader that was paused responds on both links. Keep the one with open streams.
                let recovered = timeout(2 * TICK, old.until(LinkState::is_usable));
                if !old.state().is_retired && recovered.await.is_ok() {
                    link = old.clone();
                } else {
                    old.retire();
                }
            }
            if current.replace(link.clone()).is_none() {
                self.close_channel(leader);
            }
            self.link.send_modify(|published| *published = Ok(link.clone()));
            tokio::select! {
                () = link.until(|state| !state.is_usable()) => {}
                () = self.poll_members_while_suspect(&link) => {}
                () = self.refresh_members(&link) => {}
            }
        }
    }

    async fn poll_members_while_suspect(&self, link: &Link) {
        loop {
            link.until(|state| state.health != PathHealth::Responsive).await;
            tokio::select! {
                () = link.until(|state| state.health == PathHealth::Responsive) => {}
                () = self.poll_members() => {}
            }
        }
    }

    /// Keeps asking the members for the leader. Never returns.
    async fn poll_members(&self) {
        loop {
            let started_at = Instant::now();
            let _ = self.discover(started_at + GET_MEMBERS_TIMEOUT).await;
            // Members that are slow to respond are asked less often.
            sleep((2 * started_at.elapsed()).clamp(TICK, GET_MEMBERS_TIMEOUT)).await;
        }
    }
}
