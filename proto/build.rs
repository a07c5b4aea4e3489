//! Generates the public wire types: `proto/*.proto` without the lines marked `// [server]`.

mod codegen;

use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    let public = codegen::compile(Path::new("proto"), codegen::is_public)?;
    codegen::generator("crate::codec::Messages").compile_fds(public)?;
    Ok(())
}
