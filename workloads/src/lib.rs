//! Workloads that exercise a cluster: `quorate bench`, `quorate demo`, and the checked load that
//! demos and process tests run while they inject faults.

pub mod bench;
pub mod demo;
pub mod load;
