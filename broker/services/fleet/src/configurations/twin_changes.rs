//! Computes the changes that bring twins in line with the configurations. Everything here is a pure function.
//!
//! A twin first loses the properties of the configurations that were applied to it. Then the matching configurations set
//! their values, from the lowest priority to the highest. Only the difference from the current twin becomes a change, so
//! computing it again after that change yields nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::assignment_state::{APPLIED, REFUSED, TARGETED};
use fleetline_devices::level_limits::MODULES_MAX;
use fleetline_devices::{
    AssignmentChange, AuthKind, AuthRow, Condition, Configure, DeviceKey, DeviceSpec, DeviceView, Op,
    PutDevice, search,
};
use fleetline_query::Filter;
use fleetline_twins::Section;
use fleetline_types::mutant;
use serde_json::Value;

use super::document::{Configuration, Content, EDGE_AGENT};
use super::paths::{self, Object};
use crate::firmware::offer_property;

/// A configuration with its parsed target.
pub(super) struct Definition {
    pub(super) id: String,
    pub(super) stored: Arc<Configuration>,
    /// `None` if it targets nothing, for example because it is deleted.
    pub(super) target: Option<Filter>,
}

/// All configurations of one version of the catalog.
#[derive(Default)]
pub(super) struct Definitions {
    pub(super) sequence: u64,
    /// In the order in which they are applied.
    pub(super) all: Vec<Definition>,
    /// Whether a target depends on reported properties.
    pub(super) uses_reported: bool,
    /// Whether a target depends on the model ID.
    pub(super) uses_model: bool,
    /// Whether a configuration changes modules.
    pub(super) has_modules: bool,
}

/// The desired properties of each module that Edge deployments change.
type Deployed<'a> = BTreeMap<&'a str, Object>;

/// The states of the definitions that target a twin, by their numbers.
type States = BTreeMap<u64, u32>;

impl Definition {
    fn matches(&self, view: &DeviceView) -> Result<bool, String> {
        let Some(target) = &self.target else { return Ok(false) };
        search::matches(target, view).map_err(|error| error.to_string())
    }

    fn is_applied_to(&self, view: &DeviceView) -> bool {
        view.twin.assignment(self.stored.number).is_some_and(|assignment| assignment.state == APPLIED)
    }
}

impl Definitions {
    pub(super) fn parse(sequence: u64, items: &BTreeMap<String, Arc<Configuration>>) -> Definitions {
        let parse = |(id, stored): (&String, &Arc<Configuration>)| {
            let target = stored.content.target(&stored.target_condition).unwrap_or_else(|error| {
                tracing::error!(
                    configuration = id,
                    error,
                    "a stored target condition is invalid, and matches nothing"
                );
                None
            });
            Definition { id: id.clone(), stored: stored.clone(), target: target.filter(|_| !stored.deleted) }
        };
        let mut all: Vec<Definition> = items.iter().map(parse).collect();
        all.sort_by_key(|definition| (definition.stored.priority, definition.stored.created_ms));
        let uses = |root: &str| {
            let mut paths =
                all.iter().filter_map(|definition| definition.target.as_ref()).flat_map(Filter::paths);
            paths.any(|path| path.0.first().is_some_and(|name| name == root))
        };
        Definitions {
            sequence,
            uses_reported: uses("properties"),
            uses_model: uses("modelId"),
            has_modules: all
                .iter()
                .any(|definition| !matches!(definition.stored.content, Content::Device(_))),
            all,
        }
    }

    /// The changes for a device and the given modules, which must be all of its modules or none.
    pub(super) fn changes(&self, device: &DeviceView, modules: &[DeviceView]) -> Vec<Op> {
        self.try_changes(device, modules).unwrap_or_else(|error| {
            tracing::error!(
                device = device.device.key.device,
                error,
                "a twin can't be read, and is not configured"
            );
            Vec::new()
        })
    }

    fn try_changes(&self, device: &DeviceView, modules: &[DeviceView]) -> Result<Vec<Op>, String> {
        let mut ops = Vec::from_iter(self.configure(device, None, States::new())?);
        let (mut deployed, mut states) = self.deploy(device, modules)?;
        for module in modules {
            let name = module.device.key.module.as_str();
            let states = if name == EDGE_AGENT { std::mem::take(&mut states) } else { States::new() };
            ops.extend(self.configure(module, deployed.remove(name), states)?);
        }
        let id = &device.device.key.device;
        ops.extend(
            deployed.into_iter().map(|(name, desired)| new_module(DeviceKey::module(id, name), desired)),
        );
        Ok(ops)
    }

