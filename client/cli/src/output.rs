//! Prints the results and the progress of commands.
//!
//! The binary adds `--output` to the commands, and passes the chosen [`Format`] to those without a `--json` of their own.

use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::process::{Command, Stdio};

use fleetline_saved::escape;
use serde::Serialize;
use serde_json::{Value, json};

use crate::table::{cell, table};

/// How a command's data is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// As the command prints it by default.
    Text,
    /// As JSON.
    Json,
    /// A JSON document becomes a table with a row for each value.
    Fields,
}

impl Format {
    /// Whether the user has asked for JSON.
    pub fn is_json(self) -> bool {
        self == Format::Json
    }

    /// Prints a command's data as one line of JSON, if the user has asked for that. Returns whether it has.
    pub fn print_json(self, data: &impl Serialize) -> bool {
        if self.is_json() {
            print(&json!(data).to_string());
        }
        self.is_json()
    }

    /// The text of a result, or its data as one line of JSON if the user has asked for that.
    pub fn text_or_json(self, text: &str, data: &Value) -> String {
        if self.is_json() { data.to_string() } else { text.to_owned() }
    }

    /// A result that is a single value, or a JSON object with that value as `field` if the user has asked for JSON.
    pub(crate) fn single(self, field: &str, value: &str) -> String {
        self.text_or_json(value, &json!({ field: value }))
    }

    /// A result as it is, or as a table if it is a JSON object and the user has asked for a table.
    pub(crate) fn document(self, text: String) -> String {
        if self == Format::Fields { fields(&text).unwrap_or(text) } else { text }
    }
}

/// Prints a line with its control characters escaped. A closed standard output is not an error.
pub fn print(line: &str) {
    drop(std::io::stdout().write_all(escape::text(&format!("{line}\n")).as_bytes()));
}

/// Prints progress or a warning to standard error. Unlike `eprintln!`, it doesn't panic if that is closed (`2>&1 | head`).
pub fn progress(line: impl std::fmt::Display) {
    drop(writeln!(std::io::stderr(), "{line}"));
}

/// Where a command prints details beyond its plain list. `mqtt sessions` and `stream groups` keep their standard output
/// simple for scripts, while `mqtt session list` and `stream group list` print everything there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Details {
    Stdout,
    Stderr,
}

impl Details {
    pub(crate) fn print(self, text: &str) {
        match self {
            Details::Stdout => print(text),
            Details::Stderr => progress(escape::text(text)),
        }
    }
}

/// The output for a child process that prints to `output`. If that is a pipe, its closing doesn't kill the child.
pub fn for_child(output: impl AsFd + Into<Stdio>) -> Stdio {
    relay_to_pipe(output.as_fd()).unwrap_or_else(|| output.into())
}

/// Starts a process that copies its input to a pipe, and discards the rest once that is closed. Unlike a thread, it keeps
/// serving a daemon that the child leaves behind. Returns `None` for other kinds of output, or without a shell.
fn relay_to_pipe(output: BorrowedFd<'_>) -> Option<Stdio> {
    let output = File::from(output.try_clone_to_owned().ok()?);
    if !output.metadata().ok()?.file_type().is_fifo() {
        return None;
    }
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", "command -p cat || command -p cat >/dev/null"]);
    let mut relay = shell.stdin(Stdio::piped()).stdout(output).stderr(Stdio::null()).spawn().ok()?;
    let input = relay.stdin.take();
    std::thread::spawn(move || relay.wait());
    input.map(Stdio::from)
}

/// The table of a JSON object.
fn fields(text: &str) -> Option<String> {
    let document = serde_json::from_str::<Value>(text).ok().filter(Value::is_object)?;
    let mut rows = Vec::new();
    add_rows(&document, "", &mut rows);
    Some(table(["FIELD", "VALUE"], rows))
}

fn add_rows(value: &Value, path: &str, rows: &mut Vec<[String; 2]>) {
    let Some(members) = value.as_object().filter(|members| !members.is_empty()) else {
        rows.push([escape::line(path).into_owned(), cell(value)]);
        return;
    };
    for (name, member) in members {
        add_rows(member, &if path.is_empty() { name.clone() } else { format!("{path}.{name}") }, rows);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_outlives_the_reader_of_its_output() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        // This prints more than the pipes can hold.
        let mut child = Command::new("seq").arg("1000000").stdout(for_child(writer)).spawn().unwrap();
        let mut start = [0; 4];
        std::io::Read::read_exact(&mut reader, &mut start).unwrap();
        drop(reader);
        assert!(child.wait().unwrap().success());
        assert_eq!(&start, b"1\n2\n");
    }

    #[test]
    fn a_document_becomes_a_row_for_each_value() {
        let text = r#"{"a": {"b": "x\ny", "c": [1]}, "d": {}}"#;
        assert_eq!(Format::Text.document(text.to_owned()), text);
        let table = Format::Fields.document(text.to_owned());
        let rows: Vec<&str> = table.lines().collect();
        assert_eq!((rows.len(), rows[0], rows[2], rows[3]), (4, "FIELD  VALUE", "a.c    [1]", "d      {}"));
        assert_eq!(Format::Fields.document("deleted".to_owned()), "deleted");
    }
}
