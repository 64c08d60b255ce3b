//! Parses the outputs `blob`, `queue`, `table`, `cosmosDB` and `eventGrid` into writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_bindings::InvalidOutput;
use fleetline_bindings::outputs::{EFFECTS_MAX, Item, body_of, items, json};
use fleetline_iothub::time::format_time;
use fleetline_worker::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::bindings::external_writes::{Action, Write};
use crate::config::expression::Scope;
use crate::config::external_binding::ExternalBinding;
use crate::external::connection::Service;
use crate::external::cosmos::resource_id;
use crate::external::event_grid::GridEvent;
use crate::external::tables::Row;

/// The writes for an output's value, of which there may be `room` at most.
pub(super) fn writes(
    output: &Arc<ExternalBinding>,
    scope: &Scope,
    value: Value,
    room: usize,
) -> Result<Vec<Write>, String> {
    let items = match (output.connection.service, value) {
        // A list is one blob.
        (Service::Blob, Value::Json(json)) if json != "null" => vec![Item::Bytes(json)],
        (Service::Blob, Value::Text(text)) => vec![Item::Text(text)],
        (service, value) => items(value, matches!(service, Service::Blob | Service::Queue))
            .map_err(|error| error.to_string())?,
    };
    if output.connection.service == Service::Blob && items.len() > 1 {
        return Err("a blob takes one value".to_owned());
    }
    if items.len() > room {
        return Err(InvalidOutput::TooMany(EFFECTS_MAX).to_string());
    }
    let write = |(index, item): (usize, Item)| {
        let content = match &item {
            Item::Json(raw) => raw.get().as_bytes(),
            Item::Text(text) => text.as_bytes(),
            Item::Bytes(bytes) => &bytes[..],
        };
        let scope = scope.for_element(&output.binding.name, index, content);
        Ok(Write { output: output.clone(), action: action(output, &scope, item)? })
    };
    items.into_iter().enumerate().map(write).collect()
}

fn action(output: &ExternalBinding, scope: &Scope, item: Item) -> Result<Action, String> {
    let json = |item: Item| json(item).map_err(|error| error.to_string());
    Ok(match output.connection.service {
        Service::Blob => {
            let path = Some(output.blob_path(scope)?).filter(|path| !path.name.is_empty());
            Action::Blob { path: path.ok_or("the path names no blob")?, content: body(item) }
        }
        Service::Queue => Action::Message { queue: output.queue(scope)?, body: body(item) },
        Service::Table => {
            let object = serde_json::from_str(json(item)?.get()).map_err(|error| error.to_string())?;
            let row = Row::new(object, output.text(scope, "partitionKey")?, output.text(scope, "rowKey")?)?;
            Action::Row { table: output.table(scope)?, row }
        }
        Service::Cosmos => {
            let (id, document) = document(&json(item)?, scope).map_err(|error| error.to_string())?;
            Action::Document { container: output.container(scope)?, id: resource_id(&id)?, document }
        }
        Service::EventGrid => {
            let event = GridEvent::new(&json(item)?, &scope.guid(0), &format_time(scope.now_ms));
            Action::Event(event.map_err(|error| error.to_string())?)
        }
    })
}

fn body(item: Item) -> Bytes {
    match item {
        Item::Json(raw) => body_of(&raw),
        Item::Text(text) => text.into(),
        Item::Bytes(bytes) => bytes,
    }
}

/// A document's ID, which is generated if necessary, and the document with that ID as a string.
fn document(raw: &RawValue, scope: &Scope) -> serde_json::Result<(String, Bytes)> {
    let given: BTreeMap<String, &RawValue> = serde_json::from_str(raw.get())?;
    let id = match given.get("id").map(|id| id.get()) {
        None | Some("null" | "\"\"") => scope.guid(0),
        Some(number) if number.parse::<f64>().is_ok() => number.to_owned(),
        Some(text) => serde_json::from_str(text)?,
    };
    let quoted = to_raw_value(&id)?;
    let mut document = given;
    document.insert("id".to_owned(), &*quoted);
    Ok((id, serde_json::to_vec(&document)?.into()))
}
