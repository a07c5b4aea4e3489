//! Runs models of TiKV's clients against placement's real region lookup and the store's real
//! request handling, with binary keys and region boundaries.
//!
//! The property: an operation returns exactly the right result or fails, whichever key encoding
//! placement guesses for the client. It never fails if the client has its own connection to
//! placement. A failing test prints its seed.
#![allow(clippy::unwrap_used)]

#[path = "key_encodings/client.rs"]
mod client;
#[path = "key_encodings/cluster.rs"]
mod cluster;

use std::collections::BTreeSet;

use quorate_proto::memcomparable::{encode, up};
use quorate_proto::tikv_checksum::Checksum;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use client::{Connection, Language, ModelClient};
use cluster::{ClientKind, ModelCluster, VALUE};

const SEEDS: u64 = 150;
const OPERATIONS: usize = 40;

type Key = Vec<u8>;

/// Returns a non-empty key. It uses only a few distinct byte values, so that keys often fall near
/// region boundaries and the memcomparable encodings that those are rounded up to.
fn random_key(rng: &mut SmallRng) -> Key {
    let short = |rng: &mut SmallRng| -> Key {
        (0..rng.random_range(1..=3)).map(|_| *[0, 1, b'p', 0xff].choose(rng).unwrap()).collect()
    };
    match rng.random_range(0..8) {
        0 | 1 => short(rng),
        2 => encode(&short(rng)),
        3 => [encode(&short(rng)), short(rng)].concat(),
        4 => encode(&encode(&short(rng))[..rng.random_range(0..=9)]),
        // A prefix byte and a big-endian integer. Some of these are memcomparable forms.
        _ => {
            let low = *[0, 1, 0x58, 0xf7, 0xf8, 0xf9, 0xfe, 0xff].choose(rng).unwrap();
            vec![b'p', 0, 0, 0, 0, 0, 0, rng.random_range(0..3), low]
        }
    }
}

#[derive(Debug, Default)]
struct Tally {
    right: u64,
    failed: Vec<String>,
    wrong: Vec<String>,
    /// Requests that a store refused because their route was tagged with the wrong key encoding.
    refused: u64,
}

fn run(kind: ClientKind, connection: Connection, route_tags: bool) -> Tally {
    let mut tally = Tally::default();
    for seed in 0..SEEDS {
        run_seed(seed, kind, connection, route_tags, &mut tally);
    }
    tally
}

