//! Checks that `docs/metrics.md` lists every metric that the processes export.

use std::collections::BTreeMap;

use quorate_test_support::{Cluster, ClusterShape};
use quorate_tidy::{Workspace, tables};

/// The placeholder for the labels of a metric without samples. Fill them in by hand.
const UNKNOWN: &str = "?";

/// The metadata of one metric family.
#[derive(Default)]
struct Family {
    kind: String,
    help: String,
    /// Names of labels, in their order; `None` without a sample.
    labels: Option<String>,
}

fn families(page: &str) -> BTreeMap<String, Family> {
    let mut families: BTreeMap<String, Family> = BTreeMap::new();
    for line in page.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|l| l.split_once(' ')) {
            families.entry(name.to_owned()).or_default().help = help.to_owned();
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|l| l.split_once(' '))
        {
            families.entry(name.to_owned()).or_default().kind = kind.to_owned();
        } else {
            let (name, labels) = line.split_once('{').map_or_else(
                || (line.split(' ').next().unwrap(), ""),
                |(name, rest)| (name, rest.split_once('}').unwrap().0),
            );
            let parts = ["_bucket", "_sum", "_count"];
            let family = parts.iter().filter_map(|part| name.strip_suffix(part));
            let family = family.into_iter().find(|family| families.contains_key(*family));
            let family = families.get_mut(family.unwrap_or(name)).unwrap_or_else(|| {
                panic!("{line:?} belongs to no metric family with a TYPE line");
            });
            // Skip `le`, the histogram bucket label.
            let names = labels.split(',').filter_map(|label| Some(label.split_once('=')?.0));
            let names: Vec<&str> = names.filter(|name| *name != "le").collect();
            let names: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
            family.labels = Some(names.join(", "));
        }
    }
    families
}

/// Generates a process's rows. Labels of metrics without samples come from the `old` table.
fn generate_rows(page: &str, old: &str) -> Vec<String> {
    let mut rows = Vec::new();
    for (name, family) in families(page) {
        let name = format!("`{name}`");
        let row = old.lines().find(|row| row.starts_with(&format!("| {name} |")));
        let documented = row.and_then(|row| row.split(" | ").nth(2)).unwrap_or(UNKNOWN);
        let labels = family.labels.as_deref().unwrap_or(documented);
        rows.push(tables::row([name.as_str(), &family.kind, labels, &family.help]));
    }
    rows
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_page_lists_every_metric() {
    const PATH: &str = "docs/metrics.md";
    let cluster = Cluster::start(ClusterShape::small()).await;
    // A histogram has no sample before its first request.
    cluster.client().await.put("a", "b").await.unwrap();
    let workspace = Workspace::open().unwrap();
    let pages = workspace.texts("md").unwrap();
    let (_, manual) = pages.iter().find(|(path, _)| path == PATH).unwrap();
    let gateway = cluster.start_gateway(1, &[]);
    let nodes =
        [("store", &cluster.stores[0]), ("placement", &cluster.placements[0]), ("etcd", &gateway)];
    let shared = tables::table(manual, "shared").unwrap_or_default();
    let [store, placement, etcd] = nodes.map(|(name, node)| {
        let old = tables::table(manual, name).unwrap_or_default();
        generate_rows(&node.page("/metrics").unwrap().body, &format!("{old}\n{shared}"))
    });
    let (shared, store): (Vec<_>, Vec<_>) =
        store.into_iter().partition(|row| placement.contains(row));
    let placement: Vec<_> = placement.into_iter().filter(|row| !shared.contains(row)).collect();
    let header = "| Name | Type | Labels | Meaning |\n|---|---|---|---|\n";
    let tables = [("shared", shared), ("store", store), ("placement", placement), ("etcd", etcd)]
        .map(|(name, rows)| (name, format!("{header}{}", rows.concat())));
    let command = "cargo test --workspace --test process metrics_page_lists";
    let checked = tables::check_tables(&workspace, PATH, &tables, command);
    checked.unwrap_or_else(|error| panic!("{error}"));
    for (name, table) in tables {
        let unknown = table.lines().find(|row| row.contains(&format!(" | {UNKNOWN} | ")));
        assert_eq!(unknown, None, "{PATH}, table {name}: fill in this metric's labels by hand");
    }
}
