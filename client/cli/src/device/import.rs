//! `fleetline device import`: creates, updates and deletes identities from a file in the format `devices.txt`, or in CSV.
//!
//! The hub parses the file, piece by piece. The command first has all pieces checked, and shows a preview. Then it sends the pieces
//! again to import the devices, and once more for the modules, which may precede their devices in the file.

mod columns;
mod csv_list;
mod preview;

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use fleetline_iothub::limits::{IMPORT_PIECE_BYTES_MAX, IMPORT_PIECE_LINES_MAX};
use fleetline_saved::lines::next_piece;
use http::Method;
use indicatif::ProgressBar;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::CliError;
use crate::rest::{Call, Rest};
use crate::user_files::{in_file, unreadable};
use columns::Mapping;
use preview::{Checked, Preview, Problem};

/// How long the hub may need for a piece, for example while it elects a leader.
const PIECE_TIMEOUT: Duration = Duration::from_secs(600);

/// The arguments of `device import`.
#[derive(Args, Debug)]
pub struct ImportArgs {
    /// A file with one JSON object on each line, as Azure IoT Hub and `fleetline device export` write it, or a CSV file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Import the CSV column HEADER as FIELD, such as deviceId, primaryKey or tags.NAME; repeatable. `HEADER=` ignores the column.
    #[arg(long = "column", value_name = "HEADER=FIELD", value_parser = Mapping::parse)]
    columns: Vec<Mapping>,
    /// Check the file and show the preview, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Don't ask before importing more than 1,000 lines or deleting identities.
    #[arg(long, short)]
    yes: bool,
    /// Accept new keys with fewer than 16 bytes. Such keys can be guessed.
    #[arg(long)]
    allow_short_keys: bool,
}

/// A part of the file that consists of whole lines.
struct Piece {
    offset: u64,
    length: usize,
    /// The number of lines before it.
    lines_before: u64,
    /// Detects a change of the file between the check and the import.
    digest: ring::digest::Digest,
    has_modules: bool,
}

/// The hub's response to the import of a piece.
#[derive(Deserialize)]
struct Imported {
    created: u64,
    updated: u64,
    deleted: u64,
    skipped: Vec<Problem>,
    errors: Vec<Problem>,
}

/// Gives the lines of the report to `out`.
pub(super) async fn run(
    rest: &mut Rest,
    args: &ImportArgs,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let mut file = File::open(&args.file).map_err(|error| unreadable(&args.file, error))?;
    if !file.metadata()?.is_file() {
        return Err(CliError::Usage(format!(
            "{} is not a regular file, but the import reads it twice",
            args.file.display()
        )));
    }
    if is_array(&file).map_err(|error| unreadable(&args.file, error))? {
        let text = "this is a JSON array, but each line must be one JSON object\nhint: `jq -c '.[]' FILE` converts it";
        return Err(in_file(&args.file, text));
    }
    let mut preview = Preview::default();
    let is_csv = csv_list::is_csv(&file).map_err(|error| unreadable(&args.file, error))?;
    if is_csv {
        preview.merges = true;
        file = csv_list::convert(&args.file, file, &args.columns, &mut preview)?;
    } else if !args.columns.is_empty() {
        return Err(CliError::Usage(format!(
            "--column needs a CSV file, but {} is JSON",
            args.file.display()
        )));
    }
    let pieces = check(rest, args, &file, is_csv, &mut preview).await?;
    preview.require_valid(&args.file)?;
    preview.describe().into_iter().for_each(&mut *out);
    if args.dry_run {
        out("dry run: nothing was changed".to_owned());
        return Ok(());
    }
    if preview.needs_confirmation() && !args.yes {
        crate::preview::ask()?;
    }
    import(rest, args, &file, &pieces, out).await
}

/// Whether a file begins a JSON array of objects, in any encoding.
fn is_array(file: &File) -> std::io::Result<bool> {
    let mut start = [0; 256];
    let length = file.read_at(&mut start, 0)?;
    Ok(start[..length].iter().filter(|byte| byte.is_ascii_graphic()).take(2).eq(b"[{"))
}

