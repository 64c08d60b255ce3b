//! The sections `devices` and `modules` of the hub file.
//!
//! Twins are merged, because configurations, jobs and applications write to them too. A gateway is named by its ID, because its
//! scope differs from hub to hub.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_devices::limits::MODULES_MAX;
use fleetline_devices::{
    Ask, AuthKind, AuthRow, Condition, DeleteDevice, DeviceCommand, DeviceKey, DeviceSpec, DeviceView, List,
    Op, PatchTwin, PutDevice, Request, said_scopes, scope_owner,
};
use fleetline_hub::devices::hub::{AskError, DeviceHub, answered};
use fleetline_hub::devices::identities::{auth_row, authentication, new_key};
use fleetline_runtime::resources::{
    Entry, Listing, Plan, Problem, ResourceError, ResourceKind, ResourceResult, Resources, Stored, parse,
    parse_position,
};
use fleetline_settings::hub_file::registry::{DEVICES, MODULES};
use fleetline_twins::{DocumentLimits, Section, merge_tags, parse_patch};
use fleetline_types::{PartitionId, partition_of_key};
use serde_json::{Value, json};

use crate::service::SYSTEM_MODULES;

/// The identities that a leader is asked for at a time.
const PAGE_ROWS: u32 = 200;
/// The levels of gateways above a device, as in Azure IoT Hub.
const LEVELS_MAX: usize = 5;
const KEYS: [&str; 2] = ["primaryKey", "secondaryKey"];
const THUMBPRINTS: [&str; 2] = ["primaryThumbprint", "secondaryThumbprint"];
const TWIN_PARTS: [(&str, DocumentLimits); 2] =
    [("tags", DocumentLimits::TAGS), ("desired", DocumentLimits::DESIRED)];

pub(super) struct Identities {
    pub(super) hub: Arc<dyn DeviceHub>,
    pub(super) are_modules: bool,
}

fn key_of(name: &str) -> DeviceKey {
    name.split_once('/')
        .map_or_else(|| DeviceKey::device(name), |(device, module)| DeviceKey::module(device, module))
}

