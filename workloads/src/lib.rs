//! Workloads that exercise a cluster: `quorate bench`, `quorate demo`, and the self-verifying
//! read/write load that demos and process tests run while they inject faults.

pub mod bench;
pub mod demo;
pub mod load;
