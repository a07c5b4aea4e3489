//! What `quorate status`, the metrics, a removal and the console say about zones.

use quorate_test_support::{ClusterPermit, TestProcess, until};
use serde_json::Value;

use crate::RECOVERY_TIMEOUT;
use crate::browser::Browser;
use crate::nodes::{node, set_flags, start, stop, succeeds, through};

/// Waits until a healthy status contains all of `texts`.
#[track_caller]
fn await_status(node: &TestProcess, texts: &[&str]) {
    until(&format!("{texts:?}"), RECOVERY_TIMEOUT, || match succeeds(node, "status -o plain") {
        status if texts.iter().all(|text| status.contains(text)) => Ok(()),
        status => Err(status),
    });
}

fn console_address(node: &TestProcess) -> String {
    let (host, port) = node.address.rsplit_once(':').unwrap();
    format!("{host}:{}", port.parse::<u16>().unwrap() + 1)
}

/// Waits until placement's leader, which is one of `nodes`, exports `sample`.
#[track_caller]
fn await_sample(nodes: &[TestProcess], sample: &str) {
    let page = |node: &TestProcess| {
        let addresses = (String::new(), console_address(node));
        let server = TestProcess::at(&node.data, "", "", addresses, Vec::new());
        Some(server.page("/metrics").ok()?.body)
    };
    until(sample, RECOVERY_TIMEOUT, || match nodes.iter().filter_map(page).collect::<String>() {
        pages if pages.contains(sample) => Ok(()),
        pages => Err(pages),
    });
}

#[test]
fn a_healthy_cluster_says_whether_a_zone_may_fail() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut nodes = ["a", "b", "c"].map(|name| node(dir.path(), name, "--init --labels=zone=a"));
    start(&mut nodes[0]);
    succeeds(&nodes[0], "settings set lifecycle.stable_ms=200");
    await_status(
        &nodes[0],
        &["loss of zone a would stop", "outside zone a", "--labels zone=ZONE`"],
    );
    let join = format!("--join={}", nodes[0].address);
    for (node, labels) in nodes[1..].iter_mut().zip(["zone=b", "disk=ssd"]) {
        set_flags(node, &format!("{join} --labels={labels}"));
        start(node);
    }
    let advice = format!("restart {} with `--labels zone=ZONE,disk=ssd`", nodes[2].address);
    await_status(
        &nodes[0],
        &["survives 1 node failure · does not survive", "no zone label", &advice],
    );
    await_sample(&nodes, "zone_dependent_groups{cause=\"unlabelled\"} 3");

    for flags in ["--labels=zone=c", ""] {
        stop(&mut nodes[2]);
        set_flags(&mut nodes[2], flags);
        start(&mut nodes[2]);
    }
    await_status(&nodes[0], &["· survives the loss of a zone"]);
    await_sample(&nodes, "quorate_placement_survives_zone_loss 1");

    let mut spare = node(dir.path(), "d", &format!("{join} --labels=zone=a"));
    start(&mut spare);
    let remove = |node: &TestProcess, flags: &str| {
        let line = format!("node remove {} --timeout 60{flags}", node.address);
        until("the removal is accepted", RECOVERY_TIMEOUT, || match through(&nodes[0], &line) {
            output if output.code == 0 => Ok(output.stderr),
            output => Err(output.stderr),
        })
    };
    until("the spare node has joined", RECOVERY_TIMEOUT, || {
        let list = succeeds(&nodes[0], "node list");
        list.contains(&spare.address).then_some(()).ok_or(list)
    });
    let line = format!("node remove {} --timeout 60", nodes[2].address);
    through(&nodes[0], &line).assert_fails(1, &["too few zones", "--yes"]);
    let warning = remove(&nodes[2], " --yes");
    assert!(warning.contains("loss of a zone; add a node outside zones a, b"), "{warning}");
    let seeds = warning.split_once("--join ").unwrap().1.split(' ').next().unwrap();
    assert!(!seeds.contains(&nodes[2].address), "{warning}");
    let status: Value = serde_json::from_str(&succeeds(&nodes[0], "status -o json")).unwrap();
    assert_eq!(status["survives_zone_loss"], false);
    assert!(status["zone_warnings"].to_string().contains("zone a would stop"), "{status}");
    let warning = remove(&nodes[1], " --shrink");
    assert!(warning.contains("will not survive the loss of a zone"), "{warning}");
}

#[tokio::test]
#[ignore = "needs a browser: scripts/test.sh --ci"]
async fn the_console_warns_of_a_single_zone_and_fits_three_labels() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let labels = "zone=eu-central-1a,rack=row-12-rack-07,host=db-0001.fra.prod.example.com";
    let mut only = node(dir.path(), "a", &format!("--init --labels={labels}"));
    start(&mut only);
    let browser = Browser::start().await;
    browser.emulate(1280, "light").await;
    browser.open(&format!("http://{}", console_address(&only))).await;
    for text in ["rack=row-12-rack-07", "cores"] {
        browser.wait_for_text("#node-list", text).await;
    }
    let overflow = "$('#node-list .table').scrollWidth - $('#node-list .table').clientWidth";
    assert_eq!(browser.evaluate(overflow).await, 0);
    browser.wait_for_text("#health", "the loss of zone eu-central-1a would stop").await;
    assert_eq!(browser.errors().await, Vec::<Value>::new());
}