async fn send<T: DeserializeOwned>(
    rest: &mut Rest,
    args: &ImportArgs,
    call: Call,
    piece: Vec<u8>,
) -> Result<T, CliError> {
    let call = if args.allow_short_keys { call.query("allowShortKeys", "true") } else { call };
    let reply = rest.call(call.bytes(Bytes::from(piece)).hub_waits(PIECE_TIMEOUT)).await?;
    serde_json::from_slice(&reply.body)
        .map_err(|error| CliError::Failed(format!("the hub's answer can't be read: {error}")))
}

fn digest(bytes: &[u8]) -> ring::digest::Digest {
    ring::digest::digest(&ring::digest::SHA256, bytes)
}

async fn check(
    rest: &mut Rest,
    args: &ImportArgs,
    file: &File,
    is_converted: bool,
    preview: &mut Preview,
) -> Result<Vec<Piece>, CliError> {
    let progress = ProgressBar::new(file.metadata()?.len());
    let mut pieces = Vec::new();
    let (mut buffer, mut offset) = (Vec::new(), 0);
    loop {
        let room = (IMPORT_PIECE_BYTES_MAX - buffer.len()) as u64;
        file.take(room).read_to_end(&mut buffer).map_err(|error| unreadable(&args.file, error))?;
        if buffer.is_empty() {
            progress.finish_and_clear();
            return Ok(pieces);
        }
        let length = next_piece(&buffer, IMPORT_PIECE_LINES_MAX, buffer.len() < IMPORT_PIECE_BYTES_MAX);
        let lines_before = preview.lines;
        if length == 0 {
            return Err(CliError::Failed(format!(
                "{}: line {} is longer than {IMPORT_PIECE_BYTES_MAX} bytes: each line must be one JSON object",
                args.file.display(),
                lines_before + 1
            )));
        }
        let bytes: Vec<u8> = buffer.drain(..length).collect();
        let digest = digest(&bytes);
        let call = Call::new(Method::POST, &["hub", "devices", "import", "check"]).reads();
        let mut checked: Checked = send(rest, args, call, bytes).await?;
        if is_converted {
            checked.forget_columns();
        }
        pieces.push(Piece { offset, length, lines_before, digest, has_modules: checked.has_modules() });
        preview.add(checked);
        offset += length as u64;
        progress.set_position(offset);
    }
}