    /// The configurations for devices or those for modules, whichever the twin is, with their values.
    fn for_kind_of(&self, view: &DeviceView) -> impl Iterator<Item = (&Definition, &Object)> {
        let is_module = view.device.key.is_module();
        self.all.iter().filter_map(move |definition| match (&definition.stored.content, is_module) {
            (Content::Device(values), false) | (Content::Module(values), true) => Some((definition, values)),
            _ => None,
        })
    }

    /// A twin's desired properties without those of the configurations that are applied to it.
    fn withdraw(&self, view: &DeviceView, mut desired: Object) -> Object {
        for (_, values) in self.for_kind_of(view).filter(|(definition, _)| definition.is_applied_to(view)) {
            if !mutant("a removed configuration leaves its properties") {
                paths::unset(&mut desired, values);
            }
        }
        desired
    }

    /// The change of one twin. `deployed` and `states` are the results of Edge deployments, which come first.
    fn configure(
        &self,
        view: &DeviceView,
        deployed: Option<Object>,
        mut states: States,
    ) -> Result<Option<Op>, String> {
        let current = desired_of(view)?;
        let base = deployed.unwrap_or_else(|| self.withdraw(view, current.clone()));
        let mut matching: Vec<(u64, &Object)> = Vec::new();
        for (definition, values) in self.for_kind_of(view) {
            if definition.matches(view)? {
                matching.push((definition.stored.number, values));
            }
        }
        let offer = Object::from_iter(offer_property(view, &current));
        let wanted = apply(&base, &matching, &offer, &mut states);
        let patch = paths::difference(&current, &wanted);
        let assignments: Vec<AssignmentChange> =
            self.all.iter().filter_map(|definition| assignment_change(definition, view, &states)).collect();
        Ok((!patch.is_empty() || !assignments.is_empty()).then(|| configure(view, patch, assignments)))
    }

    /// Applies the Edge deployments: the matching base deployment with the highest priority, and the layers above it.
    /// Without a base deployment the modules stay as they are, so that a device keeps running its last manifest.
    fn deploy(&self, device: &DeviceView, modules: &[DeviceView]) -> Result<(Deployed<'_>, States), String> {
        let Some(agent) = find(modules, EDGE_AGENT) else { return Ok(Default::default()) };
        let mut withdrawn = Vec::new();
        let mut matching = Vec::new();
        for definition in &self.all {
            let Content::Edge(content) = &definition.stored.content else { continue };
            if definition.is_applied_to(agent) {
                withdrawn.push(content);
            }
            if definition.matches(device)? {
                matching.push((&definition.stored, content));
            }
        }
        let mut states: States = matching.iter().map(|(stored, _)| (stored.number, TARGETED)).collect();
        let Some(base) = matching.iter().rposition(|(stored, _)| stored.content.is_base_deployment()) else {
            return Ok((Deployed::new(), states));
        };
        let active = &matching[base..];
        let contents: Vec<_> = active.iter().map(|(_, content)| *content).collect();
        let deployed =
            deploy(modules, &withdrawn, &contents, |module| Ok(self.withdraw(module, desired_of(module)?)))?;
        let fits = check_deployed(modules, &deployed).is_ok();
        states.extend(active.iter().map(|(stored, _)| (stored.number, if fits { APPLIED } else { REFUSED })));
        Ok((if fits { deployed } else { Deployed::new() }, states))
    }
}

/// Sets the values of the matching configurations, and notes their states. If the twin would exceed its limits, the
/// configurations with higher priorities are kept. No configuration changes the properties in `fixed`.
fn apply(base: &Object, matching: &[(u64, &Object)], fixed: &Object, states: &mut States) -> Object {
    let with = |chosen: &[(u64, &Object)]| {
        let mut desired = base.clone();
        for (_, values) in chosen {
            paths::set(&mut desired, values);
        }
        desired.extend(fixed.clone());
        desired
    };
    let mut chosen = matching.to_vec();
    let mut desired = with(&chosen);
    if !matching.is_empty() && paths::check_limits(&desired).is_err() {
        chosen.clear();
        for &(number, values) in matching.iter().rev() {
            chosen.insert(0, (number, values));
            if paths::check_limits(&with(&chosen)).is_err() {
                chosen.remove(0);
                states.insert(number, REFUSED);
            }
        }
        desired = with(&chosen);
    }
    for (index, (number, values)) in chosen.iter().enumerate() {
        let is_replaced =
            |path: &String| chosen[index + 1..].iter().any(|(_, higher)| paths::replaces(higher, path));
        states.insert(*number, if values.keys().all(is_replaced) { TARGETED } else { APPLIED });
    }
    desired
}

