//! Seed sweeps of the deterministic simulator.
//!
//! `QUORATE_SEEDS=1000` sets the number of seeds (default 150 for the main sweep, 30 for most
//! others) and `QUORATE_FIRST=5000` the first one. A failing seed prints the command that replays
//! it. Regression tests are scripts (`sim/scripts.rs`).
//!
//! An unoptimised build ignores the long tests. `docs/simulator.md` describes the simulator.
//!
//! The mutation score counts the seeds that detect each mutant (deliberately injected bug):
//! `scripts/cargo.sh test --release -p quorate-simulator -p quorate-cli --test sim -- --ignored mutation_score
//! --nocapture` (`QUORATE_SEEDS` sets the number of seeds per mutant, by default 100).
#![allow(clippy::unwrap_used)]

#[path = "sim/founding.rs"]
mod founding;
#[path = "sim/scripts.rs"]
mod scripts;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_simulator::{Case, Mutant, Script, SeedOutcome, run};

/// The same allocator as the server's. A run spends much of its time on small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn from_environment(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|number| number.parse().unwrap())
}

/// Maps `items` in parallel on all CPUs, preserving their order.
fn parallel_map<T: Sync, R: Send>(items: &[T], act: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut done = Vec::new();
        while let Some((at, item)) =
            Some(next.fetch_add(1, Ordering::Relaxed)).and_then(|at| Some((at, items.get(at)?)))
        {
            done.push((at, act(item)));
        }
        done
    };
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let mut results: Vec<(usize, R)> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

thread_local! {
    /// Whether this thread's panics are captured as results instead of printed.
    static QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Runs a case. A panic counts as a violation, since raft-rs detects some bugs itself.
fn run_case(case: Case) -> Result<SeedOutcome, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !QUIET.get() {
                default_hook(info);
            }
        }));
    });
    QUIET.set(true);
    let outcome = catch_unwind(AssertUnwindSafe(|| run(case.untraced())));
    QUIET.set(false);
    let outcome = outcome.map_err(|panic| {
        let message = panic.downcast_ref::<String>().cloned();
        let message =
            message.or_else(|| panic.downcast_ref::<&str>().map(|&message| message.to_owned()));
        format!("panicked: {}", message.unwrap_or_default())
    })?;
    match &outcome.violation {
        Some(message) => Err(message.clone()),
        None => Ok(outcome),
    }
}

const REPLAY: &str = "scripts/cargo.sh test --release -p quorate-simulator -p quorate-cli --test sim -- --exact replay --nocapture";

/// Runs the first 30 seeds for which `case` returns a case, and asserts that all pass. With
/// `QUORATE_SEED`, runs only that seed and prints its events.
fn sweep(case: impl Fn(u64) -> Option<Case>) -> Vec<SeedOutcome> {
    sweep_seeds(30, case)
}

