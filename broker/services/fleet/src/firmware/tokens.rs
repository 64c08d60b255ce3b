//! The REST API that imports and revokes the tokens that devices have from a hawkBit server.
//!
//! A device has at most one such token. Its hash is part of the identity, so it is deleted with the device, and a restore
//! treats it like a key. Queries list these devices by `hasImportedToken`.
//!
//! Invariant: no log entry, response or message contains a token.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_devices::level_limits::BULK_MAX;
use fleetline_devices::{DeviceKey, Op, SetUpdateToken};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::json_text;
use fleetline_iothub::names::check_device_id;
use fleetline_runtime::Service;
use fleetline_settings::unknown_fields;
use fleetline_types::PartitionId;
use fleetline_updates::token;
use http::StatusCode;
use serde_json::{Value, json};

use crate::fleet::Fleet;

const BODY_BYTES_MAX: usize = 512 << 10;

pub(super) struct Tokens(pub(super) Arc<Fleet>);

impl RestApi for Tokens {
    const KIND: &'static str = "firmware";
    const PREFIX: &'static str = "/hub/update-tokens";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new(
                "POST /hub/update-tokens",
                Action::ImportDevices,
                "Import the hawkBit tokens of devices",
            )
            .audited(Kind::Hub, "import hawkBit tokens"),
            |tokens, request| Box::pin(tokens.import(request)),
        ),
        Endpoint(
            Route::new(
                "DELETE /hub/update-tokens/{device}",
                Action::WriteDevices,
                "Revoke a device's imported hawkBit token",
            )
            .audited(Kind::Devices, "revoke hawkBit token"),
            |tokens, request| Box::pin(tokens.revoke(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.0.devices.clone()
    }
}

impl Service for Tokens {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

impl Tokens {
    /// An invalid entry refuses the whole request. Devices that don't exist are left out, and named in the response.
    async fn import(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let fleet = &self.0;
        let changes = parse(&request.read_body(BODY_BYTES_MAX).await?)?;
        let mut by_partition = BTreeMap::<PartitionId, Vec<SetUpdateToken>>::new();
        for change in changes {
            by_partition.entry(fleet.partition_of(&change.key.device)).or_default().push(change);
        }
        let (mut imported, mut unknown) = (0_usize, Vec::new());
        for (partition, changes) in by_partition {
            for changes in changes.chunks(BULK_MAX) {
                let ops = changes.iter().cloned().map(Op::SetUpdateToken).collect();
                for (change, reply) in changes.iter().zip(fleet.change_all(partition, ops).await?) {
                    match reply.error {
                        None => imported += 1,
                        Some(error) if error.code == ErrorCode::DeviceNotFound.number() => {
                            unknown.push(change.key.device.clone());
                        }
                        Some(error) => return Err(error.into()),
                    }
                }
            }
        }
        Ok(json_response(StatusCode::OK, &json!({ "imported": imported, "unknownDevices": unknown })))
    }

    /// A device without such a token is no error, so that the request can be repeated.
    async fn revoke(self: Arc<Self>, request: RestRequest) -> RestResult {
        let fleet = &self.0;
        let device = request.params.get("device");
        let removal = SetUpdateToken { key: DeviceKey::device(device), hash: Bytes::new() };
        fleet.devices.change(fleet.partition_of(device), Op::SetUpdateToken(removal)).await?;
        Ok(reply::empty(StatusCode::NO_CONTENT))
    }
}

/// Reads the body as a `Value`, because the errors of typed parsing quote what they find.
fn parse(body: &[u8]) -> Result<Vec<SetUpdateToken>, RestError> {
    let body: Value = serde_json::from_slice(json_text(body))
        .map_err(|error| RestError::invalid(format!("the body is invalid: {error}")))?;
    let mut fields = body.as_object().into_iter().flat_map(|fields| fields.keys());
    if let Some(name) = fields.find(|name| *name != "tokens" && !unknown_fields::is_comment(name, &[])) {
        return Err(RestError::invalid(unknown_fields::describe(name, &["tokens"])));
    }
    let tokens =
        body["tokens"].as_object().filter(|tokens| tokens.len() <= token::IMPORT_MAX).ok_or_else(|| {
            RestError::invalid(format!(
                "tokens must be an object with the tokens of at most {} devices, by ID",
                token::IMPORT_MAX
            ))
        })?;
    let change = |(device, given): (&String, &Value)| -> Result<SetUpdateToken, RestError> {
        check_device_id(device).map_err(|error| RestError::invalid(error.to_string()))?;
        let given = given.as_str().unwrap_or_default();
        token::check_imported(given)
            .map_err(|error| RestError::invalid(format!("device {device}: {error}")))?;
        Ok(SetUpdateToken {
            key: DeviceKey::device(device),
            hash: token::imported_hash(device, given).into(),
        })
    };
    tokens.iter().map(change).collect()
}