fn is_system_module(key: &DeviceKey) -> bool {
    SYSTEM_MODULES.contains(&key.module.as_str())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// An entry without its twin.
fn describe_spec(key: &DeviceKey, spec: &DeviceSpec, parent: &str) -> Value {
    let auth = &spec.auth;
    let mut value = json!({ "authentication": authentication(auth).resolved_type() });
    let mut texts = vec![
        (KEYS[0], auth.primary_key.as_str()),
        (KEYS[1], auth.secondary_key.as_str()),
        (THUMBPRINTS[0], auth.primary_thumbprint.as_str()),
        (THUMBPRINTS[1], auth.secondary_thumbprint.as_str()),
    ];
    if key.is_module() {
        texts.push(("managedBy", spec.managed_by.as_str()));
    } else {
        let status = if spec.disabled { "disabled" } else { "enabled" };
        texts.extend([("status", status), ("statusReason", spec.status_reason.as_str()), ("parent", parent)]);
        value["edge"] = spec.edge.into();
    }
    for (field, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        value[field] = text.into();
    }
    value
}

fn describe(DeviceView { device, twin, .. }: &DeviceView, parent: &str) -> ResourceResult<Value> {
    let damaged = || ResourceError::invalid("", format!("the twin of {} can't be read", device.key.text()));
    let mut value = describe_spec(&device.key, &device.spec, parent);
    value["tags"] = serde_json::from_slice(&twin.tags).map_err(|_| damaged())?;
    value["desired"] = Section::decode(&twin.desired).map_err(|_| damaged())?.document.into();
    Ok(value)
}

/// A part of the twin after the entry's patch.
fn patched(entry: Entry<'_>, field: &str, limits: &DocumentLimits) -> Result<Value, Problem> {
    let mut document = entry.before()[field].as_object().cloned().unwrap_or_default();
    parse_patch(entry.value[field].to_string().as_bytes(), limits)
        .and_then(|patch| merge_tags(&mut document, &patch, limits))
        .map_err(|error| Problem::new(field, error.to_string()))?;
    Ok(document.into())
}

/// The gateways above a device that the file names, up to one more than the limit.
fn depth(entry: Entry<'_>, plan: &Plan) -> usize {
    let parent = |device: &Value| device["parent"].as_str().map(str::to_owned);
    std::iter::successors(parent(entry.value), |id| parent(&plan.entry(&DEVICES, id)?))
        .take(LEVELS_MAX + 1)
        .count()
}

fn changed_meanwhile() -> ResourceError {
    ResourceError::Transient("somebody else has changed the identity or its gateway meanwhile".to_owned())
}

impl Identities {
    fn partition(&self, key: &DeviceKey) -> PartitionId {
        partition_of_key(key.device.as_bytes(), self.hub.partitions())
    }

    async fn view(&self, key: &DeviceKey) -> ResourceResult<Option<DeviceView>> {
        let ask = Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 };
        match answered(self.hub.ask(self.partition(key), Request::Get(ask)).await?) {
            Err(AskError::Refused(refusal)) if refusal.code / 1000 == 404 => Ok(None),
            answer => Ok(answer?.views.into_iter().next()),
        }
    }

    async fn stored(&self, view: &DeviceView) -> ResourceResult<Stored> {
        let mut parent = String::new();
        // The scope of a gateway that was deleted has no effect, even if a new gateway has the same ID.
        if let Some(scope) = view.device.parents().first()
            && let Some(id) = scope_owner(scope)
            && let Some(gateway) = self.view(&DeviceKey::device(id)).await?
            && gateway.device.scope() == *scope
        {
            parent = gateway.device.key.device;
        }
        Ok(Stored { value: describe(view, &parent)?, identity: view.device.generation.clone() })
    }

    fn credentials(&self, entry: Entry<'_>) -> ResourceResult<AuthRow> {
        let given =
            |fields: [&'static str; 2]| fields.into_iter().find(|field| entry.value.get(field).is_some());
        let is_kept =
            entry.value.get("authentication").is_none() && given(KEYS).or(given(THUMBPRINTS)).is_none();
        let source = if is_kept { entry.before() } else { entry.value };
        // `auth_row` replaces an empty key with a new key.
        let [primary, secondary] = KEYS.map(|field| text(entry.given_or_kept(field)));
        let request = json!({
            "type": source["authentication"],
            "symmetricKey": { "primaryKey": primary, "secondaryKey": secondary },
            "x509Thumbprint": { "primaryThumbprint": source[THUMBPRINTS[0]], "secondaryThumbprint": source[THUMBPRINTS[1]] },
        });
        let place = given(THUMBPRINTS).or(given(KEYS)).unwrap_or("authentication");
        let row = auth_row(&parse(place, &request)?, || new_key(&*self.hub))
            .map_err(|error| ResourceError::invalid(place, error))?;
        for (fields, kind) in [(KEYS, AuthKind::Sas), (THUMBPRINTS, AuthKind::SelfSigned)] {
            if let Some(field) = given(fields).filter(|_| row.kind != kind as i32) {
                return Err(ResourceError::invalid(
                    field,
                    "this kind of authentication doesn't use the field",
                ));
            }
        }
        Ok(row)
    }

    /// The identity without its scopes.
    fn spec(&self, entry: Entry<'_>) -> ResourceResult<DeviceSpec> {
        let has_status = entry.value.get("status").is_some();
        let reason =
            if has_status { &entry.value["statusReason"] } else { entry.given_or_kept("statusReason") };
        let spec = DeviceSpec {
            auth: self.credentials(entry)?,
            disabled: entry.given_or_kept("status") == "disabled",
            status_reason: text(reason).to_owned(),
            edge: entry.value["edge"] == true,
            managed_by: text(entry.given_or_kept("managedBy")).to_owned(),
            ..DeviceSpec::default()
        };
        let command =
            DeviceCommand::new(Op::PutDevice(PutDevice { spec: spec.clone(), ..PutDevice::default() }));
        command.check().map_err(|error| ResourceError::invalid("", error))?;
        Ok(spec)
    }

    /// Checks that a module's device, or a device's gateway, will exist.
    async fn reference_problem(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<Option<Problem>> {
        let key = key_of(entry.name);
        let (place, id, needs_edge) = match entry.value["parent"].as_str() {
            Some(parent) => ("parent", parent, true),
            None if key.is_module() => {
                ("", key.device.as_str(), is_system_module(&key) && entry.current.is_none())
            }
            None => return Ok(None),
        };
        let is_edge = match plan.entry(&DEVICES, id) {
            Some(device) => Some(device["edge"] == true),
            None if plan.prunes(&DEVICES, id) => None,
            None => self.view(&DeviceKey::device(id)).await?.map(|view| view.device.spec.edge),
        };
        let text = match is_edge {
            None => format!("there is no device {id}: add it to the section devices"),
            Some(false) if needs_edge => format!("{id} is not an IoT Edge device"),
            _ if depth(entry, plan) > LEVELS_MAX => {
                format!("the gateways form a cycle, or more than {LEVELS_MAX} levels")
            }
            _ => return Ok(None),
        };
        Ok(Some(Problem::new(place, text)))
    }

    async fn set_scopes(
        &self,
        entry: Entry<'_>,
        old: Option<&DeviceSpec>,
        spec: &mut DeviceSpec,
    ) -> ResourceResult<()> {
        let old = old.filter(|old| old.edge == spec.edge);
        if let Some(old) = old.filter(|_| entry.value["parent"] == entry.before()["parent"]) {
            (spec.device_scope, spec.parent_scopes) = (old.device_scope.clone(), old.parent_scopes.clone());
            return Ok(());
        }
        let mut above = None;
        if let Some(id) = entry.value["parent"].as_str() {
            above =
                Some(self.view(&DeviceKey::device(id)).await?.ok_or_else(changed_meanwhile)?.device.scope());
        }
        let own = if spec.edge { old.map(|old| old.device_scope.clone()) } else { above.clone() };
        (spec.device_scope, spec.parent_scopes) =
            said_scopes(entry.name, spec.edge, own, Vec::from_iter(above));
        Ok(())
    }
}

#[async_trait]
impl Resources for Identities {
    fn kind(&self) -> ResourceKind {
        let section = if self.are_modules { &MODULES } else { &DEVICES };
        let kind = ResourceKind::new(
            section,
            &[Action::ExportDevices],
            &[Action::ImportFiles],
            Action::DeleteDevices,
        );
        ResourceKind { audit: Kind::Devices, concurrency: 64, ..kind }
    }

    async fn list(&self, from: &str) -> ResourceResult<Listing> {
        let (partition, key) = parse_position(from)?;
        let mut listing = Listing::default();
        if partition >= self.hub.partitions() {
            return Ok(listing);
        }
        let from =
            HEXLOWER.decode(key.as_bytes()).map_err(|error| ResourceError::invalid("from", error))?.into();
        let list = Request::List(List { from, limit: PAGE_ROWS, device: String::new() });
        let answer = answered(self.hub.ask(PartitionId(partition), list).await?)?;
        for view in &answer.views {
            let key = &view.device.key;
            if key.is_module() != self.are_modules {
                continue;
            }
            // A former IoT Edge device keeps its system modules, but no file could create them.
            if !is_system_module(key)
                || self
                    .view(&DeviceKey::device(&key.device))
                    .await?
                    .is_some_and(|owner| owner.device.spec.edge)
            {
                listing.entries.push((key.text(), self.stored(view).await?.value));
            }
        }
        listing.next = Some(format!(
            "{}:{}",
            partition + u32::from(answer.next.is_empty()),
            HEXLOWER.encode(&answer.next)
        ));
        Ok(listing)
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        let Some(view) = self.view(&key_of(name)).await? else { return Ok(None) };
        self.stored(&view).await.map(Some)
    }

    async fn check(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<Value> {
        let mut problems = Vec::from_iter(self.reference_problem(entry, plan).await?);
        let mut value = Value::Null;
        match self.spec(entry) {
            Err(ResourceError::Invalid(found)) => problems.extend(found),
            spec => value = describe_spec(&key_of(entry.name), &spec?, text(&entry.value["parent"])),
        }
        for (field, limits) in TWIN_PARTS {
            match patched(entry, field, &limits) {
                Ok(document) => value[field] = document,
                Err(problem) => problems.push(problem),
            }
        }
        if problems.is_empty() { Ok(value) } else { Err(ResourceError::Invalid(problems)) }
    }

    fn check_together(&self, plan: &Plan) -> Vec<(String, Problem)> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        let count = |name: &String| {
            let count = counts.entry(key_of(name).device).or_default();
            *count += 1;
            (*count > MODULES_MAX).then(|| {
                (name.clone(), Problem::new("", format!("a device has at most {MODULES_MAX} modules")))
            })
        };
        plan.names(&MODULES).filter(|_| self.are_modules).filter_map(count).collect()
    }

    fn rank(&self, entry: Entry<'_>, plan: &Plan) -> usize {
        depth(entry, plan)
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        let key = key_of(entry.name);
        let partition = self.partition(&key);
        let mut old = None;
        if entry.current.is_some() {
            let view = self.view(&key).await?.ok_or_else(changed_meanwhile)?;
            // The ETag must belong to the values that omitted fields keep.
            if Some(&self.stored(&view).await?) != entry.current {
                return Err(changed_meanwhile());
            }
            old = Some(view.device);
        }
        let mut spec = self.spec(entry)?;
        self.set_scopes(entry, old.as_ref().map(|old| &old.spec), &mut spec).await?;
        let [tags, desired] = TWIN_PARTS.map(|(field, limits)| {
            let is_same = entry.value[field] == json!({})
                || patched(entry, field, &limits).is_ok_and(|after| after == entry.before()[field]);
            if is_same { Bytes::new() } else { entry.value[field].to_string().into() }
        });
        let put =
            PutDevice { key: key.clone(), spec, condition: Condition::absent(), ..PutDevice::default() };
        let Some(old) = old else {
            self.hub.change(partition, Op::PutDevice(PutDevice { tags, desired, ..put })).await?;
            return Ok(());
        };
        if put.spec != old.spec {
            self.hub
                .change(partition, Op::PutDevice(PutDevice { condition: Condition::tag(old.etag), ..put }))
                .await?;
        }
        if !tags.is_empty() || !desired.is_empty() {
            let patch = PatchTwin { key, tags, desired, replace: false, condition: Condition::any() };
            self.hub.change(partition, Op::PatchTwin(patch)).await?;
        }
        Ok(())
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        let key = key_of(name);
        self.hub
            .change(self.partition(&key), Op::DeleteDevice(DeleteDevice { key, condition: Condition::any() }))
            .await?;
        Ok(())
    }
}
