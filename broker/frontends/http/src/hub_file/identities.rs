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
use fleetline_devices::level_limits::MODULES_MAX;
use fleetline_devices::{
    Ask, AuthKind, AuthRow, Condition, DeleteDevice, DeviceCommand, DeviceKey, DeviceSpec, DeviceView, List,
    Op, PatchTwin, PutDevice, Request, normalize_scopes, scope_owner,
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
use futures::future::join_all;
use serde_json::{Value, json};

use super::configured;
use super::credentials::short_key_problem;
use crate::service::SYSTEM_MODULES;

/// The identities that a leader is asked for at a time.
const PAGE_ROWS: u32 = 200;
/// The levels of gateways above a device, as in Azure IoT Hub.
const LEVELS_MAX: usize = 5;
pub(super) const KEYS: [&str; 2] = ["primaryKey", "secondaryKey"];
pub(super) const THUMBPRINTS: [&str; 2] = ["primaryThumbprint", "secondaryThumbprint"];
const TWIN_PARTS: [(&str, DocumentLimits); 2] =
    [("tags", DocumentLimits::TAGS), ("desired", DocumentLimits::DESIRED)];

pub(super) struct Identities {
    pub(super) hub: Arc<dyn DeviceHub>,
    pub(super) are_modules: bool,
    pub(super) allows_short_keys: bool,
    /// A listing leaves out the desired properties that these have set.
    pub(super) configurations: Option<Arc<dyn Resources>>,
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

/// The gateway in the field `parent`. An empty string means that there is no gateway.
fn gateway(parent: &Value) -> Option<&str> {
    parent.as_str().filter(|id| !id.is_empty())
}

/// The gateways above a device that the file names, up to one more than the limit.
fn depth(entry: Entry<'_>, plan: &Plan) -> usize {
    let parent = |device: &Value| gateway(&device["parent"]).map(str::to_owned);
    std::iter::successors(parent(entry.value), |id| parent(&plan.entry(&DEVICES, id)?))
        .take(LEVELS_MAX + 1)
        .count()
}

/// Whether an entry turns a gateway into an ordinary device.
fn demotes(entry: Entry<'_>) -> bool {
    entry.before()["edge"] == true && entry.value["edge"] == false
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

    /// The names of a device's modules, without the system modules that come and go with the device.
    async fn modules_of(&self, device: &str) -> ResourceResult<Vec<String>> {
        let partition = self.partition(&DeviceKey::device(device));
        let (mut names, mut from) = (Vec::new(), Bytes::new());
        loop {
            let list = Request::List(List { from, limit: PAGE_ROWS, device: device.to_owned() });
            let answer = answered(self.hub.ask(partition, list).await?)?;
            for DeviceView { device, .. } in &answer.views {
                if device.key.is_module() && !is_system_module(&device.key) {
                    names.push(device.key.text());
                }
            }
            from = answer.next;
            if from.is_empty() {
                return Ok(names);
            }
        }
    }

    /// The gateways that the file prunes or demotes, each with a child that the file neither prunes nor gives a `parent`.
    async fn gateways_in_use(&self, plan: &Plan) -> ResourceResult<BTreeMap<String, String>> {
        let mut gateways = BTreeMap::new();
        let mut position = Some(String::new());
        while let Some(from) = position {
            let Listing { entries, next } = self.list(&from).await?;
            for (id, device) in entries {
                let parent = text(&device["parent"]);
                if (plan.prunes(&DEVICES, parent)
                    || plan.offers.lock().contains_key(&(DEVICES.name, parent.to_owned())))
                    && !plan.prunes(&DEVICES, &id)
                    && plan.entry(&DEVICES, &id).is_none_or(|child| child.get("parent").is_none())
                {
                    gateways.insert(parent.to_owned(), id);
                }
            }
            position = next;
        }
        Ok(gateways)
    }

    /// Whether a device is a gateway, and its modules that the file doesn't prune.
    async fn dependents(&self, id: &str, plan: &Plan) -> ResourceResult<(bool, Vec<String>)> {
        let Some(view) = self.view(&DeviceKey::device(id)).await? else { return Ok((false, Vec::new())) };
        let mut modules = self.modules_of(id).await?;
        modules.retain(|name| !plan.prunes(&MODULES, name));
        Ok((view.device.spec.edge, modules))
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
        let [primary_key, secondary_key] = KEYS.map(|field| text(&entry.before()[field]).to_owned());
        let stored = AuthRow { primary_key, secondary_key, ..AuthRow::default() };
        if !self.allows_short_keys && row.check_new_keys(&stored).is_err() {
            return Err(ResourceError::Invalid(vec![short_key_problem(place)]));
        }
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
            edge: entry.given_or_kept("edge") == true,
            managed_by: text(entry.given_or_kept("managedBy")).to_owned(),
            ..DeviceSpec::default()
        };
        let command =
            DeviceCommand::new(Op::PutDevice(PutDevice { spec: spec.clone(), ..PutDevice::default() }));
        command.check().map_err(|error| ResourceError::invalid("", error))?;
        Ok(spec)
    }

    /// A field of a device after the file is applied.
    async fn planned(&self, id: &str, field: &str, plan: &Plan) -> ResourceResult<Value> {
        match plan.entry(&DEVICES, id).and_then(|device| device.get(field).cloned()) {
            Some(given) => Ok(given),
            None => Ok(self.read(id).await?.map(|stored| stored.value[field].clone()).unwrap_or_default()),
        }
    }

    /// Whether a device would have too many gateways above it, including the gateways that only the hub names.
    async fn is_too_deep(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<bool> {
        let mut parent = entry.value["parent"].clone();
        for _ in 0..LEVELS_MAX {
            let Some(id) = gateway(&parent).map(str::to_owned) else { return Ok(false) };
            parent = self.planned(&id, "parent", plan).await?;
        }
        Ok(gateway(&parent).is_some())
    }

    /// Checks that a module's device, or a device's gateway, will exist.
    async fn reference_problem(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<Option<Problem>> {
        let key = key_of(entry.name);
        let (place, id, needs_edge) = match gateway(&entry.value["parent"]) {
            Some(parent) => ("parent", parent, true),
            None if key.is_module() => {
                ("", key.device.as_str(), is_system_module(&key) && entry.current.is_none())
            }
            None => return Ok(None),
        };
        let is_edge = match plan.entry(&DEVICES, id) {
            Some(_) => Some(self.planned(id, "edge", plan).await? == true),
            None if plan.prunes(&DEVICES, id) => None,
            None => self.view(&DeviceKey::device(id)).await?.map(|view| view.device.spec.edge),
        };
        let is_too_deep = self.is_too_deep(entry, plan).await?;
        let text = match is_edge {
            None => format!("there is no device {id}: add it to the section devices"),
            Some(false) if needs_edge => format!("{id} is not an IoT Edge device"),
            _ if is_too_deep => {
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
        let parent = gateway(entry.given_or_kept("parent"));
        if let Some(old) = old.filter(|_| parent == gateway(&entry.before()["parent"])) {
            (spec.device_scope, spec.parent_scopes) = (old.device_scope.clone(), old.parent_scopes.clone());
            return Ok(());
        }
        let mut above = None;
        if let Some(id) = parent {
            above =
                Some(self.view(&DeviceKey::device(id)).await?.ok_or_else(changed_meanwhile)?.device.scope());
        }
        let own = if spec.edge { old.map(|old| old.device_scope.clone()) } else { above.clone() };
        (spec.device_scope, spec.parent_scopes) =
            normalize_scopes(entry.name, spec.edge, own, Vec::from_iter(above));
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
        let mut contents = configured::Contents::new();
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
                let mut value = self.stored(view).await?.value;
                if let Some(configurations) = &self.configurations {
                    configured::remove(&**configurations, &mut contents, view, &mut value["desired"]).await?;
                }
                listing.entries.push((key.text(), value));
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
        if demotes(entry) {
            // It no longer offers anything that a child can refer to.
            plan.offers.lock().insert((DEVICES.name, entry.name.to_owned()), Vec::new());
        }
        let mut value = Value::Null;
        match self.spec(entry) {
            Err(ResourceError::Invalid(found)) => problems.extend(found),
            spec => value = describe_spec(&key_of(entry.name), &spec?, text(entry.given_or_kept("parent"))),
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

    async fn check_dependents(&self, plan: &Plan) -> ResourceResult<Vec<(String, Problem)>> {
        if self.are_modules {
            return Ok(Vec::new());
        }
        let pruned: Vec<String> = plan.pruned.get(DEVICES.name).into_iter().flatten().cloned().collect();
        let mut problems = Vec::new();
        let mut has_gateway = plan.offers.lock().keys().any(|(section, _)| *section == DEVICES.name);
        for ids in pruned.chunks(self.kind().concurrency) {
            let results = join_all(ids.iter().map(|id| self.dependents(id, plan))).await;
            for (id, result) in ids.iter().zip(results) {
                let (is_gateway, modules) = result?;
                has_gateway |= is_gateway;
                if !modules.is_empty() {
                    let modules = modules.join(", ");
                    let text = format!(
                        "the device can't be pruned while it has other modules ({modules}): delete them first"
                    );
                    problems.push((id.clone(), Problem::new("", text)));
                }
            }
        }
        if has_gateway {
            for (id, child) in self.gateways_in_use(plan).await? {
                let text = format!(
                    "the device must stay, with `edge: true`, while it has children, such as {child}: detach them first"
                );
                problems.push((id, Problem::new("", text)));
            }
        }
        Ok(problems)
    }

    fn rank(&self, entry: Entry<'_>, plan: &Plan) -> usize {
        // Children leave a gateway while it still is a gateway.
        if demotes(entry) { usize::MAX } else { depth(entry, plan) }
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        let key = key_of(entry.name);
        let partition = self.partition(&key);
        let mut old = None;
        if entry.current.is_some() {
            let view = self.view(&key).await?.ok_or_else(changed_meanwhile)?;
            // The ETag must belong to the values that omitted fields keep.
            let mut stored = self.stored(&view).await?;
            if demotes(entry) {
                // Its own gateway may be demoted at the same time, and its scopes are replaced anyway.
                stored.value = describe(&view, text(&entry.before()["parent"]))?;
            }
            if Some(&stored) != entry.current {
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
        let put = PutDevice {
            key: key.clone(),
            spec,
            condition: Condition::absent(),
            allows_short_keys: self.allows_short_keys,
            ..PutDevice::default()
        };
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
        // Modules are pruned before their devices.
        if !self.are_modules && !self.modules_of(name).await?.is_empty() {
            return Err(ResourceError::Transient("somebody else has added a module meanwhile".to_owned()));
        }
        let key = key_of(name);
        self.hub
            .change(self.partition(&key), Op::DeleteDevice(DeleteDevice { key, condition: Condition::any() }))
            .await?;
        Ok(())
    }
}
