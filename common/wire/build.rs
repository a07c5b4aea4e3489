//! Generates the protobuf types that have server-only parts, and reuses `quorate_proto::wire` for
//! the rest.

#[path = "../../proto/codegen.rs"]
mod codegen;
mod shapes;

use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

use heck::ToUpperCamelCase as _;
use protox::prost_reflect::prost_types::{DescriptorProto, FileDescriptorSet};

fn main() -> Result<(), Box<dyn Error>> {
    let directory = Path::new("../../proto/proto");
    let public = codegen::compile(directory, codegen::is_public)?;
    let mut full = codegen::compile(directory, |_| true)?;
    let extended = extended_types(&public, &full);

    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("shapes.rs"), shapes::generate(&full, |path| within(&extended, path))?)?;
    let mut generator = codegen::generator("quorate_proto::codec::Messages")
        // These rare fields would double the size of every Raft message.
        .boxed(".quorate.peer.Envelope.snapshot")
        .boxed(".quorate.peer.Envelope.region");
    for (file, public_file) in full.file.iter_mut().zip(&public.file) {
        let package = file.package().to_owned();
        // Create an empty file first: the generator writes none for a package without differences.
        fs::write(out.join(format!("{package}.rs")), "")?;
        let module = package.replace("grpc.health.v1", "health").replace('.', "::");
        let messages = file.message_type.iter().map(|it| it.name());
        for name in messages.chain(file.enum_type.iter().map(|it| it.name())) {
            let path = format!(".{package}.{name}");
            if !extended.contains(&path) {
                let name = name.to_upper_camel_case();
                let shared = format!("::quorate_proto::wire::{module}::{name}");
                generator = generator.extern_path(path, shared);
            }
        }
        file.service.retain(|service| {
            let mut types =
                service.method.iter().flat_map(|it| [it.input_type(), it.output_type()]);
            !public_file.service.contains(service) || types.any(|it| within(&extended, it))
        });
        // Drop the comments: they are attached by position, and `retain` has changed positions.
        file.source_code_info = None;
    }
    generator.compile_fds(full)?;
    Ok(())
}

/// Returns the top-level types that have a line marked `// [server]` in their `.proto` file, or
/// contain a type that has one.
fn extended_types(public: &FileDescriptorSet, full: &FileDescriptorSet) -> BTreeSet<String> {
    let mut extended = BTreeSet::new();
    loop {
        let known = extended.len();
        for (file, public) in full.file.iter().zip(&public.file) {
            let path = |name: &str| format!(".{}.{name}", file.package());
            let enums = file.enum_type.iter().filter(|it| !public.enum_type.contains(it));
            extended.extend(enums.map(|it| path(it.name())));
            for message in &file.message_type {
                if !public.message_type.contains(message) || refers_to(message, &extended) {
                    extended.insert(path(message.name()));
                }
            }
        }
        if extended.len() == known {
            return extended;
        }
    }
}

fn refers_to(message: &DescriptorProto, types: &BTreeSet<String>) -> bool {
    message.field.iter().any(|field| within(types, field.type_name()))
        || message.nested_type.iter().any(|nested| refers_to(nested, types))
}

/// Returns true if `path` is one of `types` or is nested in one.
fn within(types: &BTreeSet<String>, path: &str) -> bool {
    types.contains(path) || path.match_indices('.').any(|(at, _)| types.contains(&path[..at]))
}
