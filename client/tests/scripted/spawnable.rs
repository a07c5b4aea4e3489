//! Every public future and stream can be used in `tokio::spawn`. The compiler checks those that are
//! listed here, and a test checks that the lists match the source.
//!
//! The futures of `RawKv` need no entry, because the trait declares them `Send`.

use std::{collections::BTreeSet, fs, path::Path};

use futures::{StreamExt as _, stream};
use quorate_client::{
    bulk::{BulkScan, Ingestion},
    change_feed::ChangeFeed,
    connection::link::Connector,
    history::HistoryGuard,
    placement::RecoveryLink,
    watch::TimedWatcher,
    *,
};

/// Stands for a value of the type that a parameter requires. It is never called.
fn any<T>() -> T {
    unreachable!()
}

/// Expands to an argument: `any`, or a value for a generic parameter.
macro_rules! argument {
    (any) => {
        any()
    };
    (text) => {
        any::<&str>().to_owned()
    };
    (keys) => {
        any::<Vec<String>>()
    };
    (range) => {
        prefix("a")
    };
    (reports) => {
        stream::empty()
    };
    (callback) => {
        || {}
    };
    (ready) => {
        async {}
    };
    (body) => {
        |txn: Transaction| async move { txn.get("a").await }
    };
}

macro_rules! futures {
    ($($owner:ident { $($name:ident($($argument:ident),*),)* })*) => {
        const FUTURES: &[&str] = &[$($(concat!(stringify!($owner), "::", stringify!($name)),)*)*];
        $($(const _: fn() = || {
            tokio::spawn(async { $owner::$name($(argument!($argument)),*).await });
        };)*)*
    };
}

macro_rules! streams {
    ($($name:literal => $stream:expr,)*) => {
        const STREAMS: &[&str] = &[$($name),*];
        $(const _: fn() = || {
            tokio::spawn(async { $stream.next().await });
        };)*
    };
}

futures! {
    BulkScan {
        next_page(any),
    }
    Client {
        batch_delete(any, any), batch_get(any, any),
        batch_put(any, any), batch_put_with_ttl(any, any, any), batch_scan(any, any, any),
        begin_prepared(any, any, any), commit_prepared(any, any),
        begin(any), blocked_ranges(any, any, any), change_feed(any, range, any),
        change_feed_except(any, any, any, any), change_feed_within(any, any, any, any),
        checksum(any, range), compare_and_delete(any, text, text),
        compare_and_swap(any, text, any, text),
        compare_and_swap_with_ttl(any, text, any, text, any), connect(any, any),
        connect_with(any, any, any), delete(any, text), delete_range(any, text, text),
        delete_all(any), delete_before(any, text), delete_from(any, text),
        delete_key_range(any, any), destroy_txn_all(any), destroy_txn_before(any, text),
        destroy_txn_from(any, text), destroy_txn_key_range(any, any),
        destroy_txn_range(any, text, text), end_transactions(any, any), get(any, text),
        finish_cleanups(any), first_txn_key(any, any, any), increment(any, text, any),
        increment_with_ttl(any, text, any, any), key_versions(any, text, any),
        key_versions_before(any, any, any, any),
        load_raw(any, any), load_transactional(any, any), load_transactional_changes(any, any),
        load_transactional_observed(any, any, callback),
        locate(any, text), put(any, text, text), put_with_ttl(any, text, text, any),
        resolve_expired(any, any), resolve_transaction(any, any, any),
        reverse_scan(any, text, text, any),
        scan(any, text, text, any), scan_keys(any, text, text, any), settle(any, any), timed_watch(any, range),
        scan_records(any, any, any), tikv_checksum(any, any),
        transaction(any, body), try_transaction(any, body),
        transaction_with_commit_ts(any, body), transaction_within_deadline(any, body),
        ttl(any, text), txn_locks(any, text, text, any), watch(any, range),
        with_placement(any, any), write_atomic(any, any), write_atomic_within_deadline(any, any),
        write_blind(any, any), write_blind_within_deadline(any, any),
        write_fenced_sequence(any, any, any, any, any), write_sequence(any, text, any, any),
    }
    ClientIo {
        allocate_block(any), sleep(any, any), timeout_at(any, any, ready), timestamp(any),
    }
    Connector {
        connect(any, any, any),
    }
    HistoryGuard {
        check(any, any), check_responses(any),
    }
    CommitTracker {
        settle(any),
    }
    Ingestion {
        add(any, any), finish(any),
    }
    Operation {
        compare_and_delete(any, text, text), compare_and_swap(any, text, any, text),
        compare_and_swap_with_ttl(any, text, any, text, any), delete(any, text),
        increment(any, text, any), increment_with_ttl(any, text, any, any),
        put(any, text, text), put_with_ttl(any, text, text, any),
        status(any), status_at(any, text),
    }
    PlacementClient {
        announce_recovery(any, any), ask_split(any, any), cancel_operator(any, any),
        change_config(any, any, any), change_keyspace(any, any), change_member(any, any),
        change_replica(any, any), change_roles(any, any), change_settings(any, any), clock(any),
        config(any, any, any), connect(any, any), connect_to(any, any, any),
        connect_with(any, any, any, any),
        detect_deadlock(any, any), end_reservations(any, any, any, any), events(any, any),
        explain_region(any, any), fence(any, any), fork_history(any), record_check(any, any),
        gc_holds(any), get_all_stores(any), get_region(any, text), get_region_by_id(any, any),
        get_store(any, any), heartbeat(any, reports), history(any, any),
        hold_safe_point(any, any, any, any), join(any, any),
        keyspaces(any), lifecycles(any, any), link_to_recipient(any, any, any),
        list_regions(any, any), lock_waits(any), members(any),
        merge_region(any, any, any), operators(any, any, any), prepare_recovery(any, any, any),
        preview_member_change(any, any), readiness(any, any), remove_gc_hold(any, any),
        correct_rules(any), passwords(any, any), change_password(any, any), quotas(any),
        change_quota(any, any),
        aligned_timestamp_block(any, any), check_restore(any, any), configuration(any, any),
        misplaced_regions(any), restore_settings(any, any),
        prune_learners(any, any), reach_node(any, any), drain_store(any, any),
        remove_store(any, any), replace_store(any, any), report_conditions(any, any),
        report_disk_latency(any, any), report_node(any, any), report_raw_client(any, any),
        reservations(any, any, any, any), resilience(any), roles(any), safe_point(any),
        scan_regions(any, text, text, any), schedulers(any), set_scheduler(any, any, any),
        settings(any), split_region(any, any), status(any),
        timestamp(any), timestamp_block(any, any), traffic(any, any),
        transfer_leader(any, any, any), transfer_placement_leader(any, any),
    }
    PreparedTxn {
        prewrite(any, any),
    }
    RecoveryLink {
        fence(any, any), placement_cluster_id(any), recover(any, any), survey(any),
    }
    Snapshot {
        batch_get(any, keys), batch_get_versioned(any, any), count(any, any), get(any, text),
        get_versioned(any, text), reverse_scan(any, text, text, any), scan(any, text, text, any),
        scan_versioned(any, any, any),
    }
    TimedWatcher {
        next_events(any),
    }
    Transaction {
        batch_get(any, keys), batch_get_for_update(any, keys), batch_get_versioned(any, any),
        commit(any), get(any, text),
        get_for_update(any, text), get_versioned(any, text), scan(any, text, text, any),
        scan_versioned(any, any, any),
    }
    simulation {
        poll_changes(any, any, any),
    }
}

