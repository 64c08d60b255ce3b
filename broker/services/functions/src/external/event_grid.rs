//! Publishes events to an Event Grid topic, in Event Grid's schema or as CloudEvents.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_azure::{Credential, Transport};
use http::Request;
use serde_json::value::{RawValue, to_raw_value};

use super::connection::Connection;
use super::{External, ExternalError};

/// The attributes of Event Grid's schema that aren't all lower case.
const MIXED_CASE: [&str; 4] = ["eventType", "eventTime", "dataVersion", "metadataVersion"];

/// An event to publish.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GridEvent {
    is_cloud_event: bool,
    /// A list with the event.
    body: Bytes,
}

impl GridEvent {
    /// Converts a function's object, whose names may be in any case. `id` and `time` are defaults.
    pub(crate) fn new(object: &RawValue, id: &str, time: &str) -> serde_json::Result<GridEvent> {
        let mut event = BTreeMap::new();
        for (name, value) in serde_json::from_str::<BTreeMap<String, Option<Box<RawValue>>>>(object.get())? {
            let known = MIXED_CASE.into_iter().find(|known| known.eq_ignore_ascii_case(&name));
            let name = known.map_or_else(|| name.to_ascii_lowercase(), str::to_owned);
            event.extend(value.map(|value| (name, value)));
        }
        let is_cloud_event = event.contains_key("specversion");
        let defaults = [("id", id), ("eventTime", time), ("dataVersion", "")];
        for (name, value) in defaults.into_iter().filter(|(name, _)| !is_cloud_event || *name == "id") {
            event.entry(name.to_owned()).or_insert(to_raw_value(value)?);
        }
        Ok(GridEvent { is_cloud_event, body: serde_json::to_vec(&[event])?.into() })
    }
}

impl External {
    pub(crate) async fn publish(&self, topic: &Connection, event: &GridEvent) -> Result<(), ExternalError> {
        let content_type = if event.is_cloud_event {
            "application/cloudevents-batch+json; charset=utf-8"
        } else {
            "application/json"
        };
        let mut head = Request::post(topic.endpoint.as_str()).header("content-type", content_type);
        if let Credential::Token(key) = &topic.credential {
            head = head.header("aeg-sas-key", key.as_str());
        }
        self.send(head, event.body.clone()).await?.success().map(drop)
    }
}
