//! Unusual user data round-trips unchanged, and CLI output suits pipes, files and narrow terminals.
//! All checks share one cluster.

use bytes::Bytes;
use quorate_client::Client;
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use quorate_test_support::tikv::{RawGetRequest, RawGetResponse, RawPutRequest, RawPutResponse};
use quorate_test_support::{Cluster, ClusterShape, CommandOutput, run_to_exit, until};
use quorate_tidy::{Workspace, names};

use crate::wire::TikvClient;
use crate::{RECOVERY_TIMEOUT, interactive};

/// The width of a narrow terminal.
const COLUMNS: usize = 40;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusual_data_round_trips() {
    let cluster = Cluster::start(ClusterShape::default()).await;
    let client = cluster.client().await;
    largest_pairs_round_trip_through_every_read(&cluster, &client).await;
    keys_of_any_bytes(&cluster, &client).await;
    ranges_without_bounds(&client).await;
    import_handles_common_encodings(&cluster, &client).await;
    // A cluster has a GC safe point only after it has issued a timestamp.
    client.placement().timestamp().await.unwrap();
    if cfg!(target_os = "linux") {
        output_for_pipes_and_narrow_windows(&cluster);
        only_prose_is_wrapped(&cluster);
    } else {
        crate::skip("a narrow terminal needs `script` of util-linux");
    }
    documented_metrics_and_endpoints_exist(&cluster);
}

fn bash(cluster: &Cluster, line: &str) -> CommandOutput {
    run_to_exit(&mut interactive::script("bash", cluster, line), &[line])
}

async fn largest_pairs_round_trip_through_every_read(cluster: &Cluster, client: &Client) {
    let key = |last: u8| Bytes::from([&[b'k'; MAX_KEY_BYTES - 1][..], &[last]].concat());
    let value = |byte: u8| Bytes::from(vec![byte; MAX_VALUE_BYTES]);
    let pairs: Vec<(Bytes, Bytes)> = (b'1'..=b'3').map(|n| (key(n), value(n))).collect();
    for (key, value) in pairs.clone() {
        client.put(key, value).await.unwrap();
    }
    assert_eq!(client.get(key(b'2')).await.unwrap(), Some(value(b'2')));
    // Each pair fills a page, so the next page starts at the successor of a maximum-length key,
    // which exceeds the key size limit.
    assert_eq!(client.scan("k", "l", 10).await.unwrap(), pairs);
    let mut reversed = client.reverse_scan("k", "l", 10).await.unwrap();
    reversed.reverse();
    assert_eq!(reversed, pairs);
    let found = client.batch_get(pairs.iter().map(|(key, _)| key.clone()).collect()).await.unwrap();
    assert!(found.iter().zip(&pairs).all(|(found, pair)| found.1.as_ref() == Some(&pair.1)));

    // As with TiKV, any client with a large enough message limit can read such a pair.
    let mut tikv = TikvClient::connect(cluster).await;
    let (mut store, context) = tikv.route(&key(b'4')).await;
    let (context, cf) = (Some(context), String::new());
    let (long, large) = (key(b'4').to_vec(), value(b'4').to_vec());
    let put = RawPutRequest {
        context: context.clone(),
        key: long.clone(),
        value: large.clone(),
        cf: cf.clone(),
    };
    let put: RawPutResponse = store.kv("RawPut", put).await.unwrap();
    assert_eq!(put, RawPutResponse::default());
    let got: RawGetResponse =
        store.kv("RawGet", RawGetRequest { context, key: long, cf }).await.unwrap();
    assert_eq!((got.region_error, got.value.len()), (None, MAX_VALUE_BYTES));

    let file = cluster.home().join("large");
    std::fs::write(&file, large).unwrap();
    let read_back = "$Q kv put large --file large && $Q kv get large --raw | cmp - large";
    bash(cluster, read_back).with_code(0);
    std::fs::write(&file, vec![0; MAX_VALUE_BYTES + 1]).unwrap();
    cluster
        .quorate(&["kv", "put", "large", "--file", "large"])
        .assert_fails(1, &["maximum value size"]);
    client.delete_range("k", "m").await.unwrap();
}

