//! Compiles proto/ into Rust. protox parses the files, so this needs no protoc.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Read at run time, because a target directory may outlive the checkout that this script was compiled in.
    let package = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    // The link puts the files into the published package. A checkout on Windows may have no links.
    let root = package.join(if package.join("proto").is_dir() { "proto" } else { "../../proto" });
    let files = [
        "etcd/kv.proto",
        "etcd/auth.proto",
        "etcd/lease.proto",
        "etcd/rpc.proto",
        "etcd/v3election.proto",
        "etcd/v3lock.proto",
        "grpc/health.proto",
        "tailwater/cell_table.proto",
        "tailwater/tail.proto",
        "tailwater/peer.proto",
        "tailwater/mirror.proto",
        "tailwater/cell_move.proto",
        "tailwater/cell_repair.proto",
        "tailwater/cells.proto",
        "tailwater/archive.proto",
        "tailwater/tenants.proto",
        "tailwater/write.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    let descriptors = protox::compile(files, [&root])?;
    // For code that accesses message fields by name. Comments and line numbers would take most of its time and memory.
    let mut without_comments = descriptors.clone();
    for file in &mut without_comments.file {
        file.source_code_info = None;
    }
    let out = PathBuf::from(std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(out, prost::Message::encode_to_vec(&without_comments))?;
    tonic_prost_build::configure()
        .bytes(".etcdserverpb")
        .bytes(".mvccpb")
        .bytes(".tailwater")
        // Rare and large messages would make every command and response bigger.
        .boxed(".tailwater.write.v1.Command.command.mirror")
        .boxed(".tailwater.write.v1.WriteResponse.response.move")
        .boxed(".tailwater.write.v1.Command.command.cells")
        .boxed(".tailwater.write.v1.Command.command.member_replace")
        .boxed(".tailwater.write.v1.WriteRequest.request.cells")
        .boxed(".tailwater.write.v1.WriteResponse.response.cells")
        .boxed(".tailwater.write.v1.WriteRequest.request.journal")
        .boxed(".tailwater.write.v1.WriteResponse.response.journal")
        .boxed(".tailwater.write.v1.Command.command.quotas")
        .boxed(".tailwater.write.v1.Command.command.restore")
        .boxed(".tailwater.write.v1.WriteRequest.request.tenants")
        .boxed(".tailwater.write.v1.WriteResponse.response.tenants")
        .btree_map(".tailwater")
        .compile_fds(descriptors)?;
    Ok(())
}
