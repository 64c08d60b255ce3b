//! A minimal service: it remembers each device's last message, and serves it at `GET /hub/last-message/{device}`.
//!
//! It has a setting, a document, a follower and a route. `src/tests/example.rs` runs it on the in-memory hub, and
//! CONTRIBUTING.md ("Add a service") lists the lines that put such a service into a node.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_access::route::Route;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};
use fleetline_devices::endpoints::TELEMETRY;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::devices::record_origin::sender;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestRequest, RestResult, json_response};
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Checkpoint;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::follower::{Follower, Handler};
use fleetline_runtime::leader::while_leading;
use fleetline_runtime::page::Page;
use fleetline_runtime::settings::{Schema, Setting, SettingWatch, WatchSetting, setting_struct};
use fleetline_runtime::{Codec, Service, Table};
use fleetline_types::{Offset, PartitionId, partition_of_key};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The service's setting.
pub const SETTING: Setting<Options> =
    Setting::new("last-message", "remembers the last message of each device", Options::SCHEMA);

setting_struct! {
    /// The value of [`SETTING`].
    pub struct Options {
        /// How many bytes of a message are kept. 0 switches the service off.
        pub max_bytes: u64 => Schema::number(0..=4096),
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Message {
    enqueued_ms: u64,
    text: String,
}

/// The last message of each device, in the device's partition.
const MESSAGES: Table<Message> = Table::new("example/last/", Codec::json());
/// The service's documents, and how a restore treats them.
pub const DOCUMENTS: &[DocumentKind] = &[MESSAGES.after_restore(AfterRestore::Keep)];

/// The service of one node.
pub struct LastMessage(pub Arc<dyn Cluster>);

#[async_trait]
impl Service for LastMessage {
    async fn run(self: Arc<Self>) {
        let count = self.0.devices().partitions();
        let mut options = SETTING.watch(self.0.clone());
        let partitions = || (0..if options.current().max_bytes > 0 { count } else { 0 }).map(PartitionId);
        let follow = |partition, term| {
            let cursor = Checkpoint::new(&*self.0, "$last-message", partition, term);
            let recorder = Recorder { devices: self.0.devices(), options: SETTING.watch(self.0.clone()) };
            Follower::new("last message").run(self.0.clone(), cursor, recorder)
        };
        while_leading(&*self.0, partitions, follow).await;
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

/// Follows one partition.
struct Recorder {
    devices: Arc<dyn DeviceHub>,
    options: SettingWatch<Options>,
}

#[async_trait]
impl Handler for Recorder {
    async fn handle(&mut self, page: Page) -> Result<Offset, HubError> {
        let max_bytes = self.options.current().max_bytes as usize;
        for record in page.records().filter(|record| record.view.endpoints & TELEMETRY != 0) {
            let Some(device) = sender(&record.view) else { continue };
            let body = &record.view.body[..record.view.body.len().min(max_bytes)];
            let new = Message { enqueued_ms: record.enqueued.0, text: String::from_utf8_lossy(body).into() };
            // Records repeat after a failover, so an older message must not replace a newer message.
            let keep_newest = |old: Option<&Message>| {
                let newer = old.filter(|old| old.enqueued_ms > new.enqueued_ms);
                Ok::<_, AskError>(Some(newer.unwrap_or(&new).clone()))
            };
            let key = String::from_utf8_lossy(&device);
            MESSAGES.update(&*self.devices, page.partition, &key, keep_newest).await.map_err(hub_error)?;
        }
        Ok(page.next)
    }
}

impl RestApi for LastMessage {
    const KIND: &'static str = "example";
    const PREFIX: &'static str = "/hub/last-message/";
    const ROUTES: &'static [Endpoint<Self>] = &[Endpoint(
        Route::new("GET /hub/last-message/{device}", Action::ReadEvents, "Get a device's last message"),
        |service, request| Box::pin(get_message(service, request)),
    )];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.0.devices()
    }
}

async fn get_message(service: Arc<LastMessage>, request: RestRequest) -> RestResult {
    let devices = service.0.devices();
    let device = request.params.get("device");
    let partition = partition_of_key(device.as_bytes(), devices.partitions());
    let stored = MESSAGES.get(&*devices, partition, device).await.map_err(hub_error)?;
    let message = stored.value.ok_or_else(|| HubError::NotFound(format!("a message of {device}")))?;
    Ok(json_response(StatusCode::OK, &json!({ "text": message.text })))
}
