//! `fleetline device export`: writes all identities with their twins to a file in the format `devices.txt`.
//!
//! The hub formats the lines. The file appears under its name only when it is complete.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use http::Method;

use crate::CliError;
use crate::pages::{Continuation, Page, Pages};
use crate::rest::{Call, Rest};

/// How long the hub may need for a page, for example while it elects a leader.
const PAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// The arguments of `device export`.
#[derive(Args, Debug)]
pub struct ExportArgs {
    /// The file to write, or - for standard output. An existing file is replaced.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Leave out the symmetric keys.
    #[arg(long)]
    exclude_keys: bool,
}

/// Returns the number of identities.
pub(super) async fn run(rest: &mut Rest, args: &ExportArgs) -> Result<usize, CliError> {
    let path = &args.file;
    let unwritable =
        |error: io::Error| CliError::Failed(format!("{} can't be written: {error}", path.display()));
    if path == Path::new("-") {
        return write_pages(rest, args.exclude_keys, |page| io::stdout().write_all(page).map_err(unwritable))
            .await;
    }
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(CliError::Usage(format!(
            "{} is not a regular file: use - for standard output",
            path.display()
        )));
    }
    let partial = path.with_added_extension(format!("{}.partial", std::process::id()));
    // The file contains keys, so only its owner may read it.
    let mut file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial).map_err(unwritable)?;
    let written = write_pages(rest, args.exclude_keys, |page| file.write_all(page).map_err(unwritable)).await;
    let finished = written.and_then(|count| {
        file.sync_all().and_then(|()| std::fs::rename(&partial, path)).map(|()| count).map_err(unwritable)
    });
    if finished.is_err() {
        drop(std::fs::remove_file(&partial));
    }
    finished
}

async fn write_pages(
    rest: &mut Rest,
    exclude_keys: bool,
    mut write: impl FnMut(&[u8]) -> Result<(), CliError>,
) -> Result<usize, CliError> {
    let first = Call::new(Method::GET, &["hub", "devices", "export"])
        .query("excludeKeys", &exclude_keys.to_string())
        .hub_waits(PAGE_TIMEOUT);
    let (mut pages, mut count) = (Pages::new(first, "continuation", Continuation::Header), 0);
    while let Some(Page { reply, .. }) = pages.next(rest).await? {
        write(&reply.body)?;
        count += reply.body.iter().filter(|byte| **byte == b'\n').count();
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    #[tokio::test]
    async fn only_a_complete_export_replaces_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let args = ExportArgs { file: folder.path().join("devices.txt"), exclude_keys: false };
        let first = |text| fake_response(200, text).with("x-ms-continuation", "1.a");
        let mut hub = FakeHub::start(vec![
            first("a\nb\n"),
            fake_response(200, "c\n"),
            first("x\n"),
            fake_response(503, ""),
        ])
        .await;
        let mut rest = hub.rest();
        assert_eq!(run(&mut rest, &args).await.unwrap(), 3);
        assert!(!hub.asked().await.line.contains("continuation"));
        assert!(hub.asked().await.line.ends_with("&continuation=1.a"));
        assert_eq!(args.file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        run(&mut rest, &args).await.unwrap_err();
        assert_eq!(std::fs::read_to_string(&args.file).unwrap(), "a\nb\nc\n");
        assert_eq!(folder.path().read_dir().unwrap().count(), 1);
    }
}
