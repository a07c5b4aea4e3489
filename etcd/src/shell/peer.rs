//! The state of one connection: its caller's permissions, and its unsent responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::access::{AccessDenial, Permissions};
use quorate_server::listen::{Caller, LivePermissions};

use super::node::Node;
use crate::core::access::{Guarded, authorize, authorize_key, granted_until};
use crate::core::error::{Code, Error, Result};
use crate::core::limits::{Budget, Reservation};

/// The memory that a queued message takes in addition to its bytes.
const MESSAGE_BYTES: usize = 256;
/// The unsent bytes at which a connection's streams pause while memory is scarce.
const FAIR_BYTES: usize = 256 << 10;
/// The same once seven eighths are in use. This much for every connection fits in another sixteenth.
const LAST_BYTES: usize = 4 << 10;

/// A client's connection.
pub(super) struct Peer {
    pub(super) node: Arc<Node>,
    pub(super) caller: Caller,
    pub(super) unsent: Unsent,
    /// Created on first use, because the caller is known only after the TLS handshake.
    permissions: Mutex<Option<LivePermissions>>,
}

impl Peer {
    pub(super) fn new(node: Arc<Node>, caller: Caller) -> Self {
        Self { node, caller, unsent: Unsent::new(), permissions: Mutex::default() }
    }

    /// Runs a check on the current permissions. A denial's details go to the audit log.
    pub(super) fn check<T>(
        &self,
        check: impl FnOnce(&Permissions) -> Result<T, AccessDenial>,
    ) -> Result<T> {
        self.with_permissions(|live| check(live.current())).map_err(|denial| {
            self.caller.security().record_denial(&self.caller, &denial);
            match denial {
                AccessDenial::Unauthenticated(text) => {
                    Error::Other(Code::Unauthenticated, text.into())
                }
                AccessDenial::Forbidden(_) => Error::PermissionDenied,
                AccessDenial::Pending => Error::NotServing(denial.to_string()),
            }
        })
    }

    /// Checks the keys of a request, and those of its leases.
    pub(super) async fn authorize(&self, request: &impl Guarded) -> Result<()> {
        for (lease, role) in self.check(|permissions| authorize(permissions, request))? {
            let granted =
                |key: &[u8]| self.with_permissions(|it| granted_until(it.current(), role, key));
            let leases = &self.node.backend()?.gateway.leases;
            if let Some(key) = Box::pin(leases.first_key_outside(lease, &granted)).await? {
                self.check(|held| authorize_key(held, role, &key))?;
            }
        }
        Ok(())
    }

    /// Returns the number of times that the caller has lost read access to some keys.
    pub(super) fn revocations(&self) -> u64 {
        self.with_permissions(LivePermissions::revocations)
    }

    fn with_permissions<T>(&self, read: impl FnOnce(&mut LivePermissions) -> T) -> T {
        read(
            self.permissions
                .lock()
                .get_or_insert_with(|| LivePermissions::new(self.caller.clone())),
        )
    }
}

/// The memory of a connection's messages that have not been written to its socket.
///
/// They are counted in two generations, which shows whether any is old without timing each.
pub(super) struct Unsent {
    generations: [Budget; 2],
    current: AtomicUsize,
}

struct ChargedMessage {
    bytes: Vec<u8>,
    _memory: [Reservation; 2],
}

impl AsRef<[u8]> for ChargedMessage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Unsent {
    fn new() -> Self {
        Self { generations: [usize::MAX; 2].map(Budget::new), current: AtomicUsize::new(0) }
    }

    /// Charges a message to the connection and to the gateway's `memory`, until it is dropped.
    pub(super) fn charge(&self, bytes: Vec<u8>, memory: &Budget) -> Bytes {
        let budgets = [memory, &self.generations[self.current.load(Relaxed)]];
        let mut reservations = budgets.map(Budget::reservation);
        reservations.iter_mut().for_each(|it| it.set(MESSAGE_BYTES + bytes.capacity()));
        Bytes::from_owner(ChargedMessage { bytes, _memory: reservations })
    }

    /// Returns true if the connection's streams must not produce a message now. They leave some
    /// memory to small unary responses.
    pub(super) fn must_pause(&self, memory: &Budget) -> bool {
        let share = if memory.used() > memory.capacity() / 8 * 7 { LAST_BYTES } else { FAIR_BYTES };
        is_scarce(memory)
            && (memory.used() > memory.capacity() / 16 * 15
                || self.generations.iter().map(Budget::used).sum::<usize>() > share)
    }

    /// Starts a new generation if the previous one has been sent. Returns true if memory is scarce
    /// and a message has been waiting since before the previous tick.
    pub(super) fn tick(&self, memory: &Budget) -> bool {
        let previous = 1 - self.current.load(Relaxed);
        if self.generations[previous].used() > 0 {
            return is_scarce(memory);
        }
        self.current.store(previous, Relaxed);
        false
    }
}

fn is_scarce(memory: &Budget) -> bool {
    memory.used() > memory.capacity() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stalled_connection_is_paused_and_evicted_and_only_if_memory_is_scarce() {
        let (memory, stalled, busy) = (Budget::new(8 << 20), Unsent::new(), Unsent::new());
        let old = stalled.charge(vec![0; 1 << 20], &memory);
        assert!(!stalled.tick(&memory) && !stalled.tick(&memory) && !stalled.must_pause(&memory));
        let large = stalled.charge(vec![0; 4 << 20], &memory);
        assert!(stalled.must_pause(&memory) && stalled.tick(&memory));
        for _ in 0..3 {
            let _recent = busy.charge(vec![0; 100], &memory);
            assert!(!busy.must_pause(&memory) && !busy.tick(&memory));
        }
        let rest = stalled.charge(vec![0; 3 << 20], &memory);
        assert!(busy.must_pause(&memory));
        drop((old, large, rest));
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn many_stalled_connections_with_small_messages_do_not_pause_another() {
        let memory = Budget::new(16 << 20);
        let stalled = Vec::from_iter((0..200).map(|_| Unsent::new()));
        let running = (0..300).flat_map(|_| &stalled).filter(|it| !it.must_pause(&memory));
        let _messages = Vec::from_iter(running.map(|it| it.charge(vec![0; 1 << 10], &memory)));
        assert!(stalled.iter().all(|it| it.must_pause(&memory)));
        assert!(!Unsent::new().must_pause(&memory));
    }
}
