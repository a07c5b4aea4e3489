//! Seeded trials that damage one file of a stopped store or placement member and start it again.
//!
//! The process may refuse to start, stop later, repair the damage or be unaffected. It must never
//! return a wrong result, and no acknowledged write may be lost. `QUORATE_TRIALS` sets the number
//! of trials and `QUORATE_FIRST` the seed of the first.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_proto::StoreId;
use quorate_test_support::{Cluster, ClusterShape, TestProcess, copy_dir, eventually, pid, until};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::conditions::TIMEOUT;
use crate::{retried, run_cli};

const FILE_KINDS: [&str; 8] =
    [".sst", "MANIFEST", ".log", "CURRENT", ".sst", "SYNCED", "FORMAT", "OPTIONS"];
const FAULTS: [&str; 4] = ["flipped bit", "truncation", "deletion", "older copy"];

/// A cluster and what it has acknowledged. Only its first store and first placement member are ever
/// damaged.
struct TrialCluster {
    cluster: Cluster,
    store: StoreId,
    values: BTreeMap<Bytes, Bytes>,
    /// The last seed, which is also written to a transactional key and to a setting.
    seed: u64,
}

impl TrialCluster {
    async fn start() -> Self {
        let cluster = Cluster::start(ClusterShape::default()).await;
        run_cli(&cluster, "settings set schedule.paused=balance-leader,hot-region").with_code(0);
        Self { store: cluster.store_ids()[0], cluster, values: BTreeMap::new(), seed: 0 }
    }

    fn victim(&mut self, is_store: bool) -> &mut TestProcess {
        if is_store { &mut self.cluster.stores[0] } else { &mut self.cluster.placements[0] }
    }

    async fn write(&mut self, seed: u64, rng: &mut SmallRng) {
        let client = self.cluster.client().await;
        let mut pair = || {
            let value: Vec<u8> = (0..300).map(|_| rng.random()).collect();
            (Bytes::from(format!("key{:03}", rng.random_range(0..300))), Bytes::from(value))
        };
        let pairs: BTreeMap<_, _> = (0..60).map(|_| pair()).collect();
        retried("a batch", TIMEOUT, || client.batch_put(pairs.clone().into_iter().collect())).await;
        retried("a commit", TIMEOUT, || async {
            let transaction = client.begin().await?;
            transaction.put("seed", seed.to_string())?;
            transaction.commit().await
        })
        .await;
        let setting = format!("settings set merge.min_age_ms={}", 7_000_000 + seed);
        until("a setting", TIMEOUT, || {
            let output = run_cli(&self.cluster, &setting);
            if output.code == 0 { Ok(()) } else { Err(output.stderr) }
        });
        self.values.extend(pairs);
        self.seed = seed;
    }

    /// Transfers leadership to the damaged process, unless that process exits first.
    async fn make_victim_leader(&mut self, is_store: bool) {
        let (placement, store) = (self.cluster.placement().await, self.store);
        let pid = self.victim(is_store).pid().unwrap();
        eventually("the victim leads or has stopped", TIMEOUT, || async {
            if has_ended(pid) {
                return Ok(());
            }
            if !is_store {
                let output = run_cli(&self.cluster, "placement transfer-leader 1");
                return if output.code == 0 { Ok(()) } else { Err(output.stderr) };
            }
            let info = placement.get_region("key").await.map_err(|error| error.to_string())?;
            if info.leader.is_some_and(|leader| leader.store == store) {
                return Ok(());
            }
            Err(format!("{:?}", placement.transfer_leader(info.region.id, store).await))
        })
        .await;
    }

    async fn verify(&self, trial: &str) {
        let client = self.cluster.client().await;
        for (key, value) in &self.values {
            let found = retried("a read", TIMEOUT, || client.get(key.clone())).await;
            assert!(found.as_ref() == Some(value), "{trial}: {key:?} is wrong");
        }
        let found =
            retried("a read", TIMEOUT, || async { client.begin().await?.get("seed").await }).await;
        assert_eq!(found, Some(self.seed.to_string().into()), "{trial}");
        let settings = until("the settings", TIMEOUT, || {
            let output = run_cli(&self.cluster, "settings list -o plain");
            if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
        });
        let expected = format!("merge.min_age_ms\t{}\t", 7_000_000 + self.seed);
        assert!(settings.contains(&expected), "{trial}: {settings}");
    }
}

/// Returns true if that child process has exited. Does not reap it.
fn has_ended(id: u32) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    matches!(waitid(WaitId::Pid(pid(id)), options), Ok(Some(_)))
}

/// Reads all files of a data directory, skipping those that a running process removes meanwhile.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = [dir.to_owned(), dir.join("db")].map(|it| fs::read_dir(it).unwrap());
    let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect()
}

