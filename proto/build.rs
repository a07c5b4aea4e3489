//! Generates the wire types from `proto/*.proto`, with protox, so that no protoc is needed.

mod shapes;

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use tonic_prost_build::Builder;

/// The request and response variants of `BatchCommands` that are large, and therefore boxed.
const BOXED: [&str; 17] = [
    "RawCas",
    "Watch",
    "Get",
    "Scan",
    "Prewrite",
    "Commit",
    "Cleanup",
    "BatchGet",
    "BatchRollback",
    "ScanLock",
    "ResolveLock",
    "DeleteRange",
    "PessimisticLock",
    "PessimisticRollback",
    "CheckTxnStatus",
    "TxnHeartBeat",
    "CheckSecondaryLocks",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut names = Vec::new();
    for entry in fs::read_dir("proto")? {
        names.extend(entry?.file_name().into_string().ok().filter(|it| it.ends_with(".proto")));
    }
    names.sort();
    let files = protox::compile(names, ["proto"])?;
    fs::write(PathBuf::from(env::var("OUT_DIR")?).join("shapes.rs"), shapes::generate(&files)?)?;
    generator().compile_fds(files)?;
    Ok(())
}

/// Returns the generator's settings.
fn generator() -> Builder {
    let mut config = tonic_prost_build::configure();
    // An enum is as large as its largest variant, so without boxing these would enlarge every raw
    // get and put.
    for command in BOXED {
        for suffix in ["Request", "Response"] {
            config = config.boxed(format!(".tikvpb.BatchCommands{suffix}.{suffix}.cmd.{command}"));
        }
    }
    config
        .bytes(".")
        // A region error is rare and large. Unboxed, it would make every response ten times the
        // size.
        .boxed("region_error")
        .boxed(".quorate.placement.StoreReport.transport")
        .boxed(".kvrpcpb.KvPair.error")
        .boxed(".kvrpcpb.GetResponse.error")
        .boxed(".quorate.command.Command.raw.subscribe")
        .boxed(".quorate.command.Command.ingest")
        .boxed(".quorate.ingest.IngestChunk.part.header")
        // These rare fields would double the size of every Raft message.
        .boxed(".quorate.peer.Envelope.snapshot")
        .boxed(".quorate.peer.Envelope.region")
        .type_attribute(".quorate.change_feed.Position", "#[derive(PartialOrd, Ord)]")
        .codec_path("crate::codec::Messages")
        .emit_rerun_if_changed(false)
}
