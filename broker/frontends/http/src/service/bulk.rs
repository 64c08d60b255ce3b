//! Bulk changes of the registry. Each partition gets its items as one command, and each item has its own result.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fleetline_access::{Action, LoginError, Resource};
use fleetline_devices::{Bulk, BulkItem, Condition, DeviceKey, DeviceReply, Op, PatchTwin, PutDevice};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::devices::identities::{Mentions, key_of, partial_operation};
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::{ERROR_CODE_HEADER, ErrorCode};
use fleetline_iothub::model::{
    BulkRegistryOperationResult, DeviceRegistryOperationError, ExportImportDevice, ImportMode,
};
use fleetline_types::PartitionId;
use futures::future::join_all;
use http::StatusCode;

use super::{new_key, of_identity};
use crate::call::Call;
use crate::errors;
use crate::reply::{self, Answer};

/// Items of a request.
const ITEMS_MAX: usize = 100;

/// An item: its identity, its operation and its result.
struct Item {
    key: DeviceKey,
    mode: ImportMode,
    op: Result<Op, RestError>,
}

impl Item {
    /// What it asks for, for the audit log.
    fn describe(&self) -> String {
        let asked = match &self.op {
            Ok(Op::PutDevice(put)) if put.keeps_status => "write",
            Ok(Op::PutDevice(put)) if put.spec.disabled => "write as disabled",
            Ok(Op::PutDevice(_)) => "write as enabled",
            Ok(Op::DeleteDevice(_)) => "delete",
            Ok(_) => "change twin",
            Err(_) => "invalid",
        };
        format!("{}: {asked}", self.key.text())
    }

    fn writes_twin(&self) -> bool {
        match &self.op {
            Ok(Op::PatchTwin(_)) => true,
            Ok(Op::PutDevice(put)) => has_members(&put.tags) || has_members(&put.desired),
            _ => false,
        }
    }
}

/// Some SDKs send an empty twin with every new identity.
fn has_members(part: &[u8]) -> bool {
    part.iter().any(|byte| !b"{} \t\r\n".contains(byte))
}

/// POST `/devices`.
pub(super) async fn run(call: &mut Call) -> Answer {
    let body = call.service_body().await?;
    let malformed = |error: serde_json::Error| errors::malformed("list of devices", &error);
    let given: Vec<ExportImportDevice> = serde_json::from_slice(&body).map_err(malformed)?;
    if given.len() > ITEMS_MAX {
        let text = format!("{} devices, at most {ITEMS_MAX} are allowed", given.len());
        return Err(RestError::coded(ErrorCode::TooManyDevices, text));
    }
    let mentions: Vec<Mentions> = serde_json::from_slice(&body).map_err(malformed)?;
    let allows_short_keys = call.query.flag("allowShortKeys")?.unwrap_or(false);
    let items = given.into_iter().zip(&mentions);
    let items: Vec<Item> =
        items.map(|(device, mentions)| item(call, device, mentions, allows_short_keys)).collect();
    call.audit_trail().set_object(items.iter().map(|item| item.key.text()).collect::<Vec<_>>().join(" "));
    call.audited_details().set(|| items.iter().map(Item::describe).collect());
    if items.iter().any(Item::writes_twin) && !call.principal.may(Action::ImportFiles, Resource::Hub) {
        call.audit_trail().refuse(&LoginError::Forbidden);
        let text = "a bulk request with tags or desired properties needs the action twins/write";
        return Err(RestError::coded(ErrorCode::IotHubUnauthorized, text));
    }
    let mut seen = BTreeSet::new();
    if let Some(twice) = items.iter().find(|item| !seen.insert(item.key.clone())) {
        let text = format!("{} is listed twice", twice.key.text());
        return Err(RestError::coded(ErrorCode::DeviceDefinedMultipleTimes, text));
    }
    let ops = items.iter().enumerate().filter_map(|(index, item)| Some((index, item.op.clone().ok()?)));
    let mut outcomes = perform(call, &items, ops.collect()).await;
    make_absent(call, &items, &mut outcomes).await;
    patch_twins(call, &items, &mut outcomes).await;
    let errors: Vec<_> = items
        .iter()
        .enumerate()
        .filter_map(|(index, item)| match (&item.op, outcomes.get(&index)) {
            (Err(error), _) | (Ok(_), Some(Err(error))) => Some(failure(item, error.clone())),
            (Ok(_), Some(Ok(_))) => None,
            (Ok(_), None) => Some(failure(item, RestError::internal("nobody has answered"))),
        })
        .collect();
    let is_successful = errors.is_empty();
    let status = if is_successful { StatusCode::OK } else { StatusCode::BAD_REQUEST };
    let result = BulkRegistryOperationResult { is_successful, errors, warnings: Vec::new() };
    let mut response = reply::json_with(status, &result)?;
    if !is_successful {
        // The .NET SDK returns the list of errors only if it finds the first of these headers. Otherwise it throws.
        for name in ["IotHubErrorCode", ERROR_CODE_HEADER] {
            reply::add_spelled(
                &mut response,
                name.to_owned(),
                ErrorCode::BulkRegistryOperationFailure.name(),
            );
        }
    }
    Ok(response)
}

