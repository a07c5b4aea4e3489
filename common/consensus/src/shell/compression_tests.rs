//! What is compressed, and what a receiver rejects.

use prost::Message as _;
use quorate_proto::wire::peer::Envelope;

use super::*;

fn compressor() -> Compressor {
    Compressor::new(Arc::default())
}

/// Returns a frame whose messages have compressible entries of these sizes.
fn frame(messages: &[&[usize]]) -> Frame {
    let entry = |size: &usize| Entry { data: vec![*size as u8; *size].into(), ..Entry::default() };
    let envelope = |sizes: &&[usize]| Envelope {
        entries: sizes.iter().map(entry).collect(),
        ..Envelope::default()
    };
    Frame { envelopes: messages.iter().map(envelope).collect(), ..Frame::default() }
}

fn chunk(data: Vec<u8>) -> SnapshotChunk {
    SnapshotChunk { data: data.into(), ..SnapshotChunk::default() }
}

#[test]
fn large_frames_shrink() {
    for original in [frame(&[&[MIN_BYTES]]), frame(&[&[3_000, 0, 7], &[], &[2_000]])] {
        let mut sent = compressor().frame(original.clone());
        assert!(sent.encoded_len() < original.encoded_len() / 10);
        decompress_frame(&mut sent).unwrap();
        assert_eq!(sent, original);
    }
    let small = frame(&[&[MIN_BYTES - 1]]);
    assert_eq!(compressor().frame(small.clone()), small);
}

#[test]
fn compression_pauses_after_incompressible_data() {
    let noise = (0..4_096_u32).flat_map(|at| crc32fast::hash(&at.to_le_bytes()).to_le_bytes());
    let (noise, text) = (chunk(noise.collect()), chunk(b"text".repeat(4_096)));
    let mut compressor = compressor();
    for _ in 0..100 {
        assert_eq!(compressor.chunk(noise.clone()), noise);
    }
    let skipped = (0..=MAX_SKIPPED).find(|_| compressor.chunk(text.clone()) != text);
    assert!(skipped > Some(0), "{skipped:?}");
    let mut sent = compressor.chunk(text.clone());
    assert_ne!(sent, text);
    decompress_chunk(&mut sent).unwrap();
    assert_eq!(sent, text);
}

#[test]
fn wrong_sizes_are_rejected() {
    let sent = compressor().frame(frame(&[&[3_000, 2_000]]));
    for (data_sizes, expected) in [
        (vec![], "one size for each entry"),
        (vec![5_000], "one size for each entry"),
        (vec![3_000, 1_999], "damaged"),
        (vec![3_000, 2_001], "5000 bytes instead of 5001"),
        (vec![u32::MAX, 5_001], "over the limit"),
    ] {
        let error = decompress_frame(&mut Frame { data_sizes, ..sent.clone() }).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let mut huge = SnapshotChunk { decoded_size: u32::MAX, ..chunk(vec![0]) };
    assert!(decompress_chunk(&mut huge).unwrap_err().contains("over the limit"));
}
