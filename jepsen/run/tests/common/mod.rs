//! Starts the program under test.
#![allow(clippy::unwrap_used)]

use std::ffi::OsString;
use std::process::{Command, Stdio};

use fleetline_local_cluster::fleetline_binary;

/// An ordinary user's `PATH` lacks the folders of `nft` and `mkfs.ext4`.
pub fn path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin");
    path
}

/// `fleetline-jepsen`. It finds the `fleetline` binary beside itself, and only a test program builds that binary.
pub fn jepsen() -> Command {
    fleetline_binary().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_fleetline-jepsen"));
    command.env("PATH", path()).stderr(Stdio::inherit());
    command
}