/// Like [`sweep`], with `count` seeds unless `QUORATE_SEEDS` is set.
fn sweep_seeds(count: u64, case: impl Fn(u64) -> Option<Case>) -> Vec<SeedOutcome> {
    if let Some(seed) = from_environment("QUORATE_SEED") {
        return vec![run_case(case(seed).unwrap().printed()).unwrap()];
    }
    let first = from_environment("QUORATE_FIRST").unwrap_or(0);
    let count = from_environment("QUORATE_SEEDS").unwrap_or(count) as usize;
    let cases: Vec<Case> = (first..).filter_map(case).take(count).collect();
    let results = parallel_map(&cases, |case| {
        run_case(case.clone()).map_err(|message| format!("QUORATE_SEED={}: {message}", case.seed))
    });
    let failures: Vec<String> = results.iter().filter_map(|result| result.clone().err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    results.into_iter().flatten().collect()
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn unsafe_recovery_restores_a_lost_majority() {
    let outcomes = sweep(|seed| Case::from_seed(seed).with_disaster());
    let recoveries: Vec<_> = outcomes.iter().map(|outcome| outcome.recovered).collect();
    let lossless = recoveries.iter().filter(|it| it.ranges > 0 && !it.lossy).count();
    let counts = recoveries.iter().map(|it| [it.ranges, it.holes, it.merging, it.crashes]);
    let [ranges, holes, merging, crashes] =
        counts.fold([0; 4], |sum, counts| std::array::from_fn(|at| sum[at] + counts[at]));
    println!(
        "{ranges} ranges lost their majority, {holes} lost all replicas, {merging} survivors were \
         merging, {crashes} stores crashed during recovery; {lossless} recoveries without loss"
    );
    assert!(
        recoveries.len() < 30 || (lossless > 0 && holes > 0 && crashes > 0),
        "the seeds covered too little"
    );
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn ingested_files_behave_like_puts() {
    // Unsafe recovery also applies logged entries, including ingestions.
    let outcomes = sweep(|seed| {
        let case = Case::from_seed(seed).with_ingestion();
        case.clone().with_disaster().filter(|_| seed % 2 == 0).or(Some(case))
    });
    let count = outcomes.len() as u64;
    let ingested: u64 = outcomes.iter().map(|outcome| outcome.ingested).sum();
    println!("{ingested} ingestions in {count} seeds");
    assert!(count < 30 || ingested > count, "the seeds covered too little");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn writes_stay_correct_under_admission_control() {
    let outcomes = sweep(|seed| Some(Case::from_seed(seed).with_write_pressure()));
    let count = outcomes.len() as u64;
    let delayed: u64 = outcomes.iter().map(|outcome| outcome.delayed_writes).sum();
    println!("{delayed} delayed writes in {count} seeds");
    assert!(count < 30 || delayed > count, "the seeds covered too little");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn queued_writes_stay_correct_under_faults() {
    let outcomes = sweep(|seed| Some(Case::from_seed(seed).with_write_queue()));
    for what in ["queued writes", "writes that the queue refused", "copies that shared a result"] {
        let seen: u64 = outcomes.iter().filter_map(|it| it.client_events.get(what)).sum();
        println!("{what}: {seen}");
        assert!(outcomes.len() < 30 || seen > 0, "no {what}");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn overload_slows_only_the_heavy_clients() {
    for outcome in sweep_seeds(8, |seed| Some(Case::overload(seed))) {
        assert!(outcome.client_events.get("queued writes") > Some(&100), "the disks kept up");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn change_feeds_deliver_every_commit_once_and_in_order() {
    let outcomes = sweep(|seed| {
        let case = Case::from_seed(seed).with_change_feed()?;
        Some(if seed % 4 == 0 { case.with_damage() } else { case })
    });
    let count = outcomes.len() as u64;
    let changes: u64 = outcomes.iter().map(|outcome| outcome.feed_changes).sum();
    println!("{changes} delivered changes in {count} seeds");
    assert!(count < 30 || changes > 10 * count, "the seeds covered too little");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn batched_commits_to_hot_keys_are_isolated_and_applied_once() {
    let outcomes = sweep_seeds(20, |seed| Case::from_seed(seed).with_hot_keys());
    let count = outcomes.len() as u64;
    for (event, min) in [
        ("batched commits", count),
        ("commits in failed batches", 1),
        ("atomic additions", count),
        ("atomic comparisons", count),
    ] {
        let seen: u64 = outcomes.iter().filter_map(|it| it.client_events.get(event)).sum();
        println!("{event}: {seen} in {count} seeds");
        assert!(count < 20 || seen >= min, "the seeds covered too few {event}");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn serializable_histories_have_no_dependency_cycle() {
    let outcomes = sweep(|seed| {
        if seed % 3 == 0 {
            return Some(Case::serializable_races(seed));
        }
        let case = Case::from_seed(seed).with_serializable_transactions()?;
        if seed % 4 == 0 { case.with_change_feed() } else { Some(case) }
    });
    let count = outcomes.len() as u64;
    let commits: u64 = outcomes.iter().map(|outcome| outcome.transactions).sum();
    println!("{commits} commits in {count} seeds");
    assert!(count < 30 || commits > 10 * count, "the seeds covered too little");
    for what in [
        "validating reads",
        "batches of validated ranges",
        "validations by the leader",
        "pushes after a validation",
        "reservations",
    ] {
        let seen: u64 = outcomes.iter().filter_map(|it| it.client_events.get(what)).sum();
        println!("{what}: {seen}");
        assert!(count < 30 || seen > count / 3, "too few {what}");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn slow_scans_and_constant_inserts_all_commit() {
    for outcome in sweep_seeds(8, |seed| Some(Case::slow_scans(seed))) {
        let commits = outcome.client_events.get("slow commits");
        assert!(commits > Some(&2), "slow transactions committed only after the inserts had ended");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn etcd_gateways_keep_their_guarantees() {
    let outcomes = sweep_seeds(12, |seed| Some(Case::etcd(seed)));
    let count = outcomes.len() as u64;
    let sum = |field: fn(&SeedOutcome) -> u64| outcomes.iter().map(field).sum::<u64>();
    let event = |what: &'static str, min: u64| {
        (what, outcomes.iter().filter_map(|it| it.client_events.get(what)).sum::<u64>(), min)
    };
    for (what, seen, min) in [
        ("regions", sum(|outcome| outcome.regions), 3 * count),
        ("merges", sum(|outcome| outcome.merges), count / 2),
        event("gateway crashes", count),
        event("gateway pauses", count / 2),
        event("reads", 20 * count),
        event("writes", 20 * count),
        event("chained transactions", 2 * count),
        event("failed comparisons", count),
        event("applied writes with unknown outcomes", count / 4),
        event("watch events", 100 * count),
        event("progress notifications", 10 * count),
        event("resumed watches", 5 * count),
        event("compacted watches", count / 4),
        event("expired leases", count),
        event("locks", count),
    ] {
        println!("{what}: {seen} in {count} seeds (minimum {min})");
        assert!(count < 12 || seen >= min, "the seeds covered too few {what}");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn etcd_gateways_replay_exactly() {
    assert_eq!(run(Case::etcd(0)).hash, run(Case::etcd(0)).hash);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn damaged_replicas_are_rebuilt() {
    let outcomes = sweep(|seed| Some(Case::from_seed(seed).with_damage()));
    let count = outcomes.len() as u64;
    let quarantined: u64 = outcomes.iter().map(|outcome| outcome.quarantined).sum();
    println!("{quarantined} quarantines in {count} seeds");
    assert!(count < 30 || quarantined > count, "the seeds covered too little");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn no_step_breaks_the_rule_of_any_key() {
    sweep_seeds(15, |seed| Case::from_seed(seed).with_rule_changes());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn regions_are_split_by_load_under_faults() {
    let outcomes = sweep(|seed| Case::from_seed(seed).with_load_splits());
    let count = outcomes.len() as u64;
    let splits: u64 = outcomes.iter().map(|outcome| outcome.load_splits).sum();
    println!("{splits} splits by load in {count} seeds");
    assert!(count < 30 || splits > 2, "the seeds covered too little");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn new_stores_share_steady_skewed_and_moving_load() {
    // Every seed runs the whole scenario, which takes over three minutes of virtual time.
    sweep_seeds(3, |seed| Some(Case::scale_out(seed)));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn leaders_leave_a_slow_store() {
    // Every seed runs the whole scenario, which takes a minute of virtual time.
    sweep_seeds(4, |seed| Case::from_seed(seed).with_slow_disks());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn failover_takes_less_than_the_documented_limit() {
    let outcomes = sweep_seeds(10, |seed| Some(Case::failover(seed)));
    let longest = outcomes.iter().map(|outcome| outcome.failover_ms).max().unwrap();
    println!("the longest failover took {longest} ms");
    assert!(longest > 500, "no killed store was a leader");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn nodes_grow_and_shrink_under_faults() {
    for outcome in sweep_seeds(12, |seed| Some(Case::nodes(seed))) {
        assert_eq!((outcome.removals, outcome.lost_processes), (3, 2));
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn repairs_and_restored_copies_keep_the_chosen_history() {
    sweep_seeds(8, |seed| Some(Case::restored_copies(seed)));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn processes_return_at_any_address() {
    sweep_seeds(12, |seed| Some(Case::address_changes(seed)));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn no_broken_link_stops_an_operation() {
    let outcomes = sweep_seeds(Case::link_faults(), |seed| Some(Case::broken_link(seed)));
    let count = outcomes.len();
    let longest = outcomes.iter().map(|outcome| outcome.failover_ms).max().unwrap();
    let is_interrupted = |it: &&SeedOutcome| it.client_events.contains_key("interrupted changes");
    let interrupted = outcomes.iter().filter(is_interrupted).count();
    println!("{interrupted} of {count} faults hit a change; the longest outage took {longest} ms");
    assert!(count < 150 || (interrupted > count / 2 && longest > 1_000), "the faults missed");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn consistency_checks_find_divergence_and_raise_no_false_alarm() {
    let outcomes = sweep(|seed| {
        let case = Case::from_seed(seed).with_consistency_checks();
        Some(if seed % 3 == 0 { case.with_ingestion() } else { case })
    });
    let count = outcomes.len() as u64;
    let compared: u64 = outcomes.iter().map(|outcome| outcome.consistency_checks).sum();
    let found: u64 = outcomes.iter().map(|outcome| outcome.divergences).sum();
    println!("{compared} comparisons and {found} divergences in {count} seeds");
    assert!(count < 30 || (compared > 5 * count && found > count / 3), "too few checks ran");
}

#[test]
fn seeds_violate_no_invariant() {
    let first = from_environment("QUORATE_FIRST").unwrap_or(0);
    let count =
        from_environment("QUORATE_SEEDS").unwrap_or(if cfg!(debug_assertions) { 4 } else { 150 });
    let only_transactions = from_environment("QUORATE_TRANSACTIONS").is_some();
    let only_raw = from_environment("QUORATE_RAW").is_some();
    let is_wanted = |seed: &u64| {
        let case = Case::from_seed(*seed);
        (!only_transactions || case.has_transactions()) && (!only_raw || case.has_single_writers())
    };
    let seeds: Vec<u64> = (first..).filter(is_wanted).take(count as usize).collect();
    let results = parallel_map(&seeds, |seed| {
        run_case(Case::from_seed(*seed)).map_err(|message| {
            let message = format!("seed {seed}: {message}");
            // Print at once, since a long sweep may be interrupted.
            eprintln!("{message}");
            format!("{message}\nreplay it with:\n  QUORATE_SEED={seed} {REPLAY}\n")
        })
    });
    let failures: Vec<String> = results.iter().filter_map(|result| result.clone().err()).collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    let outcomes: Vec<SeedOutcome> = results.into_iter().flatten().collect();
    let sum = |field: fn(&SeedOutcome) -> u64| outcomes.iter().map(field).sum::<u64>();
    let client_event = |what: &'static str, min: u64| {
        (what, outcomes.iter().filter_map(|it| it.client_events.get(what)).sum::<u64>(), min)
    };
    // Minimum coverage of each kind of event, well below the typical counts. If one is missed,
    // provoke the event more often instead of lowering its minimum.
    let mut rare = Vec::new();
    for (what, seen, min) in [
        ("merges", sum(|outcome| outcome.merges), count / 2),
        ("prepared merges", sum(|outcome| outcome.merge_freezes), count / 2),
        ("rolled-back merges", sum(|outcome| outcome.rollbacks), count / 10),
        ("targeted faults", sum(|outcome| outcome.targeted_faults), count / 2),
        ("transactions", sum(|outcome| outcome.transactions), count * 10),
        (
            "commits at a client-proposed timestamp",
            sum(|outcome| outcome.client_commit_ts_used),
            count / 10,
        ),
        client_event("commits by the SDK", count * 2),
        client_event("commits of old transactions", count / 10),
        client_event("commits after a failed first lock", count / 10),
        client_event("cached transaction statuses", count / 10),
        client_event("late primary prewrites", count / 5),
        client_event("range deletes", count),
        client_event("raw reverse scans", count),
        client_event("transactional reverse scans", count / 2),
        client_event("API V2 requests", count),
        client_event("routes from stores", count / 10),
        client_event("streamed responses", count),
        ("follower reads", sum(|outcome| outcome.follower_reads), count),
        ("deadlocks", sum(|outcome| outcome.deadlocks), count / 50),
        ("collected versions", sum(|outcome| outcome.collected_versions), count),
        ("stale reads", sum(|outcome| outcome.stale_reads), count),
        ("redirects by a stalled store", sum(|outcome| outcome.redirected), count),
        ("elections", sum(|outcome| outcome.elections), count),
        ("resumed snapshots", sum(|outcome| outcome.transfers.resumed), count / 10),
        ("resumed after a restart", sum(|outcome| outcome.transfers.restored), count / 50),
        ("damaged chunks", sum(|outcome| outcome.transfers.damaged), count / 10),
        ("stopped snapshots", sum(|outcome| outcome.transfers.stopped), count / 10),
        ("store removals", sum(|outcome| outcome.removals), count / 10),
        ("placement voters added", sum(|outcome| outcome.joined_voters), count / 5),
        ("processes lost", sum(|outcome| outcome.lost_processes), count / 20),
        ("partitions into two groups", sum(|outcome| outcome.partitions), count / 10),
        ("faults at an election", sum(|outcome| outcome.election_faults), count / 3),
        ("refused log entries", sum(|outcome| outcome.refused_entries), count / 2),
        (
            "seeds in which a leader with overwritten proposals was re-elected",
            sum(|outcome| outcome.overwritten_proposals.min(1)),
            count / 50,
        ),
        (
            "seeds with stores below the floor",
            sum(|outcome| outcome.floor_polls.min(1)),
            count / 20,
        ),
        ("clock steps", sum(|outcome| outcome.clock_steps), count / 10),
        ("changes of placement rules", sum(|outcome| outcome.rule_changes), count / 10),
        ("scatter operators", sum(|outcome| outcome.scatter_operators), count / 10),
    ] {
        println!("{what}: {seen} in {count} seeds (minimum {min})");
        if count >= 150 && !only_raw && seen < min {
            rare.push(what);
        }
    }
    assert!(rare.is_empty(), "{rare:?} occurred too rarely for meaningful coverage");
}

/// Returns whether `violation` is one of those that must catch `mutant`.
fn is_caught_by(mutant: Mutant, violation: &str) -> bool {
    mutant.violations().iter().any(|expected| violation.contains(expected))
}

/// Returns whether `QUORATE_MUTANT` is unset or lists `mutant`.
fn is_selected(mutant: Mutant) -> bool {
    let names = std::env::var("QUORATE_MUTANT").ok();
    names.is_none_or(|names| names.split(',').any(|name| name == format!("{mutant:?}")))
}

fn rewrites() -> bool {
    std::env::var("QUORATE_REWRITE").is_ok()
}

/// Returns the seed of the first case that fails with a violation that `mutant` names, and passes
/// without the mutant. Tries `limit` cases, or `QUORATE_SEEDS` of them when rewriting.
fn find_detecting_seed(
    mutant: Mutant,
    cases: impl Iterator<Item = Case>,
    limit: u64,
) -> Result<u64, String> {
    let limit = from_environment("QUORATE_SEEDS").filter(|_| rewrites()).unwrap_or(limit);
    let mut others = Vec::new();
    for (runs, case) in (1..=limit).zip(cases) {
        let case = case.with_mutant(mutant);
        let Err(violation) = run_case(case.clone()) else { continue };
        let (seed, summary) = (case.seed, violation.lines().next().unwrap_or_default());
        if is_caught_by(mutant, &violation) && run_case(case.without_mutant()).is_ok() {
            println!("{mutant:?}: run {runs}, seed {seed}: {summary:.160}");
            return Ok(seed);
        }
        others.push(format!("\n  seed {seed} failed for another reason: {summary:.160}"));
    }
    others.truncate(5);
    let expected = mutant.violations();
    Err(format!("{mutant:?} causes none of {expected:?} in {limit} seeds{}", others.concat()))
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn a_seed_replays_exactly() {
    for seed in [3, 8, 14, 62] {
        let (first, second) = (run(Case::from_seed(seed)), run(Case::from_seed(seed)));
        assert!(first.lines > 1_000, "seed {seed} did nothing");
        assert_eq!(first.hash, second.hash, "seed {seed} is not deterministic");
    }
    assert_ne!(run(Case::from_seed(3)).hash, run(Case::from_seed(5)).hash);
}

/// Prints every event of the seed in `QUORATE_SEED`, with the mutant in `QUORATE_MUTANT` if it is
/// set.
#[test]
fn replay() {
    let Some(case) = from_environment("QUORATE_SEED").map(Case::from_seed) else { return };
    let case = match std::env::var("QUORATE_MUTANT") {
        Ok(name) => {
            let mutant = Mutant::ALL.into_iter().find(|mutant| format!("{mutant:?}") == name);
            case.with_mutant(
                mutant.unwrap_or_else(|| panic!("no mutant {name} in {:?}", Mutant::ALL)),
            )
        }
        Err(_) => case,
    };
    let outcome = run_case(case.printed());
    println!("{outcome:#?}");
    outcome.unwrap();
}

/// Mutants that may need more seeds than a test can run. Each has a script.
const RARELY_DETECTED: [Mutant; 16] = [
    // The sweeps have no quotas.
    Mutant::QuotasNotPersisted,
    Mutant::OldVersionsCountAsLive,
    // Needs a dispute and then a snapshot or removal, and the main sweep has no disputes.
    Mutant::DisputesNotListed,
    Mutant::SavedCopiesNotCounted,
    // These need runs in which many stores are removed or many leaders crash.
    Mutant::RemovalIgnoresUnknownRegions,
    Mutant::ReplicaRemovalNotAwaited,
    Mutant::RemovalIgnoresPendingLearner,
    Mutant::StaleEmptyReportTrusted,
    Mutant::LeavingStoreNeverLeads,
    Mutant::DemotedLeaderKeepsLeading,
    // Detected only if a placement member asks another whether it still belongs to the group, and
    // the other member has not yet applied a promotion.
    Mutant::LaggingMemberTrusted,
    // Masked by any later write to the region, which wakes the reads that the bug left waiting.
    Mutant::ReadersNotWoken,
    // These need a learner that stalls or never gets its data, and a later fault.
    Mutant::StaleLearnerKeepsIntent,
    Mutant::VoterReplacedOnlyOnce,
    Mutant::MergedRegionForgotten,
    // Needs a read that is delayed for longer than the retention.
    Mutant::OvertakenReadCompacted,
];

/// Checks that each mutant causes the violation that it names. The seed saved in
/// `mutant_seeds.json` is tried first, and `QUORATE_REWRITE=1` updates that file.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow: run with --release")]
fn mutants_are_noticed() {
    const MAX_SEEDS: u64 = 250;
    for rare in RARELY_DETECTED {
        assert!(Script::ALL.iter().any(|script| script.mutant == rare), "{rare:?} has no script");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("mutant_seeds.json");
    let mut seeds: BTreeMap<Mutant, u64> =
        serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
    let mut mutants = Mutant::ALL.to_vec();
    mutants.retain(|mutant| is_selected(*mutant) && !RARELY_DETECTED.contains(mutant));
    let results = parallel_map(&mutants, |mutant| {
        let saved = seeds.get(mutant).copied();
        let others = (0..).filter(|seed| Some(*seed) != saved);
        let cases = saved.into_iter().chain(others).map(Case::from_seed);
        find_detecting_seed(*mutant, cases.filter(|case| case.can_show(*mutant)), MAX_SEEDS)
    });
    let mut undetected = Vec::new();
    for (mutant, result) in mutants.into_iter().zip(results) {
        match result {
            Ok(seed) => _ = seeds.insert(mutant, seed),
            Err(why) => undetected.push(why),
        }
    }
    if rewrites() {
        std::fs::write(path, serde_json::to_string_pretty(&seeds).unwrap() + "\n").unwrap();
    }
    assert!(undetected.is_empty(), "\n{}", undetected.join("\n"));
}

#[test]
#[ignore = "the mutation score takes many minutes"]
fn mutation_score() {
    let count = from_environment("QUORATE_SEEDS").unwrap_or(100);
    println!("| Bug | noticed | of seeds | first | violation |\n|---|---|---|---|---|");
    for mutant in Mutant::ALL.into_iter().filter(|mutant| is_selected(*mutant)) {
        let seeds: Vec<u64> = (0..count).collect();
        let violations = parallel_map(&seeds, |seed| {
            run_case(Case::from_seed(*seed).with_mutant(mutant))
                .err()
                .filter(|found| is_caught_by(mutant, found))
        });
        let noticed = violations.iter().flatten().count();
        let first = violations.iter().position(Option::is_some);
        let (first, message) = match first {
            Some(at) => (at.to_string(), violations[at].clone().unwrap_or_default()),
            None => ("never".to_owned(), String::new()),
        };
        let message: String = message.lines().next().unwrap_or_default().chars().take(90).collect();
        println!("| {mutant:?} | {noticed} | {count} | {first} | {message} |");
    }
}
