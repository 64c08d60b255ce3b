//! Commands that an operator runs twice, or interrupts. The hub may refuse a repetition, but must not be harmed by it.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use super::healing::{require_healed, wait_for};
use super::starts::any_joined;
use crate::episodes::testbed::{Testbed, failure};

/// A command that runs in the background. Dropping it kills it, as a lost terminal does.
struct Running {
    child: Child,
    output: File,
}

impl Running {
    fn spawn(command: &mut Command) -> io::Result<Running> {
        let output = tempfile::tempfile()?;
        let child =
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?).spawn()?;
        Ok(Running { child, output })
    }

    /// Starts a command of the operator.
    fn fleetline(bed: &Testbed<'_>, arguments: &[&str]) -> io::Result<Running> {
        let mut command = Command::new(&bed.demands.binary);
        Running::spawn(command.args(arguments).env("FLEETLINE_CONTEXT", bed.cluster.context()))
    }

    fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for its end. The inner error is the output of a command that has failed.
    fn finish(mut self, bed: &mut Testbed<'_>) -> io::Result<Result<(), String>> {
        bed.require("the command ends", |_| self.has_ended())?;
        let mut output = String::new();
        self.output.rewind()?;
        self.output.read_to_string(&mut output)?;
        Ok(if self.child.wait()?.success() { Ok(()) } else { Err(output) })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Runs a command that the hub may refuse.
fn attempt(bed: &mut Testbed<'_>, arguments: &[&str]) -> io::Result<()> {
    Running::fleetline(bed, arguments)?.finish(bed).map(drop)
}

/// Runs a command that must succeed, and repeats it.
fn run_twice(bed: &mut Testbed<'_>, arguments: &[&str]) -> io::Result<()> {
    bed.insist(arguments)?;
    attempt(bed, arguments)
}

/// Waits for two runs of a command, of which at least one must succeed.
fn finish_both(bed: &mut Testbed<'_>, [one, other]: [Running; 2]) -> io::Result<()> {
    let results = (one.finish(bed)?, other.finish(bed)?);
    results.0.or(results.1).or_else(|output| failure(format!("both runs have failed: {output}")))
}

/// The second process has none of the node's options, so its ports are free. Only the directory's lock can stop it.
pub fn serve_twice(bed: &mut Testbed<'_>) -> io::Result<()> {
    let place = bed.any();
    let words = bed.command_on(place, &["serve"]);
    match Running::spawn(Command::new(&words[0]).args(&words[1..]))?.finish(bed)? {
        Ok(()) => failure("the second process has reported success"),
        Err(_) => Ok(()),
    }
}

pub fn maintain_twice(bed: &mut Testbed<'_>) -> io::Result<()> {
    let place = bed.any_leader()?;
    let id = bed.id(place).to_string();
    run_twice(bed, &["cluster", "maintenance", &id])?;
    bed.pass(1_000..3_000)?;
    run_twice(bed, &["cluster", "maintenance", &id, "--end"])
}

/// A cluster without a spare node refuses the drain.
pub fn drain_twice(bed: &mut Testbed<'_>) -> io::Result<()> {
    let place = bed.any_leader()?;
    let id = bed.id(place).to_string();
    (0..2).try_for_each(|_| attempt(bed, &["cluster", "drain", &id]))?;
    bed.pass(1_000..3_000)?;
    (0..2).try_for_each(|_| attempt(bed, &["cluster", "undrain", &id]))
}

/// A node joins first, so that the cluster can spare a node.
pub fn interrupt_decommission(bed: &mut Testbed<'_>) -> io::Result<()> {
    bed.join()?;
    require_healed(bed, false)?;
    // Node 1 stays, because the clients have its certificate.
    let place = any_joined(bed);
    let id = bed.id(place).to_string();
    run_twice(bed, &["cluster", "drain", &id])?;
    // A decommissioned node exits.
    bed.unsupervise(place);
    bed.observer.iter().for_each(|observer| observer.forget(bed.cluster.node(place)));
    let arguments = ["cluster", "decommission", &id];
    let interrupted = Running::fleetline(bed, &arguments)?;
    bed.pass(200..1_500)?;
    drop(interrupted);
    (0..2).try_for_each(|_| attempt(bed, &arguments))?;
    bed.require("the decommissioned node exits", |bed| bed.is_down(place))?;
    bed.cluster.forget(place);
    bed.cluster.write_endpoints()
}

pub fn interrupt_backup(bed: &mut Testbed<'_>) -> io::Result<()> {
    let folder = tempfile::tempdir()?;
    let location = folder.path().display().to_string();
    let mut interrupted = Running::fleetline(bed, &["backup", "create", &location, "--rate", "100KiB"])?;
    let has_begun = || folder.path().read_dir().is_ok_and(|mut entries| entries.next().is_some());
    bed.require("the backup begins", |_| has_begun() || interrupted.has_ended())?;
    if interrupted.has_ended() {
        interrupted.finish(bed)?.or_else(failure)?;
        bed.took_effect("a backup ends before its interruption");
    } else {
        drop(interrupted);
    }
    let arguments = ["backup", "create", &location];
    let runs = [Running::fleetline(bed, &arguments)?, Running::fleetline(bed, &arguments)?];
    finish_both(bed, runs)?;
    bed.cluster.fleetline(&["backup", "verify", &location]).map(drop)
}

/// Rotates the CA as the manual says, but runs each step `runs` times.
pub fn rotate_ca(bed: &mut Testbed<'_>, runs: usize) -> io::Result<()> {
    let files = bed.data(0).join("client");
    let read = |name: &str| std::fs::read_to_string(files.join(name)).unwrap_or_default();
    let old_key = read("client.key");
    for (step, next, trusted) in [("begin", "use", 2), ("use", "finish", 2), ("finish", "begin", 1)] {
        // A refusal can follow a lost answer, so only the progress shows whether the step was taken.
        (0..runs).try_for_each(|_| attempt(bed, &["cluster", "ca", step]))?;
        wait_for(bed, |bed| {
            let report =
                bed.cluster.fleetline(&["cluster", "ca", "--json"]).map_err(|error| error.to_string())?;
            let rotation: Value = serde_json::from_str(&report).unwrap_or_default();
            if rotation["next"] != next || !rotation["waitsFor"][0].is_null() {
                return Err(format!("after `cluster ca {step}`, the rotation is at {rotation}"));
            }
            let has_cas = |name| read(name).matches("BEGIN CERTIFICATE").count() == trusted;
            let has_key = step == "begin" || read("client.key") != old_key;
            let is_written = has_cas("authority.pem") && has_cas("hub-authority.pem") && has_key;
            is_written
                .then_some(())
                .ok_or_else(|| format!("the clients' files don't follow `cluster ca {step}`"))
        })?;
        bed.cluster.renew_context(0)?;
        bed.restart_clients()?;
    }
    Ok(())
}

/// Starts `rolling-restart` for a node. Its restart command creates the file `request`, which the caller must act on.
fn roll(bed: &mut Testbed<'_>, place: usize, request: &Path) -> io::Result<Running> {
    let id = bed.id(place).to_string();
    Running::fleetline(
        bed,
        &["cluster", "rolling-restart", &id, "--", "touch", &request.display().to_string()],
    )
}

fn restart_request(bed: &Testbed<'_>) -> PathBuf {
    bed.cluster.root().join("restart")
}

/// Restarts the node as its service manager would, because `rolling-restart` has asked for that.
fn grant_restart(bed: &mut Testbed<'_>, place: usize) -> io::Result<()> {
    bed.stop(place)?;
    std::fs::remove_file(restart_request(bed))?;
    bed.start(place)
}

pub fn restart_twice(bed: &mut Testbed<'_>) -> io::Result<()> {
    let (place, request) = (bed.any(), restart_request(bed));
    let mut runs = [roll(bed, place, &request)?, roll(bed, place, &request)?];
    loop {
        bed.require("`rolling-restart` ends, or restarts the node", |_| {
            request.exists() || runs.iter_mut().all(Running::has_ended)
        })?;
        if !request.exists() {
            return finish_both(bed, runs);
        }
        grant_restart(bed, place)?;
    }
}

/// The command is killed while it holds the restart lock, and the restart continues without it.
pub fn interrupt_restart(bed: &mut Testbed<'_>) -> io::Result<()> {
    let (place, request) = (bed.any(), restart_request(bed));
    let interrupted = roll(bed, place, &request)?;
    bed.require("`rolling-restart` restarts the node", |_| request.exists())?;
    drop(interrupted);
    grant_restart(bed, place)
}
