//! The answer to [`Report::Streams`](crate::model::Report::Streams): a JSON string with the encoded catalog in
//! hexadecimal.
//!
//! A client needs the catalog only to find the partition IDs of a named stream. All other requests address a stream by
//! these IDs.

use fleetline_types::streams::StreamCatalog;

/// The report for a catalog. It leaves out the Kafka configs, which no client needs.
pub fn to_report(catalog: &StreamCatalog) -> String {
    let encoded = catalog.clone().without_configs().encode();
    let hex = encoded.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    format!("\"{hex}\"")
}

/// Reads a report. Returns `None` if it is malformed.
pub fn from_report(report: &str) -> Option<StreamCatalog> {
    let hex = report.strip_prefix('"')?.strip_suffix('"')?;
    let byte = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect::<Option<_>>()?;
    StreamCatalog::decode(&bytes)
}

#[cfg(test)]
mod tests {
    use fleetline_types::streams::StreamRetention;

    use super::*;

    #[test]
    fn a_catalog_comes_back_and_other_text_is_refused() {
        let mut catalog = StreamCatalog::default();
        assert_eq!(to_report(&catalog), "\"0100000000\"");
        catalog.add("Alarms", 3, StreamRetention::default()).unwrap();
        assert_eq!(from_report(&to_report(&catalog)), Some(catalog));
        for text in ["", "[]", "\"0\"", "\"0ü0\"", "\"01\""] {
            assert_eq!(from_report(text), None, "{text}");
        }
    }
}