async fn import(
    rest: &mut Rest,
    args: &ImportArgs,
    file: &File,
    pieces: &[Piece],
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let with_modules = pieces.iter().filter(|piece| piece.has_modules).map(|piece| (piece, "modules"));
    let steps: Vec<(&Piece, &str)> =
        pieces.iter().map(|piece| (piece, "devices")).chain(with_modules).collect();
    let progress = ProgressBar::new(steps.len() as u64);
    let [mut created, mut updated, mut deleted, mut skipped, mut failed] = [0; 5];
    for (piece, only) in steps {
        let interrupted = |cause: &dyn std::fmt::Display| {
            CliError::Unknown(format!(
                "the import stopped at the {only} from line {} on: {cause}\nhint: run the command again; in the default mode, \
                 it overwrites the identities that it has already imported",
                piece.lines_before + 1
            ))
        };
        let mut bytes = vec![0; piece.length];
        file.read_exact_at(&mut bytes, piece.offset)
            .map_err(|error| interrupted(&unreadable(&args.file, error)))?;
        if digest(&bytes).as_ref() != piece.digest.as_ref() {
            return Err(interrupted(&"the file has changed since it was checked"));
        }
        let call = Call::new(Method::POST, &["hub", "devices", "import"]).query("only", only);
        let imported: Imported = send(rest, args, call, bytes).await.map_err(|error| match error {
            CliError::Failed(text) | CliError::Unknown(text) | CliError::Usage(text) => interrupted(&text),
        })?;
        for (word, problems) in [("skipped", &imported.skipped), ("failed", &imported.errors)] {
            for problem in problems {
                progress.suspend(|| out(format!("{word}: {}", problem.describe(piece.lines_before))));
            }
        }
        created += imported.created;
        updated += imported.updated;
        deleted += imported.deleted;
        skipped += imported.skipped.len() as u64;
        failed += imported.errors.len() as u64;
        progress.inc(1);
    }
    progress.finish_and_clear();
    out(format!(
        "created {created}, updated {updated}, deleted {deleted}, skipped {skipped}, failed {failed}"
    ));
    if failed == 0 {
        Ok(())
    } else {
        Err(CliError::Failed("the lines marked as failed were not imported; all other lines were".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_hub::{FakeHub, FakeResponse, fake_response};

    /// A file of two pieces. The second piece has the line `last`.
    fn two_pieces(folder: &tempfile::TempDir) -> ImportArgs {
        let file = folder.path().join("devices.txt");
        std::fs::write(&file, "\n".repeat(IMPORT_PIECE_LINES_MAX) + "last").unwrap();
        ImportArgs { file, columns: Vec::new(), dry_run: false, yes: false, allow_short_keys: false }
    }

    fn checked(lines: usize, identity: &str, errors: &serde_json::Value) -> FakeResponse {
        let valid = json!([{"line": 1, "identity": identity, "action": "write"}]);
        fake_response(
            200,
            &json!({"lines": lines, "valid": valid, "errors": errors, "notes": {}}).to_string(),
        )
    }

    #[tokio::test]
    async fn an_invalid_line_in_the_last_piece_prevents_the_import() {
        let folder = tempfile::tempdir().unwrap();
        let errors = json!([{"line": 1, "column": 7, "errorStatus": "bad"}]);
        let answers = vec![checked(IMPORT_PIECE_LINES_MAX, "d", &json!([])), checked(1, "e", &errors)];
        let mut hub = FakeHub::start(answers).await;
        let error = run(&mut hub.rest(), &two_pieces(&folder), &mut drop).await.unwrap_err().to_string();
        assert!(
            error.contains("line 10001, column 7: bad") && error.contains("nothing was changed"),
            "{error}"
        );
        for _ in 0..2 {
            assert!(hub.asked().await.line.starts_with("POST /hub/devices/import/check?"));
        }
    }

    #[tokio::test]
    async fn a_json_array_gets_one_error_with_the_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let args = two_pieces(&folder);
        std::fs::write(&args.file, "\u{feff}[\n  {\"id\": \"a\"}\n]").unwrap();
        let hub = FakeHub::start(Vec::new()).await;
        let error = run(&mut hub.rest(), &args, &mut drop).await.unwrap_err().to_string();
        assert!(error.contains("jq -c"), "{error}");
    }

    #[tokio::test]
    async fn the_override_for_short_keys_is_sent() {
        let folder = tempfile::tempdir().unwrap();
        let answers = vec![checked(IMPORT_PIECE_LINES_MAX, "d", &json!([])), checked(1, "e", &json!([]))];
        let mut hub = FakeHub::start(answers).await;
        let args = ImportArgs { dry_run: true, allow_short_keys: true, ..two_pieces(&folder) };
        run(&mut hub.rest(), &args, &mut drop).await.unwrap();
        assert!(hub.asked().await.line.contains("allowShortKeys=true"));
    }

    #[tokio::test]
    async fn modules_follow_all_devices_and_failures_are_named() {
        let folder = tempfile::tempdir().unwrap();
        let imported = |created: u64, errors| {
            fake_response(
                200,
                &json!({"created": created, "updated": 0, "deleted": 0, "skipped": [], "errors": errors})
                    .to_string(),
            )
        };
        let mut hub = FakeHub::start(vec![
            checked(IMPORT_PIECE_LINES_MAX, "d/m", &json!([])),
            checked(1, "d", &json!([])),
            imported(0, json!([])),
            imported(0, json!([{"line": 1, "errorStatus": "d exists"}])),
            imported(1, json!([])),
        ])
        .await;
        let mut lines = Vec::new();
        let error =
            run(&mut hub.rest(), &two_pieces(&folder), &mut |line| lines.push(line)).await.unwrap_err();
        assert_eq!(error.exit_code(), 1);
        let expected =
            ["failed: line 10001: d exists", "created 1, updated 0, deleted 0, skipped 0, failed 1"];
        assert_eq!(lines[lines.len() - 2..], expected);
        for (end, bytes) in
            [("12", 10_000), ("12", 4), ("devices", 10_000), ("devices", 4), ("modules", 10_000)]
        {
            let request = hub.asked().await;
            assert!(request.line.ends_with(end) && request.body.len() == bytes, "{}", request.line);
        }
    }
}
