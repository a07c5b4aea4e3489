//! Which directories the marker of an encrypted volume covers.

use std::path::Path;

use crate::containers::{has_namespaces, with_own_mounts};

/// Runs a script that mounts volumes, and then reports which directories `require_encryption`
/// accepts for data.
fn accepted(home: &Path, set_up: &str, dirs: &str) -> String {
    let script = format!(
        "{set_up}
        for dir in {dirs}; do
            case \"$(\"$QUORATE\" start --require-encryption=${{required:-true}} --data=\"$dir\" 2>&1)\" in
            *'belongs to no cluster'*) printf '%s ' \"$dir\" ;;
            *'mount the volume'*) ;;
            *) exit 1 ;;
            esac
        done"
    );
    with_own_mounts(home, &script).with_code(0).stdout.trim_end().to_owned()
}

#[test]
#[ignore = "needs root: scripts/test.sh --ci"]
fn the_marker_covers_the_subvolumes_of_btrfs_and_no_other_file_system() {
    if !has_namespaces() {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let set_up = "PATH=$PATH:/usr/sbin:/sbin
        for name in marked plain; do
            truncate -s 128M $name.img
            mkfs.btrfs -q $name.img >&2
        done
        mkdir top
        mount -o loop marked.img top
        touch top/ENCRYPTED
        btrfs subvolume create top/sub >&2
        btrfs subvolume create top/sub/sub >&2
        mkdir top/mounted top/other top/memory
        mount --bind top/sub top/mounted
        mount -o loop plain.img top/other
        btrfs subvolume create top/other/sub >&2
        mount -t tmpfs tmpfs top/memory
        ln -s ../other top/sub/link";
    let covered = "top/node top/sub top/sub/sub/node top/mounted/node";
    let others = "top/other/node top/other/sub/node top/memory/node top/sub/link/node";
    assert_eq!(accepted(home.path(), set_up, &format!("{covered} {others}")), covered);
}

#[test]
#[ignore = "needs root: scripts/test.sh --ci"]
fn no_marker_counts_below_a_missing_mount() {
    if !has_namespaces() {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    // The volumes `bare` and `absent` are missing, and the disk below has markers in both places.
    let set_up = "mkdir disk
        mount -t tmpfs tmpfs disk
        cd disk
        mkdir etc bare mounted
        mount -t tmpfs tmpfs mounted
        touch ENCRYPTED bare/ENCRYPTED mounted/ENCRYPTED
        ln -s bare link
        for name in bare absent mounted; do echo \"LABEL=$name $PWD/$name ext4 nofail\"; done >etc/fstab
        cp /etc/ld.so.cache etc || true
        mount --bind etc /etc";
    let dirs = "node bare bare/node link/node absent/node mounted/node";
    assert_eq!(accepted(home.path(), set_up, dirs), "node mounted/node");

    // Without the setting, only a directory that is already in use may lie there.
    let home = tempfile::tempdir().unwrap();
    let set_up = format!("{set_up}\nrequired=false");
    assert_eq!(accepted(home.path(), &set_up, dirs), "node bare mounted/node");
}