/// Damages one file and returns what was done.
fn damage(dir: &Path, older: &BTreeMap<PathBuf, Vec<u8>>, seed: u64, rng: &mut SmallRng) -> String {
    let kind = FILE_KINDS[seed as usize % FILE_KINDS.len()];
    let fault = FAULTS[rng.random_range(0..FAULTS.len())];
    let mut files: Vec<_> = read_files(dir).into_iter().filter(|it| !it.1.is_empty()).collect();
    let is_of_kind = |path: &Path| path.file_name().unwrap().to_str().unwrap().contains(kind);
    // A new directory has no SST file yet.
    if files.iter().any(|(path, _)| is_of_kind(path)) {
        files.retain(|(path, _)| is_of_kind(path));
    }
    let (path, mut bytes) = files.swap_remove(rng.random_range(0..files.len()));
    let at = rng.random_range(0..bytes.len());
    match fault {
        "flipped bit" => bytes[at] ^= 1 << rng.random_range(0..8),
        "truncation" => bytes.truncate(at),
        "older copy" => {
            // An SST file is immutable and has no older version, so use a different old SST file.
            let stale = |old: &(&PathBuf, &Vec<u8>)| is_of_kind(old.0) && *old.1 != bytes;
            let same_path = older.get_key_value(&path).filter(stale);
            bytes = same_path.or(older.iter().find(stale)).map_or(Vec::new(), |old| old.1.clone());
        }
        _ => {}
    }
    fs::write(&path, bytes).unwrap();
    if fault == "deletion" {
        fs::remove_file(&path).unwrap();
    }
    format!("seed {seed}: {fault} of {}", path.display())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_damaged_file_causes_a_wrong_result_or_a_lost_write() {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let first: u64 = number("QUORATE_FIRST", 0);
    let mut subject = TrialCluster::start().await;
    let mut outcomes = BTreeMap::<&str, u32>::new();
    for seed in first..first + number("QUORATE_TRIALS", 6) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let is_store = rng.random_bool(0.75);
        let older = read_files(&subject.victim(is_store).data);
        subject.write(seed, &mut rng).await;

        let victim = subject.victim(is_store);
        if victim.pid().is_some_and(|pid| !has_ended(pid)) && rng.random_bool(0.5) {
            victim.terminate();
        } else {
            // The process may have exited already.
            let _ = kill_process(pid(victim.pid().unwrap()), Signal::KILL);
        }
        victim.wait_for_exit(TIMEOUT);
        let intact = tempfile::tempdir().unwrap();
        copy_dir(&victim.data, &intact.path().join("copy"));
        let trial = damage(&victim.data, &older, seed, &mut rng);
        println!("{trial}");
        let log_length = victim.log_text().len();
        victim.start();
        let pid = victim.pid().unwrap();
        let refused = until(&trial, TIMEOUT, || match victim.page("/ready?local=1") {
            Ok(page) if page.status == 200 => Ok(false),
            _ => has_ended(pid).then_some(true).ok_or("the process is still starting".to_owned()),
        });
        subject.make_victim_leader(is_store).await;
        subject.verify(&trial).await;

        let victim = subject.victim(is_store);
        // Check for the exit first, so that the log of an exited process is complete.
        let is_running = !has_ended(pid);
        let log = victim.log_text().split_off(log_length);
        assert!(!log.contains("panicked"), "{trial}: {log}");
        let has_served = log.contains("serving") || log.contains("member started");
        let outcome = if is_running {
            if log.contains("damage") { "reported" } else { "served" }
        } else if refused && !has_served {
            assert_eq!(victim.wait_for_exit(TIMEOUT).code(), Some(1), "{trial}: {log}");
            // Restoring the copy is safe: the process has acknowledged nothing since.
            fs::remove_dir_all(&victim.data).unwrap();
            copy_dir(&intact.path().join("copy"), &victim.data);
            victim.start();
            "refused"
        } else {
            assert_eq!(victim.wait_for_exit(TIMEOUT).code(), Some(1), "{trial}: {log}");
            "stopped"
        };
        *outcomes.entry(outcome).or_default() += 1;
        // Start a new cluster, because undetected damage could surface in the next trial.
        if outcome != "refused" && trial.ends_with(".sst") || outcome == "stopped" {
            drop(subject);
            subject = TrialCluster::start().await;
            // A restart flushes the first writes to SST files.
            subject.write(seed, &mut rng).await;
            for is_store in [true, false] {
                subject.victim(is_store).kill();
                subject.victim(is_store).start();
            }
        }
        [true, false].into_iter().for_each(|is_store| subject.victim(is_store).wait_ready(TIMEOUT));
    }
    println!("{outcomes:?}");
}
