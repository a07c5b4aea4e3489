//! Tests that a log of revisions yields exactly the revisions that were appended.

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::wire::raw::{Bookmark, Change, Cursor, WatchResponse};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::{Cursors, Revision, RevisionLog};

/// Returns the cursor of a whole region, from one numbered bound to another. 0 is unbounded.
fn cursor(start: u32, end: u32, revision: u64) -> Cursor {
    let bound = |at| if at == 0 { Bytes::new() } else { format!("{at:0100}").into() };
    let start = bound(start);
    let end = bound(end);
    Cursor { feed_start: start.clone(), feed_end: end.clone(), start, end, revision }
}

fn regions(count: u32) -> Cursors {
    Cursors::resume((0..count).map(|at| cursor(at, (at + 1) % count, 1)))
}

/// Accepts a response with `count` changes, after which the cursor has not moved to another feed.
fn accept_changes(cursors: &mut Cursors, polled: &Cursor, count: u64) {
    let end = polled.revision + count;
    let changes = (polled.revision..end).map(|revision| Change { revision, ..Change::default() });
    let next = vec![Cursor { revision: end, ..polled.clone() }];
    cursors.handle_response(
        polled,
        WatchResponse { changes: changes.collect(), next, ..<_>::default() },
    );
}

fn revision(cursors: &Cursors, position: u64) -> Revision {
    Revision(
        Bookmark { cluster_id: 7, cursors: cursors.positions().cloned().collect() },
        Tso(position),
    )
}

#[test]
fn every_revision_is_found_through_splits_and_merges() {
    for seed in 0..10 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut cursors = regions(8);
        let mut log = RevisionLog::default();
        let mut bytes = Vec::new();
        let mut appended = Vec::new();
        for round in 0..60 {
            let all = Vec::from_iter(cursors.positions().cloned());
            let at = rng.random_range(0..all.len());
            let polled = &all[at];
            let mut next = vec![polled.clone()];
            match rng.random_range(0..3) {
                // A merge moves the cursor to its left neighbour's feed.
                0 if at > 0 => {
                    let Cursor { start, end, .. } = polled.clone();
                    next[0] = Cursor { start, end, ..all[at - 1].clone() };
                }
                1 => {
                    let middle = cursor(rng.random_range(1..8), 0, 0).start;
                    if polled.start < middle && (middle < polled.end || polled.end.is_empty()) {
                        next[0].end = middle.clone();
                        next.push(Cursor {
                            start: middle.clone(),
                            feed_start: middle,
                            ..polled.clone()
                        });
                    }
                }
                _ => {}
            }
            if next == [polled.clone()] {
                accept_changes(&mut cursors, polled, 2);
            } else {
                cursors.handle_response(polled, WatchResponse { next, ..WatchResponse::default() });
            }
            let mut has_events = true;
            while has_events {
                has_events = cursors.next_event().is_some();
                // A step may span several responses.
                if rng.random_bool(0.4) {
                    let checksum = log.append_cursors(&mut cursors, Tso(round / 7), &mut bytes);
                    appended.push((checksum, revision(&cursors, round / 7)));
                }
            }
        }
        for (checksum, expected) in appended {
            let found = RevisionLog::find(&bytes, checksum, &expected);
            assert_eq!(found, Some(expected), "seed {seed}");
        }
    }
}

#[test]
fn an_event_takes_a_few_bytes_however_many_regions_there_are() {
    let mut cursors = regions(5_000);
    let mut log = RevisionLog::default();
    log.append_cursors(&mut cursors, Tso(1), &mut Vec::new());
    for at in 0..100 {
        accept_changes(&mut cursors, &cursor(at * 40, at * 40 + 1, 1), 1);
        while cursors.next_event().is_some() {
            let mut step = Vec::new();
            log.append_cursors(&mut cursors, Tso(1), &mut step);
            assert!((1..=10).contains(&step.len()), "{step:?}");
        }
    }
}

#[test]
fn a_truncated_or_damaged_log_yields_no_revision() {
    let mut cursors = regions(2);
    let mut log = RevisionLog::default();
    let mut bytes = Vec::new();
    log.append_cursors(&mut cursors, Tso(1), &mut bytes);
    accept_changes(&mut cursors, &cursor(0, 1, 1), 1);
    cursors.next_event().unwrap();
    let checksum = log.append_cursors(&mut cursors, Tso(1), &mut bytes);
    let last = revision(&cursors, 1);
    assert_eq!(RevisionLog::find(&bytes, checksum, &last).as_ref(), Some(&last));
    for at in 0..bytes.len() {
        assert_eq!(RevisionLog::find(&bytes[..at], checksum, &last), None);
        let mut damaged = bytes.clone();
        damaged[at] ^= 4;
        assert_eq!(RevisionLog::find(&damaged, checksum, &last), None);
    }
}
