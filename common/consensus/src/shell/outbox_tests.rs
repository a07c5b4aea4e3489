//! Tests that an outbox keeps order, enforces its limits, and drops the newest messages.

use futures::{FutureExt, StreamExt};
use prost::Message;

use super::*;
use quorate_proto::wire::peer::{Entry, Hello};

fn numbered(number: u64) -> Envelope {
    Envelope { index: number, ..Envelope::default() }
}

fn sized(bytes: usize) -> Envelope {
    let entry = Entry { data: vec![0; bytes].into(), ..Entry::default() };
    Envelope { entries: vec![entry], ..Envelope::default() }
}

fn frames(outbox: &Arc<Outbox>) -> Frames {
    Frames {
        outbox: outbox.clone(),
        connection: outbox.connection(),
        first: None,
        counters: Arc::default(),
    }
}

/// Returns the frames that are ready, and whether the stream has ended.
fn drain(frames: &mut Frames) -> (Vec<Frame>, bool) {
    let mut all = Vec::new();
    loop {
        match frames.next().now_or_never() {
            Some(Some(frame)) => all.push(frame),
            Some(None) => return (all, true),
            None => return (all, false),
        }
    }
}

#[test]
fn the_handshake_comes_first_and_messages_stay_in_order() {
    let outbox = Arc::new(Outbox::default());
    outbox.set_link_up(true);
    assert_eq!(outbox.push((0..3).map(numbered).collect()), 0);
    assert_eq!(outbox.push((3..5).map(numbered).collect()), 0);
    outbox.set_heartbeat(Beat { incarnation: 1, sequence: 1, ..Beat::default() });
    outbox.set_heartbeat(Beat { incarnation: 1, sequence: 2, ..Beat::default() });
    let first = Some(Frame { hello: Some(Hello::default()), ..Frame::default() });
    let mut stream = Frames { first, ..frames(&outbox) };
    let (all, ended) = drain(&mut stream);
    assert!(!ended);
    assert_eq!(all.len(), 2, "expected the handshake, then one frame with all messages");
    assert!(all[0].hello.is_some() && all[0].envelopes.is_empty());
    let order: Vec<u64> = all[1].envelopes.iter().map(|envelope| envelope.index).collect();
    assert_eq!(order, [0, 1, 2, 3, 4]);
    assert_eq!(
        all[1].beat,
        Some(Beat { incarnation: 1, sequence: 2, ..Beat::default() }),
        "only the latest heartbeat must be sent"
    );
}

#[test]
fn the_newest_messages_are_dropped_and_counted() {
    let outbox = Arc::new(Outbox::default());
    outbox.set_link_up(true);
    let over_capacity = CAPACITY as u64 + 10;
    assert_eq!(outbox.push((0..over_capacity).map(numbered).collect()), 10);
    let (all, _) = drain(&mut frames(&outbox));
    let last = all.last().unwrap().envelopes.last().unwrap().index;
    assert_eq!(last, CAPACITY as u64 - 1);
    // The queue has capacity again.
    assert_eq!(outbox.push(vec![numbered(0)]), 0);
}

#[test]
fn queued_bytes_and_frame_sizes_are_bounded() {
    let outbox = Arc::new(Outbox::default());
    outbox.set_link_up(true);
    let size = 1024 * 1024;
    let dropped = outbox.push((0..100).map(|_| sized(size)).collect());
    let kept = 100 - dropped;
    assert!(kept * size <= CAPACITY_BYTES && (kept + 1) * (size + 88) > CAPACITY_BYTES);
    let (all, _) = drain(&mut frames(&outbox));
    assert!(all.len() > 1);
    assert!(all.iter().all(|frame| frame.encoded_len() <= MAX_FRAME_BYTES));
    let sent: usize = all.iter().map(|frame| frame.envelopes.len()).sum();
    assert_eq!(sent, kept);
}

#[test]
fn a_disconnected_outbox_buffers_little_and_a_disconnect_clears_it() {
    let outbox = Arc::new(Outbox::default());
    let over_capacity = CAPACITY_WHILE_DOWN as u64 + 1;
    assert_eq!(outbox.push((0..over_capacity).map(numbered).collect()), 1);
    // Messages queued while the link was down are kept when it comes up.
    assert_eq!(outbox.set_link_up(true), 0);
    assert_eq!(outbox.set_link_up(false), CAPACITY_WHILE_DOWN);
    assert_eq!(outbox.set_link_up(false), 0);
    assert!(drain(&mut frames(&outbox)).0.is_empty());
}

#[test]
fn a_closed_outbox_ends_its_stream_after_the_last_message() {
    let outbox = Arc::new(Outbox::default());
    outbox.push(vec![numbered(1)]);
    outbox.close();
    let (all, ended) = drain(&mut frames(&outbox));
    assert_eq!(all.len(), 1);
    assert!(ended && outbox.is_closed());
}

#[test]
fn a_replaced_connection_takes_no_messages() {
    let outbox = Arc::new(Outbox::default());
    outbox.set_link_up(true);
    let mut replaced = frames(&outbox);
    outbox.set_link_up(false);
    outbox.set_link_up(true);
    outbox.push(vec![numbered(1)]);
    assert_eq!(drain(&mut replaced), (Vec::new(), true));
    assert_eq!(drain(&mut frames(&outbox)).0.len(), 1);
}

#[test]
fn a_retired_connection_loses_no_message_and_is_pinged_again_after_a_failure() {
    let outbox = Arc::new(Outbox::default());
    assert!(!outbox.retire(), "there is no connection");
    outbox.set_link_up(true);
    assert_eq!(outbox.resume(false).now_or_never(), Some(false));
    outbox.push(vec![numbered(1)]);
    assert!(outbox.retire());
    let (sent, has_ended) = drain(&mut frames(&outbox));
    assert!(has_ended && sent[0].envelopes == [numbered(1)]);
    assert_eq!(outbox.resume(true).now_or_never(), None, "there is nothing to send");
    outbox.reopen();
    assert_eq!(outbox.resume(true).now_or_never(), Some(true));

    assert!(outbox.retire());
    assert_eq!(outbox.resume(false).now_or_never(), Some(true), "heartbeats must not wait");
    outbox.push(vec![numbered(2)]);
    assert!(outbox.is_unpinged() && !outbox.retire());
    let (sent, has_ended) = drain(&mut frames(&outbox));
    assert!(!has_ended && sent[0].envelopes == [numbered(2)]);
    outbox.set_link_up(false);
    assert!(!outbox.is_unpinged());
}
