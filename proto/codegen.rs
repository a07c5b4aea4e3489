//! Code generation shared by the build scripts of `quorate-proto` and `quorate-wire`.
//!
//! Both compile the same `.proto` files, with protox, so that no protoc is needed.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use protox::file::{File, FileResolver};
use protox::prost_reflect::prost_types::FileDescriptorSet;
use tonic_prost_build::Builder;

/// Returns false for a line (a field, an enum value or a method) that is marked `// [server]`,
/// which means that it was added to a released definition. `quorate-proto` omits such lines,
/// because they would break users' struct literals, matches and service implementations.
pub(crate) fn is_public(line: &str) -> bool {
    !line.contains("// [server]")
}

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

/// Reads `.proto` files from a directory and drops the lines that `keep` rejects.
struct Sources {
    directory: PathBuf,
    keep: fn(&str) -> bool,
}

impl FileResolver for Sources {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        let text = fs::read_to_string(self.directory.join(name))
            .map_err(|_| protox::Error::file_not_found(name))?;
        let lines: Vec<&str> = text.lines().filter(|line| (self.keep)(line)).collect();
        File::from_source(name, &lines.join("\n"))
    }
}

/// Compiles the lines of `directory/*.proto` that `keep` accepts.
pub(crate) fn compile(
    directory: &Path,
    keep: fn(&str) -> bool,
) -> Result<FileDescriptorSet, Box<dyn Error>> {
    println!("cargo:rerun-if-changed={}", directory.display());
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.extend(entry?.file_name().into_string().ok().filter(|it| it.ends_with(".proto")));
    }
    names.sort();
    let sources = Sources { directory: directory.into(), keep };
    let mut compiler = protox::Compiler::with_file_resolver(sources);
    Ok(compiler.include_source_info(true).open_files(names)?.file_descriptor_set())
}

/// Returns the generator settings, with `codec` as the path of `quorate_proto::codec::Messages`.
pub(crate) fn generator(codec: &str) -> Builder {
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
        .type_attribute(".quorate.change_feed.Position", "#[derive(PartialOrd, Ord)]")
        .codec_path(codec)
        .emit_rerun_if_changed(false)
}