fn failure(item: &Item, error: RestError) -> DeviceRegistryOperationError {
    let error = of_identity(errors::for_sdk(error), &item.key);
    DeviceRegistryOperationError {
        device_id: item.key.device.clone(),
        error_code: error.code().name().to_owned(),
        error_status: Some(error.text),
        module_id: item.key.is_module().then(|| item.key.module.clone()),
        operation: Some(item.mode.as_str().to_owned()),
    }
}

fn item(call: &Call, device: ExportImportDevice, mentions: &Mentions, allows_short_keys: bool) -> Item {
    let key = key_of(&device);
    let mode = device.import_mode.unwrap_or(ImportMode::CreateOrUpdate);
    let mut op = partial_operation(device, mentions, || new_key(call)).map_err(RestError::from);
    if let Ok(Op::PutDevice(put)) = &mut op {
        put.allows_short_keys = allows_short_keys;
    }
    Item { key, mode, op }
}

/// The result of each item, which says whether it has created its identity.
type Outcomes = BTreeMap<usize, Result<bool, RestError>>;

/// Performs the items' operations concurrently, with one command per partition.
async fn perform(call: &Call, items: &[Item], ops: Vec<(usize, Op)>) -> Outcomes {
    let mut parts: BTreeMap<PartitionId, Vec<(usize, Op)>> = BTreeMap::new();
    for (index, op) in ops {
        let partition = call.gateway().partition_of(&items[index].key.device);
        parts.entry(partition).or_default().push((index, op));
    }
    let performed =
        join_all(parts.into_iter().map(|(partition, ops)| perform_part(call, partition, ops))).await;
    performed.into_iter().flatten().collect()
}

async fn perform_part(
    call: &Call,
    partition: PartitionId,
    ops: Vec<(usize, Op)>,
) -> Vec<(usize, Result<bool, RestError>)> {
    let (indexes, ops): (Vec<usize>, Vec<Op>) = ops.into_iter().unzip();
    let bulk = Bulk { ops: ops.into_iter().map(|op| BulkItem { op: Some(op) }).collect() };
    let replies: Result<DeviceReply, AskError> = call.hub().change(partition, Op::Bulk(bulk)).await;
    match replies {
        Ok(reply) => {
            let outcome =
                |reply: DeviceReply| reply.error.map(RestError::from).map_or(Ok(reply.created), Err);
            indexes.into_iter().zip(reply.replies.into_iter().map(outcome)).collect()
        }
        // No item of this partition is known to be done. The other partitions have their own results.
        Err(error) => {
            let error = RestError::from(error);
            indexes.into_iter().map(|index| (index, Err(error.clone()))).collect()
        }
    }
}

/// Overwrites the identity if the etag matches, and creates it if it doesn't exist.
async fn make_absent(call: &Call, items: &[Item], outcomes: &mut Outcomes) {
    let is_missing =
        |error: &RestError| matches!(error.code(), ErrorCode::DeviceNotFound | ErrorCode::ModuleNotFound);
    let again = outcomes.iter().filter_map(|(index, outcome)| {
        let item = &items[*index];
        let wanted =
            item.mode == ImportMode::CreateOrUpdateIfMatchETag && outcome.as_ref().is_err_and(is_missing);
        match (&item.op, wanted) {
            (Ok(Op::PutDevice(put)), true) => {
                Some((*index, Op::PutDevice(PutDevice { condition: Condition::absent(), ..put.clone() })))
            }
            _ => None,
        }
    });
    let again: Vec<(usize, Op)> = again.collect();
    if !again.is_empty() {
        outcomes.extend(perform(call, items, again).await);
    }
}

/// Merges the tags and desired properties of items into the twins that existed before. [`PutDevice`] writes only a new twin.
async fn patch_twins(call: &Call, items: &[Item], outcomes: &mut Outcomes) {
    let mut patches = Vec::new();
    for (index, item) in items.iter().enumerate() {
        if let (Ok(Op::PutDevice(put)), Some(Ok(false))) = (&item.op, outcomes.get(&index))
            && item.writes_twin()
        {
            let [tags, desired] = [&put.tags, &put.desired]
                .map(|part| if has_members(part) { part.clone() } else { Bytes::new() });
            let key = item.key.clone();
            let patch = PatchTwin { key, tags, desired, replace: false, condition: Condition::any() };
            patches.push((index, Op::PatchTwin(patch)));
        }
    }
    outcomes.extend(perform(call, items, patches).await);
}
