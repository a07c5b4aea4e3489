//! A full disk: puts continue while a majority has space, and no acknowledged write is lost.

#![cfg(target_os = "linux")]

mod encrypted;
mod etcd_deletions;
mod small;

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, Error};
use quorate_engine::space;
use quorate_etcd::pb;
use quorate_proto::StoreId;
use quorate_test_support::{Cluster, ClusterShape, copy_dir, eventually, until};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use rustix::mount::{MountFlags, UnmountFlags, unmount};

use crate::conditions::{TIMEOUT, await_condition, await_condition_end, await_event, metric};
use crate::etcd::session::{Session, call, next, put_request};
use crate::retried;

const DISK_MIB: u64 = 320;
pub(crate) const RESERVE_MIB: u64 = DISK_MIB / 4;
const VALUE_BYTES: usize = 256 << 10;
/// Enough data that deleting it ends the disk-full condition, but small enough to compact in the
/// disk space that the store reserves (`RESERVE_MIB`).
const WRITES: usize = 160;
/// Number of values that are not deleted.
const KEPT: usize = 8;
/// Enough writes to truncate the Raft log so that a stopped store needs a snapshot.
const MISSED_WRITES: usize = 48;
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// A small tmpfs.
pub(crate) struct Disk {
    pub(crate) path: PathBuf,
}

impl Disk {
    /// Mounts the tmpfs. Requires root.
    pub(crate) fn mount(path: &Path) -> io::Result<Disk> {
        std::fs::create_dir_all(path)?;
        mount(path)?;
        Ok(Disk { path: path.to_owned() })
    }

    /// Resizes a filler file so that `mib` MiB are free.
    pub(crate) fn set_free_mib(&self, mib: u64) {
        resize_filler(&self.path, mib);
    }

    /// Keeps slightly less than the reserve free while `scenario` runs. The filler has its own
    /// thread, because the store frees space also while the scenario blocks on a command.
    async fn keep_full_during(&self, scenario: impl Future<Output = ()>) {
        let (path, (running, stopped)) = (self.path.clone(), mpsc::channel::<()>());
        self.set_free_mib(RESERVE_MIB - 2);
        let filling = std::thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
                resize_filler(&path, RESERVE_MIB - 2);
            }
        });
        scenario.await;
        drop(running);
        filling.join().unwrap();
    }

    pub(crate) fn free(&self) {
        File::create(self.path.join("other")).unwrap();
    }
}

fn resize_filler(disk: &Path, free_mib: u64) {
    let filler = File::options().create(true).append(true).open(disk.join("other")).unwrap();
    let taken = filler.metadata().unwrap().len();
    let wanted = (taken + space(disk).unwrap().available).saturating_sub(free_mib << 20);
    match wanted.checked_sub(taken) {
        // Ignore a failed write: the store may have used up the space first.
        Some(more) => drop((&filler).write_all(&vec![0; more as usize])),
        None => filler.set_len(wanted).unwrap(),
    }
}

fn mount(path: &Path) -> io::Result<()> {
    let options = CString::new(format!("size={DISK_MIB}m,nr_inodes=4096")).unwrap();
    Ok(rustix::mount::mount("tmpfs", path, "tmpfs", MountFlags::empty(), options.as_c_str())?)
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.path, UnmountFlags::DETACH) {
            eprintln!("{} stays mounted: {error}", self.path.display());
        }
    }
}

/// Starts a cluster whose only store has its data on `disk`.
async fn start_store_on(disk: &Disk) -> Cluster {
    let shape = ClusterShape::small().store_flag("--engine-memtable-mib=4");
    let mut cluster = Cluster::start(shape.store_flag("--engine-wal-mib=8")).await;
    let store = &mut cluster.stores[0];
    store.kill();
    copy_dir(&store.data, &disk.path.join("store"));
    store.replace_flag(&format!("--data={}", disk.path.join("store").display()));
    store.start();
    cluster
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("fill/{number:05}"))
}

/// Returns an incompressible value that differs for every key.
fn value(number: usize) -> Bytes {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(number as u64).fill_bytes(&mut value);
    value.into()
}

/// Writes a key, retrying until it succeeds.
async fn put(client: &Client, key: impl Into<Bytes>, value: impl Into<Bytes>) {
    let (key, value) = (key.into(), value.into());
    retried("a write is accepted", TIMEOUT, || client.put(key.clone(), value.clone())).await;
}

