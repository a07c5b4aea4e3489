//! Compiles `proto/*.proto` with protox, so that no protoc is needed.

use std::{error::Error, fs, path::PathBuf};

/// Members of `BatchCommands` that are large.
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
    let folder = PathBuf::from("proto");
    println!("cargo:rerun-if-changed=proto");
    let mut files: Vec<PathBuf> = fs::read_dir(&folder)?
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "proto"))
        .collect();
    files.sort();
    let descriptors = protox::compile(&files, [&folder])?;
    let mut config = tonic_prost_build::configure();
    // Or gets, puts and their answers would take as much room as these.
    for command in BOXED {
        for way in ["Request", "Response"] {
            config = config.boxed(format!(".tikvpb.BatchCommands{way}.{way}.cmd.{command}"));
        }
    }
    config
        .bytes(".")
        // Rare and large: it would make every answer ten times the size.
        .boxed("region_error")
        .boxed(".quorate.placement.StoreReport.transport")
        .boxed(".kvrpcpb.KvPair.error")
        .boxed(".kvrpcpb.GetResponse.error")
        .boxed(".quorate.command.Command.raw.subscribe")
        .boxed(".quorate.command.Command.ingest")
        .boxed(".quorate.ingest.IngestChunk.part.header")
        .codec_path("crate::codec::Messages")
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)?;
    Ok(())
}
