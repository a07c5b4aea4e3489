//! Checks metrics, alert rules and the Grafana dashboard with the real Prometheus and promtool.

use std::fs::{self, File};
use std::process::Command;

use quorate_test_support::{BackgroundCommand, Cluster, TestProcess, eventually, free_port};
use serde_json::{Value, json};

use crate::conditions::TIMEOUT;

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/prometheus-rules.yml");
const DASHBOARD: &str = include_str!("../../docs/grafana-dashboard.json");

/// Checks that promtool has no complaint about the metrics of `node`.
pub(crate) fn lint_metrics(node: &TestProcess) {
    let page = node.page("/metrics").unwrap().body;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, &page).unwrap();
    let output =
        Command::new("promtool").args(["check", "metrics"]).stdin(file.reopen().unwrap()).output();
    let output = output.expect("cannot run promtool from the PATH; see docs/testing.md");
    let complaints = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{}: {complaints}", node.name);
}

/// A Prometheus server that has loaded the alert rules and scrapes a cluster.
pub(crate) struct Prometheus {
    _process: BackgroundCommand,
    address: String,
    http: reqwest::Client,
}

impl Prometheus {
    /// Starts the server and waits until it has scraped every process.
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        let job = |name: &str, nodes: &[TestProcess]| {
            let targets = Vec::from_iter(nodes.iter().map(|node| &node.status_address));
            json!({ "job_name": name, "static_configs": [{ "targets": targets }] })
        };
        let jobs =
            [job("quorate-placement", &cluster.placements), job("quorate-store", &cluster.stores)];
        let config = json!({
            "global": { "scrape_interval": "1s" },
            "rule_files": [RULES],
            "scrape_configs": jobs,
        });
        fs::write(cluster.home().join("prometheus.yml"), config.to_string()).unwrap();
        let address = format!("127.0.0.1:{}", free_port());
        let log = cluster.home().join("prometheus.log");
        let mut command = Command::new("prometheus");
        command
            .current_dir(cluster.home())
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=prometheus"])
            .arg(format!("--web.listen-address={address}"))
            .stderr(File::create(&log).unwrap());
        #[allow(deprecated, reason = "reqwest needs a provider even for plain HTTP")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let http = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().unwrap();
        let server = Self { _process: BackgroundCommand::start(command), address, http };
        let all_up = format!("sum(up) == {}", cluster.placements.len() + cluster.stores.len());
        eventually("Prometheus scrapes every process", TIMEOUT, || async {
            let with_log = |error| format!("{error}\n{}", fs::read_to_string(&log).unwrap());
            server.series_with_data(&all_up).await.map_err(with_log)
        })
        .await;
        server
    }

    /// Runs a query, and returns the labels of a series whose value is a finite number.
    async fn series_with_data(&self, query: &str) -> Result<Value, String> {
        let url = format!("http://{}/api/v1/query", self.address);
        let url = reqwest::Url::parse_with_params(&url, [("query", query)]).unwrap();
        let response = self.http.get(url).send().await.map_err(|error| error.to_string())?;
        let response: Value = response.json().await.map_err(|error| error.to_string())?;
        let mut series = response["data"]["result"].as_array().into_iter().flatten();
        let found =
            series.find(|it| it["value"][1].as_str().unwrap().parse().is_ok_and(f64::is_finite));
        found.map(|it| it["metric"].clone()).ok_or_else(|| response.to_string())
    }

    /// Checks that each query of the dashboard returns data, with the labels that its legend uses.
    pub(crate) async fn check_dashboard(&self) {
        let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
        let panels = dashboard["panels"].as_array().unwrap().iter();
        let targets = Vec::from_iter(panels.filter_map(|it| it["targets"].as_array()).flatten());
        assert!(!targets.is_empty() && targets.len() == DASHBOARD.matches("\"expr\"").count());
        for target in targets {
            let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "10m");
            let labels = eventually(&query, TIMEOUT, || self.series_with_data(&query)).await;
            for placeholder in target["legendFormat"].as_str().unwrap().split("{{").skip(1) {
                let (label, _) = placeholder.split_once("}}").unwrap();
                assert!(labels[label].is_string(), "{query} has no label {label}");
            }
        }
    }
}