/// The desired properties of the modules that the deployments name. `before` gives those that a module starts with.
fn deploy<'a>(
    modules: &[DeviceView],
    withdrawn: &[&'a BTreeMap<String, Object>],
    active: &[&'a BTreeMap<String, Object>],
    before: impl Fn(&DeviceView) -> Result<Object, String>,
) -> Result<Deployed<'a>, String> {
    let mut deployed = Deployed::new();
    for name in withdrawn.iter().chain(active).flat_map(|&content| content.keys()) {
        if let Some(module) = find(modules, name).filter(|_| !deployed.contains_key(name.as_str())) {
            deployed.insert(name, before(module)?);
        }
    }
    for (name, values) in withdrawn.iter().copied().flatten() {
        if let Some(desired) = deployed.get_mut(name.as_str()) {
            paths::unset(desired, values);
        }
    }
    for (name, values) in active.iter().copied().flatten() {
        paths::set(deployed.entry(name).or_default(), values);
    }
    Ok(deployed)
}

fn check_deployed(modules: &[DeviceView], deployed: &Deployed<'_>) -> Result<(), String> {
    let missing = deployed.keys().filter(|name| find(modules, name).is_none()).count();
    if missing > 0 && modules.len() + missing > MODULES_MAX {
        return Err(format!("a device has at most {MODULES_MAX} modules"));
    }
    deployed.iter().try_for_each(|(name, desired)| {
        paths::check_limits(desired).map_err(|error| format!("module {name}: {error}"))
    })
}

/// The changes that apply a deployment once to the modules of a device, without an assignment.
pub(super) fn deploy_once(
    device: &str,
    modules: &[DeviceView],
    content: &BTreeMap<String, Object>,
) -> Result<Vec<Op>, String> {
    let deployed = deploy(modules, &[], &[content], desired_of)?;
    check_deployed(modules, &deployed)?;
    let mut ops = Vec::new();
    for (name, desired) in deployed {
        let Some(module) = find(modules, name) else {
            ops.push(new_module(DeviceKey::module(device, name), desired));
            continue;
        };
        let patch = paths::difference(&desired_of(module)?, &desired);
        if !patch.is_empty() {
            ops.push(configure(module, patch, Vec::new()));
        }
    }
    Ok(ops)
}

fn assignment_change(
    definition: &Definition,
    view: &DeviceView,
    states: &States,
) -> Option<AssignmentChange> {
    let number = definition.stored.number;
    let old = view.twin.assignment(number).map_or(0, |assignment| assignment.state);
    let new = states.get(&number).copied().unwrap_or(0);
    (old != new).then(|| AssignmentChange::set(number, new).expecting(old).named(&definition.id))
}

fn configure(view: &DeviceView, patch: Object, assignments: Vec<AssignmentChange>) -> Op {
    let key = view.device.key.clone();
    Op::Configure(Configure {
        key,
        if_version: view.twin.version,
        desired: text(patch),
        assignments,
        ..Configure::default()
    })
}

/// Creates a module without keys. The Edge runtime sets the keys when it starts the module.
fn new_module(key: DeviceKey, desired: Object) -> Op {
    let auth = AuthRow { kind: AuthKind::None as i32, ..AuthRow::default() };
    let spec = DeviceSpec { auth, managed_by: "iotEdge".to_owned(), ..DeviceSpec::default() };
    Op::PutDevice(PutDevice {
        key,
        spec,
        condition: Condition::absent(),
        desired: text(desired),
        ..PutDevice::default()
    })
}

fn text(object: Object) -> Bytes {
    if object.is_empty() { Bytes::new() } else { Value::Object(object).to_string().into() }
}

fn find<'a>(modules: &'a [DeviceView], name: &str) -> Option<&'a DeviceView> {
    modules.iter().find(|module| module.device.key.module == name)
}

fn desired_of(view: &DeviceView) -> Result<Object, String> {
    Section::decode(&view.twin.desired).map(|section| section.document).map_err(|error| error.to_string())
}
