//! Finds and removes the objects of runs that were killed.
//!
//! A run that is only cut off from the hub must keep its objects. So another run counts as ended in only two cases:
//! 1. It ran on this machine, and its lock file is no longer locked.
//! 2. Its group has no member, and it has stored nothing for much longer than any run waits for the hub.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_client::{ClientError, ErrorKind};

use crate::access::Access;
use crate::journal::OUTAGE_MAX;
use crate::name::{GROUP, RunName};
use crate::objects;

/// The margin allows for clocks that differ.
const IDLE_MIN: Duration = OUTAGE_MAX.saturating_mul(2);

fn lock_path(name: RunName) -> PathBuf {
    std::env::temp_dir().join(format!("{name}.lock"))
}

/// Tells other runs on this machine that the run is alive, until the file is closed. `None` if the temporary directory is
/// not usable, which only delays the removal of leftovers.
pub fn lock(name: RunName) -> Option<File> {
    let file = File::create_new(lock_path(name)).ok()?;
    file.lock().inspect_err(|_| forget(name)).ok().map(|()| file)
}

/// Removes the lock file of a run that has no objects anymore.
pub fn forget(name: RunName) {
    // There is none if the run was on another machine.
    drop(std::fs::remove_file(lock_path(name)));
}

/// Removes the objects of ended runs. A failure is only reported, because it doesn't affect this run.
pub async fn remove(access: &Access, progress: &dyn Fn(&str)) {
    let streams = match access.client.admin().streams().await {
        Ok(streams) => streams,
        Err(error) => {
            return progress(&format!("warning: can't look for leftovers of earlier runs: {error}"));
        }
    };
    for name in streams.iter().filter_map(|stream| RunName::parse(&stream.name)) {
        progress(&match has_ended(access, name).await {
            Ok(true) => match objects::remove(access, name, true).await {
                Ok(()) => {
                    forget(name);
                    format!("removed the leftovers of the run {name}")
                }
                Err(error) => format!("warning: can't remove the leftovers of the run {name}: {error}"),
            },
            Ok(false) => format!("keeping the objects of the run {name}, which may still be going"),
            Err(error) => format!("warning: can't tell whether the run {name} is still going: {error}"),
        });
    }
}

async fn has_ended(access: &Access, name: RunName) -> Result<bool, ClientError> {
    if let Ok(file) = File::open(lock_path(name)) {
        return Ok(file.try_lock_shared().is_ok());
    }
    let stream = access.client.stream(&name.to_string()).await?;
    let mut last_active = name.started();
    for partition in stream.partitions() {
        let last_enqueued = stream.admin().partition(partition).await?.last_enqueued;
        last_active = last_active.max(UNIX_EPOCH + Duration::from_millis(last_enqueued.0));
    }
    if SystemTime::now() < last_active + IDLE_MIN {
        return Ok(false);
    }
    match stream.admin().group(GROUP).await {
        Ok(group) => Ok(group.members.is_empty()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}
