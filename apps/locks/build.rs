//! Generates the messages, the client and the server from the .proto file.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=locks.proto");
    let files = protox::compile(["locks.proto"], ["."])?;
    Ok(tonic_prost_build::configure().compile_fds(files)?)
}
