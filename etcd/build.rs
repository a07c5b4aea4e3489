//! Generates etcd's messages and their JSON form with protox, so that no protoc is needed.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=../proto/proto/health.proto");
    let files = ["v3lockpb.proto", "v3electionpb.proto", "health.proto"];
    let descriptors = protox::compile(files, ["proto", "../proto/proto"])?;
    let mut json = pbjson_build::Builder::new();
    for file in &descriptors.file {
        json.register_file_descriptor(file.clone());
    }
    json.preserve_proto_field_names()
        .ignore_unknown_fields()
        .ignore_unknown_enum_variants()
        .build(&[".mvccpb", ".etcdserverpb", ".v3lockpb", ".v3electionpb", ".grpc"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .build_server(false)
        .codec_path("quorate_proto::codec::Messages")
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)?;
    Ok(())
}
