//! The data key, which encrypts the secrets in the data directory.
//!
//! ```text
//!   data_key (a file, a variable, a command) ─► decrypts the file `data-key` ─► the directory's own secret
//!                                                ├► log, state, snapshots        (storage/seal)
//!                                                └► keys in certs/, reset-secret (`data_dir`)
//! ```
//!
//! Local commands need the administrator's key and the connection strings in plain text. With a data key, `client` is
//! therefore a link to a directory in memory that the operator configures.
//!
//! Changing `data_key` only re-encrypts the small file `data-key`, so it is fast. An unencrypted directory is encrypted at
//! the next start, except for the existing log entries, which retention removes over time.
//!
//! Invariants:
//! 1. A start without the right key changes nothing in the directory.
//! 2. `data-key` is stored twice, because losing it would lose the whole directory.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleetline_config::{KeySource, NodeConfig};
use fleetline_env::Entropy;
use fleetline_env::real::RealEntropy;
use fleetline_seal::Sealer;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use crate::storage::files::{remove_if_present, write_atomically};

/// The directory's secret, encrypted with the data key, and its copy.
const FILES: [&str; 2] = ["data-key", "data-key.copy"];
/// This file exists once the state and the snapshots contain no unencrypted data.
pub(super) const WHOLE: &str = "data-key.whole";
/// The files that a node writes into `client`.
const CLIENT_FILES: [&str; 6] =
    ["endpoints", "authority.pem", "client.pem", "client.key", "hub.json", "hub-authority.pem"];
/// How long a key command may run. It leaves time for the retries of a cloud's CLI, or for typing a passphrase.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The content of [`FILES`].
#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    key: String,
}

fleetline_types::debug_without_secrets!(Stored { format });

/// Rejects a directory that needs a data key.
pub(crate) fn refuse_sealed(root: &Path) -> Result<(), NodeError> {
    if FILES.iter().chain([&WHOLE]).any(|name| root.join(name).exists()) {
        Err(NodeError::data(root, "its secrets are encrypted: start the node with its data_key"))
    } else {
        Ok(())
    }
}

/// The cipher for the secrets in a data directory, or `None` if no data key is configured. An unencrypted directory gets a
/// secret.
///
/// # Errors
/// If the key is unavailable, or doesn't belong to this directory.
pub(crate) fn open(config: &NodeConfig) -> Result<Option<Arc<Sealer>>, NodeError> {
    let root = &config.data;
    if config.data_key.is_empty() {
        return refuse_sealed(root).map(|()| None);
    }
    let wrong = |reason: String| NodeError::data(root, reason);
    let outer = |option: &str, source: &str| {
        sealer_of(source).map_err(|reason| NodeError::Config(format!("{option}: {reason}")))
    };
    let now = outer("data_key", &config.data_key)?;
    let stored: Vec<Stored> = FILES.iter().filter_map(|name| read(&root.join(name))).collect();
    if let Some(later) = stored.iter().find(|stored| stored.format != 1) {
        return Err(wrong(format!("data-key has format {}, upgrade this node", later.format)));
    }
    let opened = |sealer: &Sealer| stored.iter().find_map(|stored| open_key(sealer, stored));
    let mut previous_key = None;
    let secret = if let Some(secret) = opened(&now) {
        secret
    } else if refuse_sealed(root).is_ok() {
        fs::create_dir_all(root).map_err(|error| wrong(error.to_string()))?;
        draw()
    } else if config.data_key_before.is_empty() {
        let text = "data_key is not the key that its secrets were encrypted with; if the key was changed, name the previous \
             key in data_key_before";
        return Err(wrong(text.to_owned()));
    } else {
        let before = opened(previous_key.insert(outer("data_key_before", &config.data_key_before)?));
        let text = "neither data_key nor data_key_before is the key that its secrets were encrypted with";
        let secret = before.ok_or_else(|| wrong(text.to_owned()))?;
        tracing::info!("the data directory now uses the new data key; data_key_before is no longer needed");
        secret
    };
    for path in FILES.map(|name| root.join(name)) {
        match read(&path).and_then(|stored| open_key(&now, &stored)) {
            Some(found) if found == secret => {}
            // This may be the last copy of the secret that the data needs.
            Some(_) => tracing::warn!(
                directory = %root.display(),
                "data-key and data-key.copy hold different secrets; if data-key is refused, move it out of the directory, \
                 and otherwise move data-key.copy out"
            ),
            None => {
                // Each file keeps its own secret when the data key changes.
                let own = previous_key.as_ref().and_then(|key| open_key(key, &read(&path)?));
                let secret = own.unwrap_or(secret);
                let key = STANDARD.encode(now.seal(FILES[0].as_bytes(), &[&secret]));
                let text = serde_json::to_vec(&Stored { format: 1, key });
                let text = text.map_err(|error| NodeError::data(&path, error))?;
                write_atomically(&path, &text, 0o600)?;
            }
        }
    }
    Ok(Some(Arc::new(Sealer::new(secret, Arc::new(RealEntropy)))))
}

