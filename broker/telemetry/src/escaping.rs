//! Keeps the text of clients from controlling a terminal or forging log lines, whichever crate logs it.

use std::{fmt, io};

use fleetline_saved::escape;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

use crate::node_names;

/// Formats the message and the fields of a text log line, and escapes them so that they stay on one line.
pub(crate) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        node_names::add_to_text(&mut text);
        writer.write_str(&escape::line(&text))
    }
}

/// Writes JSON log lines. JSON's own escaping leaves some control characters as they are, such as U+009B.
pub(crate) struct EscapedJson<W>(pub(crate) W);

impl<W: io::Write> io::Write for EscapedJson<W> {
    /// The subscriber writes each line with one call, so no character is split.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut text = String::from_utf8_lossy(line).into_owned();
        node_names::add_to_json(&mut text);
        self.0.write_all(escape::text(&text).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_text_line_stays_one_line() {
        let _turn = crate::tests::SUBSCRIBING.lock();
        let captured = Captured::default();
        let output = captured.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .fmt_fields(EscapedFields)
            .with_writer(move || output.clone())
            .finish();
        let client = "id\x1b[2J\nforged";
        tracing::subscriber::with_default(subscriber, || tracing::warn!(%client, "refused {}", "a\nb"));
        let log = String::from_utf8(captured.0.lock().unwrap().clone()).unwrap();
        assert!(log.ends_with("refused a\\nb client=id\\u001b[2J\\nforged\n"), "{log:?}");
    }

    #[test]
    fn a_json_line_stays_json() {
        let mut output = EscapedJson(Vec::new());
        output.write_all("{\"client\":\"a\u{9b}\"}\n".as_bytes()).unwrap();
        assert_eq!(output.0, b"{\"client\":\"a\\u009b\"}\n");
    }
}
