//! Answers Get Block List, from which a device learns which blocks of an interrupted upload it needn't send again.
//!
//! The committed blocks are those of the list that has written the file. The uncommitted blocks are those that have arrived
//! since the file was written, as in Blob Storage.

use std::collections::{BTreeMap, HashSet};

use data_encoding::{BASE64, HEXLOWER};
use http::{Response, StatusCode};

use super::ObjectFront;
use super::errors::StorageError;
use super::properties::Properties;
use crate::reply::{self, Body};

/// The response for the parameter `blocklisttype`.
pub(super) async fn list(
    objects: &ObjectFront,
    blob: &str,
    kind: Option<&str>,
) -> Result<Response<Body>, StorageError> {
    let kind = kind.unwrap_or("committed").to_ascii_lowercase();
    if !matches!(kind.as_str(), "committed" | "uncommitted" | "all") {
        let text = "blocklisttype must be committed, uncommitted or all";
        return Err(StorageError::bad("InvalidQueryParameterValue", text));
    }
    let file = objects.describe_in_cluster(blob).await?;
    let stored = stored_blocks(objects, blob).await?;
    if file.is_none() && stored.is_empty() {
        return Err(StorageError::missing());
    }
    let (found, properties) = file.unzip();
    let Properties { blocks: mut committed, .. } = properties.unwrap_or_default();
    let size = found.as_ref().map_or(0, |found| found.size);
    // A node may have stopped between writing the file and its properties.
    if committed.iter().map(|(_, size)| size).sum::<u64>() != size {
        committed.clear();
    }
    let used: HashSet<&str> = committed.iter().map(|(id, _)| id.as_str()).collect();
    let written_ms = found.as_ref().map_or(0, |found| found.modified_ms);
    // The times of some stores are whole seconds.
    let is_later = |id: &str, block: &Block| {
        block.modified_ms > written_ms || (block.modified_ms == written_ms && !used.contains(id))
    };
    let uncommitted = stored.into_iter().filter(|(id, block)| is_later(id, block));
    let uncommitted: Vec<(String, u64)> = uncommitted.map(|(id, block)| (id, block.size)).collect();

    let mut body = "<?xml version=\"1.0\" encoding=\"utf-8\"?><BlockList>".to_owned();
    if kind != "uncommitted" {
        body += &element("CommittedBlocks", &committed);
    }
    if kind != "committed" {
        body += &element("UncommittedBlocks", &uncommitted);
    }
    let mut response = reply::text(StatusCode::OK, "application/xml", body + "</BlockList>");
    reply::put(&mut response, "x-ms-blob-content-length", &size.to_string());
    if let Some(found) = found {
        reply::put_etag(&mut response, &found.etag);
        reply::put(&mut response, "last-modified", &found.modified);
    }
    Ok(response)
}

struct Block {
    size: u64,
    modified_ms: u64,
}

/// The blocks that a block list can name, by their IDs in Base64.
async fn stored_blocks(objects: &ObjectFront, blob: &str) -> Result<BTreeMap<String, Block>, StorageError> {
    let block = |hex_id: Option<&str>, size, modified_ms| {
        let id = HEXLOWER.decode(hex_id?.as_bytes()).ok()?;
        Some((BASE64.encode(&id), Block { size, modified_ms }))
    };
    if let Some(directory) = objects.directory().filter(|directory| directory.records_blocks()) {
        let entries = directory.block_locations(blob).await?;
        let located = entries.iter().filter_map(|entry| {
            block(entry.key.rsplit('/').next(), entry.value.size, entry.value.modified_ms)
        });
        return Ok(located.collect());
    }
    let listed = objects.list_blocks(blob).await?;
    Ok(listed
        .iter()
        .filter_map(|(location, found)| block(location.filename(), found.size, found.modified_ms))
        .collect())
}

fn element(name: &str, blocks: &[(String, u64)]) -> String {
    let entry = |(id, size): &(String, u64)| format!("<Block><Name>{id}</Name><Size>{size}</Size></Block>");
    format!("<{name}>{}</{name}>", blocks.iter().map(entry).collect::<String>())
}
