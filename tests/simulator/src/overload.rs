//! The settings of a run that offers its stores more writes than their disks can take.

use crate::event_queue::MS;
use crate::random::{Span, pick, stream};

/// The disks of all stores, and a burst of writes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Overload {
    /// The bytes that a disk writes per second.
    pub(crate) bandwidth: u64,
    /// The size of a disk in bytes.
    pub(crate) disk_bytes: u64,
    /// The offered load, as a multiple of what the disks can take.
    pub(crate) factor: u64,
    pub(crate) value_bytes: u64,
    pub(crate) heavy_clients: u64,
    /// Whether heavy clients resend a write after two seconds, as earlier releases of the SDK do.
    pub(crate) resends: bool,
    /// Whether all clients use etcd's API, through one gateway.
    pub(crate) has_gateway: bool,
    /// Whether stores enforce roles. The heavy clients then share a certificate, and a rival with
    /// one connection offers as much as all of them.
    pub(crate) has_roles: bool,
    /// When a store dies and returns, from the start of the burst.
    pub(crate) outage: Option<Span>,
}

impl Overload {
    pub(crate) fn draw(seed: u64) -> Self {
        let rng = &mut stream(seed, "overload");
        // Higher loads have slower disks, which keeps a run to about 300 puts a second.
        let (factor, sizes) = match seed % 4 {
            1 => (5, [(512, 8), (1_024, 16), (2_048, 64)]),
            3 => (2, [(512, 4), (2_048, 16), (4_096, 64)]),
            _ => (20, [(512, 16), (512, 24), (1_024, 48)]),
        };
        let (bandwidth_kib, value_kib): (u64, u64) = pick(rng, &sizes);
        // Any three consecutive seeds have a store that returns after the burst, and one during it.
        let returns = [Some(28_000 * MS), None, Some(10_000 * MS)][seed as usize % 3];
        let (has_gateway, has_roles) = (seed % 8 >= 4, seed % 4 == 1);
        Self {
            has_gateway,
            has_roles,
            bandwidth: bandwidth_kib << 10,
            // A small disk cannot hold the log of a long outage. A gateway's puts overwrite nothing.
            disk_bytes: pick(rng, &if has_gateway { [1_000; 3] } else { [10, 10, 1_000] })
                * (bandwidth_kib << 10),
            factor,
            value_bytes: value_kib << 10,
            heavy_clients: pick(rng, &if has_roles { [16; 4] } else { [1, 1, 4, 16] }),
            resends: pick(rng, &[true, false]),
            outage: returns.map(|at| (pick(rng, &[0, 4_000]) * MS, at)),
        }
    }

    /// Returns the puts per second that one disk takes. Each is written to the log, and applied.
    pub(crate) fn puts_per_disk(&self) -> u64 {
        self.bandwidth / (2 * self.value_bytes)
    }
}