/// Checks that puts are rejected because the store `full` has no space, and that reads and deletes
/// still work.
async fn only_puts_are_refused(cluster: &Cluster, full: StoreId) {
    let client = cluster.client().await;
    let message = format!("disk full on {full}");
    eventually("only puts are refused", TIMEOUT, || async {
        let attempt = async {
            let raw = client.put("more", "x").await;
            let put_txn = client.begin().await?;
            put_txn.put("txn/more", "x")?;
            let txn_result = put_txn.commit().await;
            let delete_txn = client.begin().await?;
            delete_txn.get_for_update("txn/gone").await?;
            delete_txn.delete("txn/gone")?;
            delete_txn.commit().await?;
            client.delete("more").await?;
            assert!(client.get(key(0)).await? == Some(value(0)));
            Ok::<_, Box<dyn std::error::Error>>((raw, txn_result))
        };
        match attempt.await {
            Ok((Err(Error::Refused { reason, .. }), Err(error)))
                if reason.contains(&message) && error.to_string().contains(&message) =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Waits until `quorate status` and the first store's `/ready` contain these words.
fn await_said(cluster: &Cluster, by_status: &str, by_probe: &str) {
    until("the status and the probe say what is refused", TIMEOUT, || {
        let status = cluster.quorate(&["status", "-o", "plain"]).stdout;
        let probe = cluster.stores[0].page("/ready").map_err(|error| error.to_string())?.body;
        let is_said = status.contains(by_status) && probe.contains(by_probe);
        is_said.then_some(()).ok_or(format!("{status}{probe}"))
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn a_full_disk_loses_nothing_that_was_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join("disk")) {
        Ok(disk) => disk,
        Err(error) => return crate::skip(format!("cannot mount a tmpfs without root: {error}")),
    };
    let shape = ClusterShape { placements: 1, ..ClusterShape::default() }
        .store_flag("--engine-memtable-mib=4")
        .store_flag("--engine-wal-mib=8")
        .store_flag("--raft-max-log-bytes=4194304");
    let mut cluster = Cluster::start(shape).await;
    let ids = cluster.store_ids();
    let store = &mut cluster.stores[0];
    store.kill();
    copy_dir(&store.data, &disk.path.join("store"));
    store.replace_flag(&format!("--data={}", disk.path.join("store").display()));
    store.start();
    cluster.wait_healthy().await;
    cluster.quorate(&["settings", "set", "schedule.paused=balance-leader,hot-region"]).with_code(0);
    let client = cluster.client().await;
    for number in 0..WRITES {
        put(&client, key(number), value(number)).await;
    }

    let placement = cluster.placement().await;
    let lead_on_full_disk = async || {
        let info = placement.get_region(key(0)).await.map_err(|error| error.to_string())?;
        placement.transfer_leader(info.region.id, ids[0]).await.map_err(|error| error.to_string())
    };
    eventually("the store leads", TIMEOUT, lead_on_full_disk).await;

    // The filler file takes the space, including any that compactions free. The full store is
    // needed for the majority while another one is down.
    cluster.stores[2].kill();
    let while_needed = async {
        await_condition(&cluster, &cluster.stores[0], "disk-full").await;
        only_puts_are_refused(&cluster, ids[0]).await;
        await_said(&cluster, "writes that add data are refused", "refuses writes");
    };
    disk.keep_full_during(while_needed).await;

    // With a majority that has space, writes continue and do not reach the full disk.
    cluster.stores[2].start();
    let while_dispensable = async {
        put(&client, "more", "x").await;
        await_said(&cluster, "survives no store failure", "writes continue on the others");
        let written = || metric(&cluster.stores[0], "quorate_raft_applied_entries_total");
        let before = written();
        for number in WRITES..2 * WRITES {
            put(&client, key(number), value(number)).await;
        }
        assert!(written() < before + WRITES as u64 / 10, "the full store keeps up");
    };
    disk.keep_full_during(while_dispensable).await;

    // Deleting data frees space without manual intervention, although the store has fallen behind.
    disk.set_free_mib(RESERVE_MIB - 2);
    retried("most keys are deleted", TIMEOUT, || client.delete_range(key(KEPT), key(2 * WRITES)))
        .await;
    await_condition_end(&cluster, &cluster.stores[0], "disk-full").await;
    put(&client, "more", "room").await;

    cluster.wait_healthy().await;

    // A full store accepts no larger snapshot until it has space.
    cluster.stores[0].kill();
    for number in KEPT..KEPT + MISSED_WRITES {
        put(&client, key(number), value(number)).await;
    }
    disk.set_free_mib(RESERVE_MIB / 2);
    cluster.stores[0].start();
    until("a snapshot is refused", TIMEOUT, || {
        let logs: String = cluster.stores.iter().map(|store| store.log_text()).collect();
        logs.contains("disk has no free space for")
            .then_some(())
            .ok_or("no snapshot was rejected".to_owned())
    });
    disk.free();
    until("the snapshot is installed", TIMEOUT, || {
        let installed = metric(&cluster.stores[0], "quorate_raft_snapshots_installed_total");
        (installed > 0).then_some(()).ok_or("no snapshot is installed yet".to_owned())
    });

    // Without a reserve the disk fills completely, and the store exits with an error.
    let store = &mut cluster.stores[0];
    store.kill();
    store.replace_flag("--engine-reserve-mib=0");
    store.start();
    cluster.wait_healthy().await;
    let message = ["no space left", "free some space", "no acknowledged write is lost"];
    eventually("the disk runs out", TIMEOUT, || async {
        disk.set_free_mib(0);
        // The other replicas may commit this, or it may fail if the leader is on the full store.
        let _ = client.put("more", value(0)).await;
        cluster.stores[0].log_text().contains(message[0]).then_some(()).ok_or("not yet".to_owned())
    })
    .await;
    let store = &mut cluster.stores[0];
    store.assert_exits_with_error(TIMEOUT, &message);
    disk.set_free_mib(0);
    store.start();
    store.assert_exits_with_error(TIMEOUT, &message);
    disk.free();
    store.start();
    await_event(&cluster, "disk-failed", &[&format!("{} ", ids[0])]).await;
    eventually("the store leads again", TIMEOUT, lead_on_full_disk).await;
    put(&client, "after", "it goes on").await;
    for number in 0..KEPT + MISSED_WRITES {
        let found = client.get(key(number)).await.unwrap();
        assert!(found == Some(value(number)), "write {number} was acknowledged and is lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn a_full_store_frees_a_small_share_of_deleted_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join("disk")) {
        Ok(disk) => disk,
        Err(error) => return crate::skip(format!("cannot mount a tmpfs without root: {error}")),
    };
    let shape = ClusterShape { placements: 1, stores: 1, ..ClusterShape::default() };
    let mut cluster = Cluster::start(shape.store_flag("--engine-memtable-mib=16")).await;
    let client = cluster.client().await;
    for number in 0..WRITES {
        put(&client, key(number), value(number)).await;
    }
    let store = &mut cluster.stores[0];
    store.kill();
    copy_dir(&store.data, &disk.path.join("store"));
    store.replace_flag(&format!("--data={}", disk.path.join("store").display()));
    store.start();
    cluster.wait_healthy().await;

    // There is less free space than live data.
    disk.set_free_mib(36);
    await_condition(&cluster, &cluster.stores[0], "disk-full").await;
    for number in (0..WRITES).step_by(20) {
        retried("a key is deleted", TIMEOUT, || client.delete(key(number))).await;
    }
    until("the deleted values are freed", TIMEOUT, || {
        let values = metric(&cluster.stores[0], "quorate_engine_blob_bytes") as usize / VALUE_BYTES;
        (values <= WRITES - WRITES / 20 + 1).then_some(()).ok_or(format!("{values} values"))
    });
    for number in 0..WRITES {
        assert!(client.get(key(number)).await.unwrap() == (number % 20 > 0).then(|| value(number)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn an_etcd_lease_gets_its_whole_ttl_after_a_full_disk() {
    const TTL: i64 = 2;
    const TTL_MS: u64 = TTL as u64 * 1_000;
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join("disk")) {
        Ok(disk) => disk,
        Err(error) => return crate::skip(format!("cannot mount a tmpfs without root: {error}")),
    };
    let cluster = start_store_on(&disk).await;
    let gateway = cluster.start_gateway(1, &[]);
    let session = Session::new(&gateway);
    let mut watch = session.watch(session.put("a", 0).await + 1).await;
    let keep_alive = async || {
        let requests = futures::stream::iter([pb::LeaseKeepAliveRequest { id: 1 }]);
        let mut responses = session.leases().lease_keep_alive(requests).await?.into_inner();
        responses.message().await.map(|it| tonic::Response::new(it.unwrap().ttl))
    };
    eventually("a keep-alive is refused", TIMEOUT, || async {
        match call(&keep_alive).await {
            Err(status) if status.message() == NO_SPACE => return Ok(()),
            // On a slow machine, the lease may expire before the disk is full.
            Ok(0) => {
                disk.set_free_mib(DISK_MIB);
                session.leases().lease_grant(pb::LeaseGrantRequest { id: 1, ttl: TTL }).await.ok();
            }
            _ => disk.set_free_mib(RESERVE_MIB / 2),
        }
        Err(String::new())
    })
    .await;

    let put = call(async || session.kv().put(put_request("b", 0)).await).await;
    assert_eq!(put.unwrap_err().message(), NO_SPACE);
    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    call(async || session.kv().delete_range(delete.clone()).await).await.unwrap();
    assert_eq!(next(&mut watch).await.unwrap().events.len(), 1);
    let placement = cluster.placement().await;
    let now_ms = async || retried("timestamp", TIMEOUT, || placement.timestamp()).await.physical_ms;
    let deleted = now_ms().await;
    assert_eq!(call(&keep_alive).await.unwrap_err().message(), NO_SPACE);
    let freed = eventually("the lease outlasts its TTL", TIMEOUT, || async {
        let now = now_ms().await;
        (now > deleted + TTL_MS * 7 / 5).then_some(now).ok_or(String::new())
    })
    .await;

    disk.free();
    session.await_end(1).await;
    let expired = now_ms().await;
    assert!(expired >= freed + TTL_MS, "expired after {} ms", expired - freed);
    session.put("b", 0).await;
}