async fn keys_of_any_bytes(cluster: &Cluster, client: &Client) {
    let key: Vec<u8> = (0..=255).collect();
    client.put(Bytes::from(key.clone()), Bytes::from(key.clone())).await.unwrap();
    client.put("-5", "-1").await.unwrap();
    client.put("--all", "-").await.unwrap();
    let output = cluster.quorate(&["kv", "scan", "-o", "plain"]).with_code(0).stdout;
    std::fs::write(cluster.home().join("all.tsv"), &output).unwrap();
    let json = cluster.quorate(&["kv", "scan", "-o", "json"]).with_code(0).stdout;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let pairs = json.as_array().unwrap();
    assert_eq!((pairs.len(), output.lines().count()), (3, 3));
    assert_eq!(pairs[0]["encoding"], "base64");
    let (escaped_key, _) = output.split_once('\t').unwrap();
    assert_eq!(quorate_proto::key::parse(escaped_key).unwrap(), key);
    let got = cluster.quorate(&["kv", "get", escaped_key, "-o", "table"]).with_code(0).stdout;
    assert_eq!(got.trim_end_matches('\n'), escaped_key);

    client.delete_all().await.unwrap();
    cluster.quorate(&["kv", "import", "all.tsv", "--verify"]).with_code(0);
    assert_eq!(cluster.quorate(&["kv", "scan"]).with_code(0).stdout, output);

    // Negative numbers are values. Keys that look like flags need `--`.
    assert_eq!(cluster.quorate(&["kv", "get", "-5"]).with_code(0).stdout, "-1\n");
    cluster.quorate(&["kv", "put", "temperature", "-3.5"]).with_code(0);
    cluster.quorate(&["kv", "get", "--all"]).assert_fails(1, &["'--all'", "'-- --all'"]);
    assert_eq!(cluster.quorate(&["kv", "get", "--", "--all"]).with_code(0).stdout, "-\n");
    for command in [&["put", "", "v"][..], &["get", ""], &["delete", ""]] {
        let arguments = [&["kv"][..], command].concat();
        cluster.quorate(&arguments).assert_fails(1, &["empty key", "at least one byte"]);
    }
    let everything = cluster.quorate(&["kv", "scan", "--prefix", ""]).with_code(0).stdout;
    assert_eq!(everything, cluster.quorate(&["kv", "scan", "", ""]).with_code(0).stdout);
}

async fn ranges_without_bounds(client: &Client) {
    client.put("a", "1").await.unwrap();
    let found = client.batch_get(["a", "absent", "a"].map(Bytes::from).to_vec()).await.unwrap();
    let one = (Bytes::from("a"), Some(Bytes::from("1")));
    assert_eq!(found, [one.clone(), ("absent".into(), None), one]);
    // Thousands of range deletes, with one key left between each pair.
    let key = |number: u32| Bytes::from(format!("ranges/{number:04}"));
    client.batch_put((0..6_000).map(|number| (key(number), "v".into())).collect()).await.unwrap();
    for first in (0..6_000).step_by(200) {
        let deletes = (first..first + 200)
            .step_by(2)
            .map(|number| client.delete_range(key(number), key(number + 1)));
        futures::future::try_join_all(deletes).await.unwrap();
    }
    let left = client.scan_keys("ranges/", "ranges0", usize::MAX).await.unwrap();
    assert!(left.into_iter().eq((1..6_000).step_by(2).map(key)));
    client.put(Bytes::from(vec![0xff; MAX_KEY_BYTES]), "the last key").await.unwrap();
    let keys = client.scan_keys("", "", usize::MAX).await.unwrap();
    assert_eq!(keys.last().unwrap().len(), MAX_KEY_BYTES);
    client.delete_all().await.unwrap();
    assert_eq!(client.scan_keys("", "", usize::MAX).await.unwrap(), [""; 0]);
}

