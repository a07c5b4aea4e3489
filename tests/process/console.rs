//! The web console in a real browser, served by a follower, on a healthy and then a failing
//! cluster.

use std::process::Command;
use std::time::Duration;

use crate::browser::Browser;
use bytes::Bytes;
use quorate_client::Transaction;
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::wire::placement::SplitRegionRequest;
use quorate_proto::{key, memcomparable};
use quorate_test_support::{
    BackgroundCommand, Cluster, ClusterShape, TestProcess, eventually, isolated, program, until,
};
use serde_json::{Value, json};

use crate::RECOVERY_TIMEOUT;

const MARKUP: &str = "<img src=x onerror=alert(1)>&amp;#";

// WebDriver's names of keys.
const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";
const LEFT: &str = "\u{e012}";
const UP: &str = "\u{e013}";

/// Returns a key of maximum length that is not valid UTF-8.
fn longest_key() -> Bytes {
    vec![0xfe; MAX_KEY_BYTES].into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a browser: scripts/test.sh --ci"]
async fn an_operator_finds_a_hot_spot_and_sees_the_cluster_fail() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    cluster.quorate(&["settings", "set", "merge.enabled=off"]).with_code(0);
    eventually("the regions are split", RECOVERY_TIMEOUT, || async {
        let keys = vec![MARKUP.into(), "hot".into(), "read".into(), longest_key()];
        let request = SplitRegionRequest { keys, region_id: 0 };
        cluster.placement().await.split_region(request).await.map_err(|error| error.to_string())
    })
    .await;
    let client = cluster.client().await;
    // This load is far below the hot-region scheduler's threshold.
    let load = tokio::spawn(async move {
        loop {
            let _ = tokio::join!(client.put("hot/1", "v"), client.get("read/1"));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let browser = Browser::start().await;
    let follower = (cluster.placement_leader().await + 1) % 3;
    browser.emulate(1200, "light").await;
    browser.open(&format!("http://{}", cluster.placements[follower].status_address)).await;
    browser.wait_for_text("#health", "Healthy").await;
    for store in &cluster.stores {
        browser.wait_for_text("#store-list", &store.address).await;
    }

    is_read_only_and_rejects_invalid_input(&browser).await;
    keys_are_searchable_and_never_parsed_as_markup(&browser, &cluster).await;
    scheduling_is_explained(&browser, &cluster).await;
    the_heat_map_leads_to_the_hot_region(&browser, &cluster).await;
    charts_show_the_load(&browser).await;
    each_store_has_a_page(&browser, &cluster).await;
    an_import_does_not_wash_out_the_heat_map(&browser, &cluster).await;
    load.abort();
    backups_and_slow_requests_are_shown(&browser, &cluster).await;
    let holder = locks_are_listed_with_their_waiters(&browser, &cluster).await;
    fits_a_narrow_dark_window(&browser, &cluster).await;
    holder.rollback().unwrap();
    a_lost_store_is_explained(&browser, &mut cluster).await;
    agrees_with_the_command_line(&cluster, &cluster.placements[follower]);
    data_is_marked_stale_without_a_leader(&browser, &mut cluster, follower).await;
    assert_eq!(browser.errors().await, Vec::<Value>::new());
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a browser: scripts/test.sh --ci"]
async fn the_overview_names_the_client_that_saturates_a_store() {
    let cluster = match crate::admission::throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    let browser = Browser::start().await;
    browser.open(&format!("http://{}", cluster.placements[0].status_address)).await;
    browser.wait_for_text("#health", "Healthy").await;
    let (client, mut writers) = (cluster.client().await, tokio::task::JoinSet::new());
    for _ in 0..100 {
        let client = client.clone();
        writers.spawn(async move {
            loop {
                _ = client.put("key", vec![7; 16 << 10]).await;
            }
        });
    }
    browser.wait_for_text("#health", "100 % from 127.").await;
}

async fn region_of(cluster: &Cluster, key: impl Into<Bytes>) -> String {
    cluster.placement().await.get_region(key.into()).await.unwrap().region.id.to_string()
}

async fn go_to(browser: &Browser, view: &str) {
    browser.click(&format!("nav a[href='#{view}']")).await;
    browser.until(&format!("$('nav [aria-current]').hash === '#{view}'")).await;
}

/// Waits until the page has drawn newer data.
async fn await_refresh(browser: &Browser) {
    let before = browser.evaluate("$('#as-of').innerText").await;
    browser.until(&format!("$('#as-of').innerText !== {before}")).await;
}

async fn is_read_only_and_rejects_invalid_input(browser: &Browser) {
    for (request, expected) in [
        ("'api/overview', { method: 'POST' }", "405"),
        ("'api/heat?period=ever'", "`24h`"),
        ("'api/regions?order=luck'", "400 unknown order: use key"),
        ("'api/regions?key=' + 'k'.repeat(9000)", "400 a key of 9000 bytes"),
        ("'api/regions?key=k&kind=sql'", "400 unknown kind"),
        ("'api/regions?key=k&keyspace=shp'", "400 there is no keyspace"),
        ("'api/charts?store=r1'", "400 a store is written as"),
        ("'api/locks?prefix=' + 'k'.repeat(9000)", "400 a key of 9000 bytes"),
        ("'api/regions/s1'", "400 a region is written as"),
    ] {
        let req = format!("fetch({request}).then(async (it) => it.status + ' ' + await it.text())");
        let response = browser.evaluate(&req).await;
        assert!(response.as_str().unwrap().contains(expected), "{request}: {response}");
    }
    assert_eq!(browser.errors().await, Vec::<Value>::new());
    let parse = "(async () => { $('footer').innerHTML = '<b>' })().catch((error) => error.name)";
    assert_eq!(browser.evaluate(parse).await, "TypeError", "the CSP must forbid parsing markup");
    assert!(!browser.errors().await.is_empty(), "the browser logged no CSP violation");
}

async fn keys_are_searchable_and_never_parsed_as_markup(browser: &Browser, cluster: &Cluster) {
    browser.press(&(TAB.repeat(6) + ENTER)).await;
    browser.wait_for_text("#region-list", MARKUP).await;
    // Set the field directly, because typing 32,768 characters takes too long.
    let search = async |text: &str, css: &str, expected: &str| {
        let paste = format!("$('#key').value = {}, $('#key').focus()", json!(text));
        browser.evaluate(&paste).await;
        browser.press(ENTER).await;
        browser.wait_for_text(css, expected).await;
    };
    for key in [MARKUP.into(), longest_key()] {
        let written = key::display(&key);
        search(&written, "#region h2", &region_of(cluster, key).await).await;
        browser.wait_for_text("#region .key", &written).await;
        browser.wait_for_text("#region", "3 of 3").await;
    }
    assert_eq!(browser.evaluate("$('main img')").await, Value::Null);
    search("r999999", "#region", "r999999 is not known").await;
    search(r"a\q", "form", "bad escape at byte 1").await;

    browser.evaluate("getSelection().selectAllChildren($('#region-list .key'))").await;
    await_refresh(browser).await;
    let selection_and_input = browser.evaluate("[String(getSelection()), $('#key').value]").await;
    assert_eq!(selection_and_input, json!([MARKUP, r"a\q"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a browser: scripts/test.sh --ci"]
async fn transactional_keys_are_found_and_decoded() {
    let (cluster, browser) =
        (&Cluster::start(ClusterShape::small()).await, &Browser::start().await);
    browser.open(&format!("http://{}", cluster.placements[0].status_address)).await;
    browser.wait_for_text("#health", "Healthy").await;
    cluster.quorate(&["region", "split", "--txn", "customer/2"]).with_code(0);
    let holder = region_of(cluster, memcomparable::encode(b"customer/3")).await;
    go_to(browser, "regions").await;
    browser.wait_for_text("#region-list", "txn customer/2").await;
    browser
        .evaluate("$('#kind').value = 'txn', $('#key').value = 'customer/3', $('#key').focus()")
        .await;
    browser.press(ENTER).await;
    browser.wait_for_text("#region h2", &holder).await;
    browser.wait_for_text("#region", "txn customer/2").await;
    go_to(browser, "heat").await;
    browser.wait_for_text("#heat-map .keys", "txn customer/2").await;
    assert_eq!(browser.errors().await, Vec::<Value>::new());
}

async fn scheduling_is_explained(browser: &Browser, cluster: &Cluster) {
    cluster.quorate(&["scheduler", "pause", "hot-region"]).with_code(0);
    go_to(browser, "scheduling").await;
    browser.wait_for_text("[data-key=hot-region]", "paused").await;
    let ended = cluster.placement().await.operators(0, true).await.unwrap();
    let split = ended.iter().find(|operator| operator.kind == "split").unwrap();
    browser.wait_for_text("#ended", &split.reason).await;
}

async fn the_heat_map_leads_to_the_hot_region(browser: &Browser, cluster: &Cluster) {
    go_to(browser, "heat").await;
    browser.wait_for_text("#readout", "hot → read").await;
    browser.wait_for_text("#readout a", &region_of(cluster, "hot").await).await;
    // In the heat map's newest column, only the third of five rows (the hot region) is coloured.
    browser
        .until(
            "[0, 1, 2, 3, 4].map((y) => $('#plot canvas').getContext('2d')
                .getImageData($('#plot canvas').width - 1, y, 1, 1).data.join())
                .every((colour, y, all) => (colour !== all[0]) === (y === 2))",
        )
        .await;
    browser.click("a[href*='metric=read_keys']").await;
    browser.wait_for_text("#readout", r"read → \xfe").await;
    browser.click("#plot").await;
    browser.wait_for_text("#readout", "hot → read").await;
    browser.press(ESCAPE).await;
    browser.wait_for_text("#readout", r"read → \xfe").await;

    browser.click("#plot").await;
    await_refresh(browser).await;
    browser.press(UP).await;
    browser.wait_for_text("#readout", &format!("{MARKUP} → hot")).await;
    browser.press(ENTER).await;
    browser
        .wait_for_text("#region-list tbody tr:only-child", &region_of(cluster, MARKUP).await)
        .await;
}

async fn charts_show_the_load(browser: &Browser) {
    go_to(browser, "metrics").await;
    for chart in ["throughput", "read-latency", "write-latency", "cpu", "memory"] {
        let values = format!("[...document.querySelectorAll('#{chart} .values b')]");
        let drawn = format!("$('#{chart} path.blue')?.getBBox().width > 0");
        browser
            .until(&format!("{drawn} && {values}.every((it) => parseFloat(it.innerText) > 0)"))
            .await;
    }
    // All charts share the cursor.
    browser.evaluate("$('#throughput .chart').focus()").await;
    browser.press(LEFT).await;
    browser.until("$('#errors .crosshair') && $('#errors .about').innerText.includes(':')").await;
    browser.press(ESCAPE).await;
    browser.until("!$('.crosshair')").await;
}

async fn each_store_has_a_page(browser: &Browser, cluster: &Cluster) {
    let store = cluster.store_ids()[1];
    browser.click(&format!("#by-store [data-key={store}] a")).await;
    browser.wait_for_text("#store", &cluster.stores[1].address).await;
    let regions = cluster.placement().await.status().await.unwrap().regions;
    browser.until(&format!("$('#replicas .values b')?.innerText === '{regions}'")).await;
    browser.wait_for_text("#store-regions", MARKUP).await;
    browser.wait_for_text("#store-events", &format!("{store} has joined")).await;
    browser.until("$('#store-events').innerText.match(/has joined/g).length === 1").await;
    let unknown = format!("location.hash = 'stores?id=' + encodeURIComponent({})", json!(MARKUP));
    browser.evaluate(&unknown).await;
    browser.wait_for_text("#store", &format!("There is no store {MARKUP}")).await;
}

async fn an_import_does_not_wash_out_the_heat_map(browser: &Browser, cluster: &Cluster) {
    // Several hundred times the bytes that the hot region gets in one column.
    cluster.client().await.put("0/import", vec![0_u8; 500_000]).await.unwrap();
    browser.evaluate("location.hash = 'heat?metric=written_bytes'").await;
    browser.until(r"/\d\d\.\d KiB/.test($('figcaption')?.innerText)").await;
    // The green channel falls from 246 at the palette's cold end to 147 in its middle, so a value
    // below 160 shows that the hot row is still clearly coloured.
    let green = "Math.min(...$('#plot canvas').getContext('2d').getImageData(0, 2, 120, 1).data
        .filter((value, at) => at % 4 === 1 && value))";
    let green = browser.evaluate(green).await;
    assert!(green.as_u64().unwrap() < 160, "the hot row has faded to {green}");
}

async fn backups_and_slow_requests_are_shown(browser: &Browser, cluster: &Cluster) {
    go_to(browser, "overview").await;
    browser.wait_for_text("#backups", "No stream is running").await;
    let mut stream = isolated(Command::new(program()), cluster.home());
    stream.args(["backup", "stream", "repo", "--interval=1s", "--timeout=60", "--placement"]);
    stream.arg(cluster.placement_addresses().join(","));
    let stream = BackgroundCommand::start(stream);
    browser.wait_for_text("#backups", "current").await;
    drop(stream);

    let set_threshold = |setting| {
        for store in cluster.store_ids() {
            cluster.quorate(&["config", "set", &store.to_string(), setting]).with_code(0);
        }
    };
    set_threshold("log.slow_request_ms=1");
    let client = cluster.client().await;
    eventually("a write takes a millisecond", RECOVERY_TIMEOUT, || async {
        client.put("<img>", vec![7_u8; 1 << 20]).await.map_err(|error| error.to_string())?;
        let is_logged = cluster.stores.iter().any(|it| it.log_text().contains("key=<img>"));
        is_logged.then_some(()).ok_or(String::new())
    })
    .await;
    set_threshold("log.slow_request_ms=0");
    go_to(browser, "slow").await;
    browser.wait_for_text("#slow-list", "<img>").await;
    browser.wait_for_text("#slow-list", "127.0.0.1:").await;
}

/// Returns a transaction that still holds locks.
async fn locks_are_listed_with_their_waiters(browser: &Browser, cluster: &Cluster) -> Transaction {
    go_to(browser, "locks").await;
    browser.wait_for_text("#lock-list", "No transaction holds a lock").await;
    let client = cluster.client().await;
    let (holder, waiter) = (client.begin().await.unwrap(), client.begin().await.unwrap());
    holder.get_for_update(MARKUP).await.unwrap();
    let many = (0..510).map(|number| holder.get_for_update(format!("many/{number:03}")));
    futures::future::try_join_all(many).await.unwrap();
    let waiter_id = waiter.start().as_u64().to_string();
    let waiting = tokio::spawn(async move { waiter.get_for_update("many/300").await });
    let row = format!("#lock-list [data-key='{}']", holder.start().as_u64());
    eventually("a scan finds the waiter", RECOVERY_TIMEOUT, || async {
        browser.click("form button").await;
        browser.wait_for_text(&row, MARKUP).await;
        let text = browser.evaluate("$('#lock-list').innerText").await.to_string();
        if text.contains(&waiter_id) { Ok(()) } else { Err(text) }
    })
    .await;
    waiting.abort();
    browser.wait_for_text(&row, "many/300 update contended").await;
    browser.wait_for_text("#lock-list", "Only the first 500 locks").await;
    assert_eq!(browser.evaluate("$('main img')").await, Value::Null);

    browser.click("#prefix").await;
    browser.press(&format!("many/50{ENTER}")).await;
    browser.wait_for_text("#lock-list", "10 locks").await;
    browser.wait_for_text(&row, "many/500").await;
    holder
}

async fn fits_a_narrow_dark_window(browser: &Browser, cluster: &Cluster) {
    let red = r"getComputedStyle(document.body).backgroundColor.match(/\d+/)[0]";
    browser.until(&format!("{red} > 200")).await;
    browser.emulate(360, "dark").await;
    browser.until(&format!("{red} < 50 && innerWidth === 360")).await;
    let longest = format!("regions?region={}", region_of(cluster, longest_key()).await);
    for (view, last) in [
        ("heat", "#cell table"),
        (longest.as_str(), "#region table"),
        ("metrics", "#by-store table"),
        ("stores", "#store-regions table"),
        ("locks", "#lock-list table"),
        ("nodes", "#links table"),
        ("slow", "#slow-list table"),
        ("scheduling", "#ended li"),
        ("events", "#event-log li"),
        ("overview", "#store-list table"),
    ] {
        browser.evaluate(&format!("location.hash = '{view}'")).await;
        browser.wait_for_text(last, "").await;
        let scrolls = "[...document.querySelectorAll('html, .table')]
            .some((it) => it.scrollWidth > it.clientWidth)";
        assert_eq!(browser.evaluate(scrolls).await, false, "{view} scrolls sideways");
    }
    browser.emulate(1200, "light").await;
}

async fn a_lost_store_is_explained(browser: &Browser, cluster: &mut Cluster) {
    let store = cluster.store_ids()[2];
    cluster.quorate(&["settings", "set", "store.suspect_ms=4000"]).with_code(0);
    cluster.stores[2].kill();
    browser
        .wait_for_text("#health", &format!("Start {store} at {}", cluster.stores[2].address))
        .await;
    browser.wait_for_text("#health", &format!("{store} suspect")).await;
    browser.wait_for_text("#state", "Degraded").await;
    browser.wait_for_text("#throughput", "1 store missing").await;
    browser.evaluate("location.hash = 'regions?unhealthy=true'").await;
    browser.wait_for_text("#region-list", "2 of 3 voters are alive").await;
    go_to(browser, "nodes").await;
    browser.wait_for_text(&format!("#links [data-key={store}]"), "unknown").await;
    let leaders = format!("#node-list [data-key={store}] [data-label=Leaders]");
    // A placement leader that was elected since has no count at all.
    browser.until(&format!("['0', '–'].includes($('{leaders}').innerText)")).await;

    go_to(browser, "events").await;
    browser.wait_for_text("#event-log", "store-joined").await;
    browser.click("#filter").await;
    browser.press("suspect").await;
    browser.wait_for_text("#event-log", "store-suspect").await;
    browser.until("!$('#event-log').innerText.includes('store-joined')").await;
}

fn agrees_with_the_command_line(cluster: &Cluster, member: &TestProcess) {
    // Compare all field names, but only the stable values.
    let stable_fields = |status: &Value| {
        let names: Option<Vec<_>> = status.as_object().map(|fields| fields.keys().collect());
        json!([names, status["health"], status["under_replicated"], status["placement"]])
    };
    until("the console shows what `quorate status` prints", RECOVERY_TIMEOUT, || {
        let parsed = |text: &str| serde_json::from_str::<Value>(text).map_err(|_| text.to_owned());
        let printed = stable_fields(&parsed(&cluster.quorate(&["status", "-o", "json"]).stdout)?);
        let page = member.page("/console/api/overview").map_err(|error| error.to_string())?;
        let shown = stable_fields(&parsed(&page.body)?["cluster"]["status"]);
        if shown == printed { Ok(()) } else { Err(format!("{shown} is not {printed}")) }
    });
}

async fn data_is_marked_stale_without_a_leader(
    browser: &Browser,
    cluster: &mut Cluster,
    serving_member: usize,
) {
    let others = [(serving_member + 1) % 3, (serving_member + 2) % 3];
    others.iter().for_each(|other| cluster.placements[*other].kill());
    // The stale data is also shown on a fresh page load.
    browser
        .open(&format!("http://{}/console", cluster.placements[serving_member].status_address))
        .await;
    browser.wait_for_text("#notice", "reaches no placement leader. This data is stale").await;
    browser.wait_for_text(".old #health", "Last known").await;
    browser.wait_for_text(".old #store-list", &cluster.stores[0].address).await;
    browser.wait_for_text("#notice", &cluster.placements[others[0]].address).await;
    browser.wait_for_text(".old #members", "silent").await;
    browser.wait_for_text(".old #store-list", "unknown").await;
    // The charts keep the earlier load, and get new points without a leader.
    let charts = || {
        let page = cluster.placements[serving_member].page("/console/api/charts").unwrap();
        serde_json::from_str::<Value>(&page.body).unwrap()
    };
    let outage_ms = charts()["now_ms"].as_u64();
    until("a point is added", RECOVERY_TIMEOUT, || {
        let charts = charts();
        let points = charts["points"].as_array().unwrap();
        assert!(points.iter().any(|point| point["reads"].as_f64() > Some(0.0)));
        let is_new = points.last().unwrap()["at_ms"].as_u64() > outage_ms;
        if is_new { Ok(()) } else { Err(charts.to_string()) }
    });

    cluster.placements[others[0]].start();
    browser.until("!$('#notice').innerText && !$('.old')").await;
    go_to(browser, "heat").await;
    // The heat map still shows the client load, which stopped before the leader changed.
    browser.wait_for_text("figcaption", "keys/s").await;

    cluster.placements[serving_member].kill();
    browser.wait_for_text("#state", "Disconnected").await;
    browser.wait_for_text(".old figcaption", "keys/s").await;
}
