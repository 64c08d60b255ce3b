//! Compiles `proto/native.proto` without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto/native.proto");
    let files = protox::compile(["proto/native.proto"], ["proto"])?;
    let with_secrets = [".fleetline.native.v1.Join", ".fleetline.native.v1.Answer"];
    prost_build::Config::new().bytes(["."]).skip_debug(with_secrets).compile_fds(files)?;
    Ok(())
}