fn draw() -> [u8; 32] {
    let mut secret = [0; 32];
    RealEntropy.fill(&mut secret);
    secret
}

/// Reads one of the two files. An unreadable file counts as missing while the other is readable.
fn read(path: &Path) -> Option<Stored> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn open_key(outer: &Sealer, stored: &Stored) -> Option<[u8; 32]> {
    let sealed = STANDARD.decode(&stored.key).ok()?;
    outer.open(FILES[0].as_bytes(), &sealed)?[..].try_into().ok()
}

/// The cipher for backups. `source` has the same syntax as the option `data_key`.
///
/// # Errors
/// A message that says what is wrong and how to fix it. It never contains the key.
pub fn sealer_of(source: &str) -> Result<Sealer, String> {
    key(source).map(|key| Sealer::new(key, Arc::new(RealEntropy)))
}

/// Reads the key that an option names: 32 bytes in Base64.
fn key(source: &str) -> Result<[u8; 32], String> {
    let text = match KeySource::parse(source) {
        Some(KeySource::File(path)) => {
            fleetline_saved::read(path).map_err(|error| format!("{path}: {error}"))?
        }
        Some(KeySource::Variable(name)) => fleetline_saved::secret(name, fleetline_saved::variable)?
            .ok_or_else(|| format!("there is no variable {name}"))?,
        Some(KeySource::Command(line)) => printed(line, COMMAND_TIMEOUT)?,
        None => return Err("name it by file:PATH, env:NAME or command:PROGRAM ARGUMENTS".to_owned()),
    };
    let bytes = STANDARD
        .decode(fleetline_saved::value(&text).unwrap_or_default())
        .ok()
        .and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or_else(|| {
        "the key is not 32 bytes in Base64; `openssl rand -base64 32` generates one".to_owned()
    })
}

/// Runs a command, and returns its output. Kills the command after `timeout`.
fn printed(line: &str, timeout: Duration) -> Result<String, String> {
    let mut words = line.split_whitespace();
    let program = words.next().unwrap_or_default();
    tracing::info!(program, "asking for the data key");
    let child = Command::new(program)
        .args(words)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let child = child.map_err(|error| format!("{program}: {error}"))?;
    let pid = Pid::from_child(&child);
    let (sender, output) = mpsc::sync_channel(1);
    std::thread::spawn(move || drop(sender.send(child.wait_with_output())));
    let Ok(done) = output.recv_timeout(timeout) else {
        // This fails only if the command has just ended.
        let _ = kill_process(pid, Signal::KILL);
        return Err(format!("{program}: it didn't end within {} seconds", timeout.as_secs()));
    };
    let done = done.map_err(|error| format!("{program}: {error}"))?;
    if !done.status.success() {
        let stderr = String::from_utf8_lossy(&done.stderr).trim().to_owned();
        return Err(format!("{program}: {}: {stderr}", done.status));
    }
    String::from_utf8(done.stdout).map_err(|_| format!("{program}: its output is not text"))
}

/// Makes `client` in the data directory a link to `folder`, and removes the files that a node had written there.
///
/// # Errors
/// If `folder` can't be created, or `client` contains other files.
pub(crate) fn link_client_dir(root: &Path, folder: &Path) -> Result<(), NodeError> {
    let here = root.join("client");
    let lead = || -> std::io::Result<()> {
        let folder = std::path::absolute(folder)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        match fs::symlink_metadata(&here) {
            Ok(found) if found.is_symlink() && fs::read_link(&here)? == folder => return Ok(()),
            Ok(found) if found.is_symlink() => fs::remove_file(&here)?,
            Ok(_) => {
                for name in CLIENT_FILES {
                    remove_if_present(&here.join(name))?;
                }
                fs::remove_dir(&here)?;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        symlink(&folder, &here)
    };
    lead().map_err(|error| {
        let text = format!("it can't be linked to client_folder = {}: {error}", folder.display());
        NodeError::data(&here, text)
    })
}

#[cfg(test)]
pub(crate) mod tests;
