//! Checks a saved history again, line by line.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use fleetline_checker::read_line;

use crate::checks::Checks;
use crate::error::VerifyError;
use crate::event::{Entry, FORMAT, Header, VERSION};
use crate::outcome::Outcome;

/// The name of the history in a run's directory.
pub const FILE_NAME: &str = "history.jsonl";

/// Checks the history in a file, or in the directory of a run.
///
/// # Errors
/// If the file can't be read, or a line is not an event that can follow the lines before it.
pub fn check_history(path: &Path) -> Result<Outcome, VerifyError> {
    let path = if path.is_dir() { path.join(FILE_NAME) } else { path.to_owned() };
    let file = File::open(&path).map_err(|error| VerifyError::file(&path, error))?;
    let checks = replay(BufReader::new(file)).map_err(|cause| VerifyError::file(&path, cause))?;
    Ok(Outcome::of(&checks))
}

fn replay(mut input: impl BufRead) -> Result<Checks, String> {
    let mut next_line = |number| read_line(&mut input, number).map_err(|error| error.to_string());
    let header = serde_json::from_str::<Header>(&next_line(1)?.unwrap_or_default()).ok();
    let header = header.filter(|header| header.history == FORMAT && header.version == VERSION);
    let wrong_header =
        || format!("this is not a history of `fleetline verify` in version {VERSION} of its format");
    let mut checks = Checks::new(header.ok_or_else(wrong_header)?);
    for number in 2.. {
        let Some(line) = next_line(number)? else { break };
        if line.is_empty() {
            continue;
        }
        match serde_json::from_str::<Entry>(&line) {
            Ok(entry) if checks.apply(&entry) => {}
            Ok(_) => return Err(format!("line {number} doesn't fit the lines before it")),
            // A killed run can leave half a line.
            Err(error) if error.is_eof() && next_line(number + 1)?.is_none() => break,
            Err(error) => return Err(format!("line {number} is not an event: {error}")),
        }
    }
    Ok(checks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Verdict;

    const HEADER: &str =
        r#"{"history":"fleetline-verify","version":1,"run":"r","hub":"h","started":"now","devices":false}"#;
    const SENDING: &str = r#"{"at":1,"event":{"stream":[0,{"sending":{"count":1}}]}}"#;

    fn check(lines: &[&str]) -> Result<Verdict, String> {
        replay(lines.join("\r\n").as_bytes()).map(|checks| Outcome::of(&checks).verdict())
    }

    #[test]
    fn the_history_of_a_killed_run_is_unknown() {
        assert_eq!(check(&[HEADER, "", SENDING, &SENDING[..20]]), Ok(Verdict::Unknown));
    }

    #[test]
    fn a_damaged_history_is_refused_with_its_line() {
        let unsent = r#"{"at":2,"event":{"stream":[0,{"sent":{"count":2,"invoke":1,"result":"failed"}}]}}"#;
        let far = r#"{"at":2,"event":{"stream":[0,{"gone":{"start":18446744073709551615}}]}}"#;
        for (lines, expected) in [
            (vec![], "this is not a history"),
            (vec![r#"{"history":"fleetline","version":1}"#], "this is not a history"),
            (vec![HEADER, &SENDING[..20], SENDING], "line 2 is not an event"),
            (vec![HEADER, &SENDING.replace("[0", "[9")], "line 2 doesn't fit"),
            (vec![HEADER, SENDING, SENDING], "line 3 doesn't fit"),
            (vec![HEADER, SENDING, unsent], "line 3 doesn't fit"),
            (vec![HEADER, SENDING, far], "line 3 doesn't fit"),
        ] {
            let error = check(&lines).unwrap_err();
            assert!(error.starts_with(expected), "{lines:?}: {error}");
        }
    }
}
