//! Generates clients and servers from the .proto files.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["proto/admin.proto", "proto/peer.proto"], ["proto"])?;

    // These fields can be large, so they are shared instead of copied.
    tonic_prost_build::configure()
        .bytes("envelope")
        .bytes("part")
        .bytes("BackupPart.data")
        .compile_fds(files)?;
    Ok(())
}
