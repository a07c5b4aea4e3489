//! Measures how the stores share the load, from the counters in their metrics.
//!
//! A write counts on every replica that applies it, and a read on the store that serves it.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::Dialer;
use quorate_commands::cluster::probe;
use quorate_commands::exit::CliResult;
use quorate_commands::screen;
use quorate_proto::StoreId;

use super::demo_cluster::DemoCluster;
use crate::load::CheckedLoad;
use crate::metrics::counter;

const WRITES: &str = "quorate_raft_applied_entries_total";
const READS: &str = r#"quorate_store_requests_total{kind="raw_get",outcome="ok"}"#;
const TXN_READS: &str = r#"quorate_store_requests_total{kind="kv_get",outcome="ok"}"#;

/// The work of each store during some period.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct LoadShares {
    stores: BTreeMap<StoreId, Work>,
}

/// The log entries that a store has applied, and the reads that it has served.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Work {
    writes: f64,
    reads: f64,
}

impl LoadShares {
    /// Measures the stores' work for `time`, and shows the load's progress meanwhile.
    ///
    /// # Errors
    /// Placement does not respond, or a store's metrics cannot be read within the time limit.
    pub(super) async fn measure(
        cluster: &mut DemoCluster,
        load: &CheckedLoad,
        time: Duration,
    ) -> CliResult<Self> {
        let start = Self::read(cluster).await?;
        let end = load.elapsed() + time;
        while load.elapsed() < end {
            cluster.screen.set_rows(vec![load.progress_line()]);
            cluster.pause().await;
        }
        Ok(Self::read(cluster).await?.since(&start))
    }

    /// Prints one row of bars per store, below a heading that ends with `when`.
    pub(super) fn print(&self, cluster: &DemoCluster, when: &str) {
        cluster.screen.println(&format!("share of the load {when}:"));
        self.rows().iter().for_each(|row| cluster.screen.println(row));
    }

    /// Returns a short summary of all shares, in the order of the stores' ids.
    pub(super) fn summary(&self) -> String {
        let each = |field| {
            self.percents(field).map(|percent| percent.to_string()).collect::<Vec<_>>().join("/")
        };
        format!("writes {} %, reads {} %", each(|work| work.writes), each(|work| work.reads))
    }

    /// Returns whether no store applies more than 120 % of the mean store's writes.
    pub(super) fn has_even_writes(&self) -> bool {
        self.percents(|work| work.writes).all(|percent| percent * self.stores.len() as u64 <= 120)
    }

    /// Returns the work of each store since it started.
    async fn read(cluster: &DemoCluster) -> CliResult<Self> {
        let ids = cluster.local.store_ids(cluster.deadline).await?;
        let mut stores = BTreeMap::new();
        for member in &cluster.local.cluster().members {
            let Some(id) = ids.get(&member.name()) else { continue };
            let work = loop {
                let page =
                    probe::fetch_page(&Dialer::default(), &member.status_address, "/metrics");
                if let Some(work) = page.ok().and_then(|page| Work::parse(&page.body)) {
                    break work;
                }
                cluster.check_deadline(&format!("the metrics of {}", member.name()))?;
                cluster.pause().await;
            };
            stores.insert(StoreId(*id), work);
        }
        Ok(Self { stores })
    }

    fn since(mut self, start: &Self) -> Self {
        for (store, work) in &mut self.stores {
            let earlier = start.stores.get(store).copied().unwrap_or_default();
            work.writes -= earlier.writes;
            work.reads -= earlier.reads;
        }
        self
    }

    fn rows(&self) -> Vec<String> {
        let shares = self.percents(|work| work.writes).zip(self.percents(|work| work.reads));
        let row = |(store, (writes, reads)): (&StoreId, (u64, u64))| {
            format!(
                "{store:<4} writes {} {writes:>3} %   reads {} {reads:>3} %",
                screen::bar(writes, 100),
                screen::bar(reads, 100)
            )
        };
        self.stores.keys().zip(shares).map(row).collect()
    }

    /// Returns each store's share of `field`, in percent.
    fn percents(&self, field: fn(&Work) -> f64) -> impl Iterator<Item = u64> {
        let total = self.stores.values().map(field).sum::<f64>().max(1.0);
        self.stores.values().map(move |work| (100.0 * field(work) / total).round() as u64)
    }
}

impl Work {
    fn parse(page: &str) -> Option<Self> {
        let reads = [READS, TXN_READS].into_iter().filter_map(|name| counter(page, name));
        Some(Self { writes: counter(page, WRITES)?, reads: reads.reduce(|a, b| a + b)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(stores: &[(u64, u64)]) -> LoadShares {
        let work = |(writes, reads): &(u64, u64)| {
            let refused = r#"quorate_store_requests_total{kind="raw_get",outcome="busy"} 900"#;
            Work::parse(&format!("{WRITES} {writes}\n{refused}\n{READS} {reads}\n")).unwrap()
        };
        LoadShares { stores: (1..).map(StoreId).zip(stores.iter().map(work)).collect() }
    }

    #[test]
    fn shares_count_only_the_work_between_two_readings() {
        let start = reading(&[(5_000, 700), (5_000, 0), (0, 0)]);
        let shares = reading(&[(5_100, 700), (5_100, 30), (200, 10)]).since(&start);
        assert_eq!(shares.summary(), "writes 25/25/50 %, reads 0/75/25 %");
        let row = &shares.rows()[2];
        assert!(row.starts_with("s3") && row.contains(" 50 %") && row.ends_with(" 25 %"), "{row}");
    }

    #[test]
    fn idle_stores_have_no_share() {
        let start = reading(&[(10, 10), (20, 20)]);
        assert_eq!(start.clone().since(&start).summary(), "writes 0/0 %, reads 0/0 %");
    }
}