streams! {
    "ChangeFeed" => any::<ChangeFeed>(),
    "FakeWatch" => any::<FakeWatch>(),
    "Scan" => any::<Scan>(),
    "Scan::keys" => any::<Scan>().keys(),
    "TxnScan" => any::<TxnScan>(),
    "TxnScan::keys" => any::<TxnScan>().keys(),
    "Watcher" => any::<Watcher>(),
}

/// Returns the public functions of a file that return a future or a stream, as `Owner::name`, and
/// its types that are one. The owner of a free function is its module.
fn declarations(module: &str, source: &str) -> Vec<String> {
    let name_at = |text: &str| {
        text.split(|it: char| !it.is_alphanumeric() && it != '_').next().unwrap().to_owned()
    };
    let (mut owner, mut found) = (String::new(), Vec::new());
    let mut lines = source.lines();
    while let Some(line) = lines.next() {
        let item = line.trim_start();
        if let Some(header) = line.strip_prefix("impl") {
            let target = header.split_once(" for ").map(|(_, target)| target);
            owner = name_at(target.unwrap_or_else(|| header.split_once(' ').unwrap().1));
            let is_async = ["Future for ", " Stream for ", "::Stream for "]
                .iter()
                .any(|it| header.contains(it));
            let is_private = source.lines().any(|line| {
                let declaration = line.split_once("struct ");
                declaration.is_some_and(|(before, name)| before != "pub " && name_at(name) == owner)
            });
            found.extend((is_async && !is_private).then(|| owner.clone()));
        } else if item.starts_with("pub ")
            && let Some((qualifiers, rest)) = item.split_once("fn ")
        {
            let mut signature = rest.to_owned();
            while !signature.contains('{') {
                signature.push_str(lines.next().unwrap());
            }
            let result = signature.split_once(") -> ").map_or("", |(_, result)| result);
            if qualifiers.contains("async")
                || result.contains("Future")
                || result.contains("Stream")
            {
                let owner = if item == line { module } else { &owner };
                found.push(format!("{owner}::{}", name_at(rest)));
            }
        }
    }
    found
}

fn declarations_under(path: &Path) -> Vec<String> {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries.flat_map(|entry| declarations_under(&entry.unwrap().path())).collect();
    }
    let module = if path.ends_with("mod.rs") { path.parent().unwrap() } else { path };
    declarations(module.file_stem().unwrap().to_str().unwrap(), &fs::read_to_string(path).unwrap())
}

#[test]
fn every_public_future_and_stream_is_listed() {
    let declared = declarations_under(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let declared: BTreeSet<&str> = declared.iter().map(String::as_str).collect();
    let listed: BTreeSet<&str> = FUTURES.iter().chain(STREAMS).copied().collect();
    let differences: Vec<_> = declared.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "update the lists in {}: {differences:?}", file!());
}
