//! Compiles `proto/worker.proto` without a system `protoc`, and keeps its descriptor for the launchers.

use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto/worker.proto");
    let files = protox::compile(["proto/worker.proto"], ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    // The launchers build their message classes from this at startup, so no generated code for other languages is
    // needed.
    std::fs::write(out.join("worker.descriptor"), files.encode_to_vec())?;
    // These hold credentials, so `rpc` implements their `Debug`. A name without a leading dot doesn't match nested types.
    let secret = ["RpcHttp", "RpcHttpCookie", "FunctionEnvironmentReloadRequest"];
    prost_build::Config::new().bytes(["."]).btree_map(["."]).skip_debug(secret).compile_fds(files)?;
    Ok(())
}