async fn import_handles_common_encodings(cluster: &Cluster, client: &Client) {
    let text = "é\teins\r\nb\tzwei\r\n\r\nb\tdrei\r\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let with_bom = ["\u{feff}".as_bytes(), text.as_bytes()].concat();
    for (name, bytes) in [
        ("plain", text.into()),
        ("marked", with_bom),
        ("utf16", [b"\xff\xfe", &utf16[..]].concat()),
    ] {
        client.delete_all().await.unwrap();
        std::fs::write(cluster.home().join(name), bytes).unwrap();
        cluster.quorate(&["kv", "import", name, "--verify"]).with_code(0);
        let found = cluster.quorate(&["kv", "scan"]).with_code(0).stdout;
        assert_eq!(found, "b\tdrei\né\teins\n", "{name}");
    }
    client.delete_all().await.unwrap();
    for (name, bytes, words) in [
        ("latin1", &b"caf\xe9\t1\n"[..], "line 1: not UTF-8: save the file as UTF-8"),
        ("unmarked", &utf16, "UTF-16 without a byte order mark"),
        ("spaces", b"a 1\n", "line 1: no TAB"),
    ] {
        std::fs::write(cluster.home().join(name), bytes).unwrap();
        cluster.quorate(&["kv", "import", name, "--strict"]).assert_fails(1, &[words]);
    }
    assert_eq!(
        client.scan_keys("", "", 10).await.unwrap(),
        [""; 0],
        "a rejected file imports no keys"
    );
    let piped = "printf 'a\\t1\\n' | $Q kv import - && $Q kv import <(printf 'b\\t2\\n')";
    bash(cluster, piped).with_code(0);
    let twice = bash(cluster, "$Q kv import --verify <(printf 'c\\t3\\n')");
    twice.assert_fails(1, &["cannot be read twice"]);
    assert_eq!(client.scan_keys("", "", 10).await.unwrap(), ["a", "b"]);
}

/// Runs each command that prints data into a closed pipe and into a narrow terminal.
fn output_for_pipes_and_narrow_windows(cluster: &Cluster) {
    until("the status reports the safe point", RECOVERY_TIMEOUT, || {
        let status = cluster.quorate(&["status"]).stdout;
        status.contains("safe point").then_some(()).ok_or(status)
    });
    for command in [
        "kv scan",
        "kv get a",
        "status",
        "store list",
        "region list",
        "region explain $($Q region list | head -1 | cut -f1)",
        "events",
        "operator list",
        "operator list --ended",
        "scheduler list",
        "member list",
        "settings list",
        "config show store",
        "config show placement",
        "--help",
        "kv --help",
        "--version",
    ] {
        for output_flag in ["", "-o table", "-o json"] {
            if command.contains("--") && !command.contains("--ended") && !output_flag.is_empty() {
                continue;
            }
            let script = format!("$Q {command} {output_flag} | true; exit ${{PIPESTATUS[0]}}");
            assert_eq!(bash(cluster, &script).with_code(0).stderr, "", "{command} {output_flag}");
            let output = in_a_narrow_window(cluster, &format!("{command} {output_flag}"));
            // The first line may wrap at most once, even if `too_wide` would exempt it.
            let first = output.lines().next().unwrap_or_default();
            let fits = first.chars().count() <= 2 * COLUMNS;
            assert!(output_flag.contains("json") || fits, "{command}: {first}");
            let wide = too_wide(command, &output);
            assert!(
                output_flag.contains("json") || wide.is_empty(),
                "{command} {output_flag}: {wide:#?}"
            );
        }
    }
}

/// Returns a command's output in a narrow terminal.
fn in_a_narrow_window(cluster: &Cluster, command: &str) -> String {
    let script = format!("stty rows 30 cols {COLUMNS} && NO_COLOR=1 $Q {command}");
    let narrow = bash(cluster, &format!("script -qec '{script}' /dev/null")).with_code(0);
    narrow.stdout.replace("\r\n", "\n")
}

/// Returns the lines that are too wide for a narrow terminal. Output is never truncated, so a line
/// with a single word, key or value may have any width.
fn too_wide<'a>(command: &str, output: &'a str) -> Vec<&'a str> {
    let mut wide = Vec::new();
    for paragraph in output.split("\n\n") {
        let first = paragraph.lines().next().unwrap_or_default();
        let has_header = !first.chars().any(|it| it.is_lowercase() || it.is_ascii_digit());
        let fits = |line: &str| {
            let width = line.chars().count();
            if command.ends_with("--help") {
                // The usage line is never wrapped, and contains the binary's file name.
                width <= COLUMNS || !line.trim().contains(' ') || line.starts_with("Usage: ")
            } else if has_header {
                // A row may wrap once. Wider tables are shown as records: `NAME  cell`.
                width <= 2 * COLUMNS
            } else {
                let (name, cell) = line.split_once("  ").unwrap_or(("", line));
                let is_data = ["start", "end", "value"].contains(&name.to_lowercase().as_str());
                width <= COLUMNS || !cell.trim().contains(' ') || is_data
            }
        };
        wide.extend(paragraph.lines().filter(|line| !fits(line)));
    }
    wide
}