fn run_seed(
    seed: u64,
    kind: ClientKind,
    connection: Connection,
    route_tags: bool,
    tally: &mut Tally,
) {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let mut keys: BTreeSet<Key> = (0..60).map(|_| random_key(rng)).collect();
    let mut cluster = ModelCluster::new(kind, &keys);
    for _ in 0..rng.random_range(1..8) {
        cluster.split(&random_key(rng));
    }
    let language = *[Language::Go, Language::Java, Language::Rust].choose(rng).unwrap();
    let mut client = ModelClient::new(kind, language, connection, route_tags, seed);
    for step in 0..OPERATIONS {
        match rng.random_range(0..10) {
            0 => cluster.split(&random_key(rng)),
            1..4 => client = ModelClient::new(kind, language, connection, route_tags, rng.random()),
            _ => {}
        }
        let mut bound = || match rng.random_range(0..4) {
            0 => up(&random_key(rng)),
            _ => random_key(rng),
        };
        let (one, other) = (bound(), bound());
        let (mut start, mut end) = (one.clone().min(other.clone()), one.max(other));
        let operation = rng.random_range(0..12);
        let is_reverse = operation < 3 && language == Language::Go;
        if rng.random_ratio(1, 5) && !is_reverse {
            end.clear();
        }
        // Keys of API V2 always have a prefix.
        if rng.random_ratio(1, 8) && kind != ClientKind::RawV2 {
            start.clear();
        }
        if start == end && !end.is_empty() {
            continue;
        }
        let is_inside = |key: &Key| *key >= start && (end.is_empty() || *key < end);
        let inside: Vec<Key> = keys.iter().filter(|key| is_inside(key)).cloned().collect();
        let is_raw = kind != ClientKind::Transactional;
        let (name, outcome) = match operation {
            _ if is_reverse => {
                let found = client.reverse_scan(&mut cluster, &start, &end);
                ("reverse scan", found.map(|found| found.iter().eq(inside.iter().rev())))
            }
            3 | 4 if is_raw => {
                let mut sum = Checksum::default();
                inside.iter().for_each(|key| sum += Checksum::of(key, VALUE));
                ("checksum", client.checksum(&mut cluster, &start, &end).map(|it| it == sum))
            }
            5 | 6 if is_raw => {
                let found = client.batch_scan(&mut cluster, &start, &end);
                ("batch scan", found.map(|found| found == inside))
            }
            7 if is_raw => {
                let deleted = client.delete_range(&mut cluster, &start, &end);
                let remaining = cluster.raw_keys();
                // After a failure, any part of the range may be gone, but nothing else.
                keys.retain(|key| !is_inside(key) || (deleted.is_err() && remaining.contains(key)));
                let is_right = remaining == keys;
                keys.extend(inside);
                cluster.put(&keys);
                ("delete range", if is_right { deleted.map(|()| true) } else { Ok(false) })
            }
            _ => ("scan", client.scan(&mut cluster, &start, &end).map(|found| found == inside)),
        };
        let case = || format!("seed {seed}, step {step}: {language:?} {name} {start:x?}..{end:x?}");
        match outcome {
            Ok(true) => tally.right += 1,
            Ok(false) => tally.wrong.push(case()),
            Err(error) => tally.failed.push(format!("{}: {error}", case())),
        }
    }
    tally.refused += cluster.refused;
}

const KINDS: [ClientKind; 3] = [ClientKind::RawV1, ClientKind::RawV2, ClientKind::Transactional];

#[test]
fn a_client_with_its_own_connection_always_gets_the_right_result() {
    for kind in KINDS {
        let tally = run(kind, Connection::Own, true);
        assert_eq!((tally.wrong.first(), tally.failed.first()), (None, None), "{kind:?}");
        assert_eq!(tally.refused > 0, kind == ClientKind::RawV1, "{kind:?}");
    }
}

#[test]
fn a_shared_connection_gives_no_wrong_result_and_fails_only_raw_clients_rarely() {
    for connection in [Connection::Relayed, Connection::Mixed] {
        for kind in KINDS {
            let tally = run(kind, connection, true);
            assert_eq!(tally.wrong.first(), None, "{kind:?}, {connection:?}");
            match kind {
                // Tolerate failures: these raw keys are valid memcomparable encodings far more
                // often than real keys are, so placement often guesses wrong.
                ClientKind::RawV1 => assert!(tally.right > 2 * tally.failed.len() as u64),
                ClientKind::RawV2 | ClientKind::Transactional => {
                    assert_eq!(tally.failed.first(), None, "{kind:?}, {connection:?}");
                }
            }
        }
    }
}

#[test]
fn no_sequence_of_key_encoding_guesses_gives_a_wrong_result() {
    for kind in KINDS {
        let tally = run(kind, Connection::Arbitrary, true);
        assert_eq!(tally.wrong.first(), None, "{kind:?}");
        assert!(tally.refused > 0 && tally.right > 0, "{kind:?}");
    }
}

/// Shows that the client models detect the wrong results that route tags prevent. A `RouteTag`
/// records placement's guess of the key encoding in the region id.
#[test]
fn without_route_tags_wrong_encoding_guesses_give_wrong_results() {
    let tally = run(ClientKind::RawV1, Connection::Own, false);
    for operation in [" scan", "checksum"] {
        assert!(tally.wrong.iter().any(|case| case.contains(operation)), "{operation}");
    }
    assert!(!run(ClientKind::Transactional, Connection::Arbitrary, false).wrong.is_empty());
}
