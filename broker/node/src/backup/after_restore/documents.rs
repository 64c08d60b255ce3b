//! The list of all kinds of documents. Each service declares its own kinds.

use fleetline_devices::after_restore::documents::DocumentKind;

/// How a restore or a recovery treats each kind of document.
pub fn document_kinds() -> Vec<DocumentKind> {
    [
        fleetline_amqp_frontend::DOCUMENTS,
        fleetline_delivery::DOCUMENTS,
        fleetline_devices::edge_gateways::DOCUMENTS,
        fleetline_devices::twin_history::DOCUMENTS,
        fleetline_fleet::DOCUMENTS,
        fleetline_functions::DOCUMENTS,
        fleetline_http_frontend::DOCUMENTS,
        fleetline_kafka_frontend::DOCUMENTS,
        fleetline_monitor::DOCUMENTS,
        fleetline_provisioning::DOCUMENTS,
        fleetline_realtime::DOCUMENTS,
        fleetline_runtime::audit::DOCUMENTS,
        fleetline_runtime::consumer_groups::DOCUMENTS,
        fleetline_runtime::losses::DOCUMENTS,
        fleetline_runtime::ownership::DOCUMENTS,
        fleetline_topics_service::DOCUMENTS,
        fleetline_workflows::DOCUMENTS,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::{Path, PathBuf};

    use super::*;

    /// A source file with one of these words reads or writes documents.
    const USES_DOCUMENTS: [&str; 8] = [
        "Table::new",
        "PutDocument",
        "AskDocuments",
        "Once {",
        "sessions",
        "Cursor::find",
        "a document",
        "const REGISTRATIONS_PREFIX",
    ];
    /// Texts in such files that look like names of documents, but are media types, actions, topics, links, settings or keys
    /// within a declared table.
    const OTHER_NAMES: [&str; 7] = [
        "application/",
        "text/",
        "functions/",
        "clients/",
        "function-app/",
        "console/#",
        "rejected/{reader}",
    ];

    fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if name.contains("tests") || name == "examples" {
                continue;
            }
            if path.is_dir() {
                sources(&path, found);
            } else if name.ends_with(".rs") {
                found.push(path);
            }
        }
    }

    /// The constants and format strings of a source file that start with a lower-case word and a slash.
    fn document_names(source: &str) -> Vec<&str> {
        let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
        if !USES_DOCUMENTS.iter().any(|word| code.contains(word)) {
            return Vec::new();
        }
        let starts = [
            "Table::new(\"",
            ": &str = \"",
            "format!(\"",
            "AskDocuments::one(\"",
            "AskDocuments::page(\"",
            "name: \"",
        ];
        let texts = starts.into_iter().flat_map(|start| code.split(start).skip(1));
        let is_name = |text: &&str| {
            let word = text.split_once('/').map_or("", |(word, _)| word);
            !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
        };
        let names = texts.filter_map(|rest| rest.split('"').next()).filter(is_name);
        names.filter(|name| !OTHER_NAMES.iter().any(|other| name.starts_with(other))).collect()
    }

    #[test]
    fn every_kind_of_document_declares_what_a_restore_does() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut files = Vec::new();
        sources(&root.join("broker"), &mut files);
        sources(&root.join("protocol/topics"), &mut files);
        let kinds = document_kinds();
        let mut used = BTreeSet::new();
        let mut undeclared = Vec::new();
        for file in files {
            for name in document_names(&std::fs::read_to_string(&file).unwrap()) {
                match kinds.iter().find(|kind| name.starts_with(kind.prefix)) {
                    Some(kind) => drop(used.insert(kind.prefix)),
                    None => undeclared.push(format!("{name} in {}", file.display())),
                }
            }
        }
        assert!(undeclared.is_empty(), "add these to their crate's DOCUMENTS: {undeclared:#?}");
        // This also shows that the search finds each way in which names are written today.
        assert_eq!(used, kinds.iter().map(|kind| kind.prefix).collect(), "a declared kind isn't used");
    }
}