/// Checks that wrapping loses no words, and never splits keys, values or machine-readable output.
fn only_prose_is_wrapped(cluster: &Cluster) {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let settings = cluster.quorate(&["settings", "list"]).with_code(0).stdout;
    assert_eq!(in_a_narrow_window(cluster, "settings list -o plain"), settings);
    let narrow = words(&in_a_narrow_window(cluster, "settings list"));
    for meaning in settings.lines().filter_map(|line| line.rsplit('\t').next()) {
        assert!(narrow.contains(&words(meaning)), "{meaning:?} is not in {narrow}");
    }

    let text = "what  a user wrote · ".repeat(5) + "ends";
    cluster.quorate(&["kv", "put", &text, &text]).with_code(0);
    let split = cluster.quorate(&["region", "split", &text, "-o", "json"]).with_code(0);
    let regions: serde_json::Value = serde_json::from_str(&split.stdout).unwrap();
    let region = regions.as_array().unwrap().iter().find(|it| it["start"] == text.as_str());
    let region = region.unwrap()["region"].as_str().unwrap();
    until("both halves are listed", RECOVERY_TIMEOUT, || {
        let list = cluster.quorate(&["region", "list"]).stdout;
        (list.matches(text.as_str()).count() == 2).then_some(()).ok_or(list)
    });
    for (command, times) in [
        (format!("kv get \"{text}\""), 1),
        ("kv scan".to_owned(), 2),
        ("region list".to_owned(), 2),
    ] {
        let output = in_a_narrow_window(cluster, &command);
        assert_eq!(output.matches(text.as_str()).count(), times, "{command}: {output}");
    }
    let output = in_a_narrow_window(cluster, &format!("region explain {region}"));
    assert!(output.contains(&format!("\nstart      {text}\n")), "{output}");
}

/// Checks that the metrics and HTTP endpoints mentioned in docs and scripts exist, as do the
/// endpoints mentioned in source messages, help and comments.
fn documented_metrics_and_endpoints_exist(cluster: &Cluster) {
    let nodes = || cluster.placements.iter().chain(&cluster.stores);
    let metrics: String = nodes().map(|node| node.page("/metrics").unwrap().body).collect();
    // Include family names, since some have no samples yet.
    let names = metrics.lines().map(|line| line.strip_prefix("# TYPE ").unwrap_or(line));
    let known: Vec<&str> = names.filter_map(|line| line.split(['{', ' ']).next()).collect();
    let workspace = Workspace::open().unwrap();
    let gateway = cluster.start_gateway(1, &[]);
    let is_page = |path: &str, page: &str| match path {
        "docs/etcd.md" => gateway.page(page).unwrap().status != 404,
        _ => nodes().all(|node| node.page(page).unwrap().status != 404),
    };
    let (mut checked, mut problems) = (0, Vec::new());
    for extension in ["md", "sh"] {
        for (path, text) in workspace.texts(extension).unwrap() {
            // The changelog also names the metrics that a release removes.
            let named = names::metrics(if path == "CHANGELOG.md" { "" } else { &text });
            checked += named.len();
            let missing = named.into_iter().filter(|name| !known.contains(name));
            problems.extend(missing.map(|name| format!("{path} names the metric {name}")));
            let missing =
                names::mentioned_endpoints(&text).into_iter().filter(|page| !is_page(&path, page));
            problems.extend(missing.map(|page| format!("{path} names the page {page}")));
        }
    }
    let mut in_sources = 0;
    for (path, text) in workspace.texts("rs").unwrap() {
        if path.contains("/src/") && !path.starts_with("tests/") && !path.ends_with("tests.rs") {
            let pages = names::pages_in_source(&path, &text);
            in_sources += pages.len();
            let missing = pages.iter().filter(|page| !is_page(&path, page));
            problems.extend(missing.map(|page| format!("{path} names the page {page}")));
        }
    }
    assert!(in_sources >= 5, "only {in_sources} pages found in sources");
    assert!(checked >= 5 && problems.is_empty(), "{checked} metrics; unknown: {problems:#?}");
}
