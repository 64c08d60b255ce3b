//! Namespaces of our own, so that a campaign can do what it likes and leaves nothing behind.
//!
//! `main` calls [`enter`] first. It starts this program again under `unshare` with a network, mounts and process ids of
//! its own; whoever isn't root becomes it inside a user namespace. Bridges, mounts and nodes live in there, and the
//! kernel ends them with the inner program, however that ends. Only files in one temporary directory remain, which the
//! outer program removes.
//!
//! Where the kernel refuses, the campaign runs without: nodes on 127.0.0.1, and what needs more than kill and
//! pause is listed as not run.

use std::path::Path;
use std::process::ExitCode;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;

use crate::tools;

/// Set for the inner program.
const INSIDE: &str = "FLEETLINE_JEPSEN_INSIDE";
const NAMESPACES: &str = "--net --mount --pid --fork --kill-child --mount-proc";

/// Whether this is the inner program.
pub fn inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Has the child of `unshare` hear that it should end: a terminal tells it too, `kill` doesn't.
fn pass_on(unshare: u32) {
    let children = std::fs::read_to_string(format!("/proc/{unshare}/task/{unshare}/children"));
    for child in children.unwrap_or_default().split_whitespace().filter_map(|child| child.parse().ok()) {
        // It may have ended a moment ago.
        let _signaled_or_gone = kill(Pid::from_raw(child), Signal::SIGINT);
    }
}

/// Runs this program again, inside, with its temporary files under `folder`. `Err` when it can't, and why.
pub async fn enter(folder: &Path) -> Result<ExitCode, String> {
    let as_root = format!("unshare {NAMESPACES}");
    let as_user = format!("unshare --user --map-root-user {NAMESPACES}");
    let unshare = match tools::sh(&format!("{as_root} true")) {
        Ok(_) => as_root,
        Err(_) => match tools::sh(&format!("{as_user} true")) {
            Ok(_) => as_user,
            Err(error) => return Err(error.to_string()),
        },
    };
    let place = tempfile::tempdir_in(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut words = unshare.split_whitespace();
    let mut inner = Command::new(words.next().unwrap_or_default())
        .args(words)
        .arg(program)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .env("TMPDIR", place.path())
        .spawn()
        .map_err(|error| error.to_string())?;
    loop {
        tokio::select! {
            ended = inner.wait() => {
                let code = ended.ok().and_then(|status| status.code()).and_then(|code| u8::try_from(code).ok());
                return Ok(ExitCode::from(code.unwrap_or(1)));
            }
            // The inner program heals, checks and reports, and then ends.
            _ = tokio::signal::ctrl_c() => inner.id().into_iter().for_each(pass_on),
        }
    }
}
