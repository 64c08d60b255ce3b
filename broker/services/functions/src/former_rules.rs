//! Compares the bindings of an app that an earlier release has stored with today's rules, and migrates them.
//!
//! This is the only file that knows the former rules. `hosting` migrates a version in memory each time that it loads the version,
//! so the stored form stays as its release wrote it. `loading` asks which rules a new version was written for.
//!
//! Invariants:
//! 1. A binding keeps its event hub and the values of its expressions until it is edited. If today's rules can't express them,
//!    its function is paused before the first record for which that matters.
//! 2. Loading a version never starts a function that was inactive.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_bindings::placement::event_hub;
use fleetline_expression::time::reformat;
use fleetline_runtime::health::{Finding, issue};
use fleetline_types::Feature;
use fleetline_values::parse_bool;
use fleetline_worker::Binding;
use serde_json::Value as Json;

use crate::bindings::records::TriggerData;
use crate::change::Change;
use crate::config::expression::{BODY, Scope};
use crate::config::external_binding::service_of;
use crate::config::host_overrides;
use crate::config::spec::{FunctionSpec, StreamKind, Trigger};
use crate::context::Core;
use crate::error::FunctionsError;
use crate::event_hubs::{self, EventHubs, Resolver, TELEMETRY, Target, Targets, Use};
use crate::external::connection::Settings;
use crate::storage::app_store::AppStore;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Manifest};

/// The app settings that chose the former rules. They stay in the manifest while its active version needs them.
const COMPATIBILITY: &str = "FLEETLINE_COMPATIBILITY";
const NAME_FIRST: &str = "FLEETLINE_EVENT_HUB_NAME_FIRST";

/// Formats of times that mean the same under all rules.
const PRECISE: &str = "yyyy-MM-ddTHH:mm:ss.fff0000Z";
const SECONDS: &str = "yyyy-MM-ddTHH:mm:ssZ";
const DASHED: &str = "yyyy-MM-ddTHH-mm-ssZ";

/// Whether this is the name of an app setting that chose the former rules.
pub(crate) fn is_removed(setting: &str) -> bool {
    [COMPATIBILITY, NAME_FIRST].contains(&setting)
}

/// Refuses settings from a user that choose rules.
pub(crate) fn refuse_removed(settings: &Settings) -> Result<(), FunctionsError> {
    let Some(name) = settings.keys().find(|name| is_removed(name)) else { return Ok(()) };
    Err(FunctionsError::Invalid(format!(
        "the app setting {name} no longer exists, because all apps follow Azure's rules; leave it out, and edit the bindings \
         that `fleetline cluster health` names, if any"
    )))
}

/// Refuses a hub file's former rules if no release has had them.
pub(crate) fn check_named(named: &Settings) -> Result<(), FunctionsError> {
    match named.get(COMPATIBILITY).map(String::as_str) {
        None | Some("azure" | "classic" | "inherited") => Ok(()),
        Some(other) => {
            Err(FunctionsError::Invalid(format!("must be azure, classic or inherited, not {other:?}")))
        }
    }
}

/// Names the former rules in the exported `entry` of a version with outdated bindings, so that they keep their meaning in another hub.
pub(crate) fn name_in_export(entry: &mut Json, stored: &StoredApp, settings: &Settings, hubs: &EventHubs) {
    if outdated(stored, settings, hubs).is_empty() {
        return;
    }
    entry["compatibility"] = if stored.has_azure_rules { "azure" } else { "classic" }.into();
    if let Some(value) = settings.get(NAME_FIRST) {
        entry["settings"][NAME_FIRST] = value.as_str().into();
    }
}

/// Keeps the successor of a classic version classic on nodes of release 0.5.0, as long as the hub can have such nodes. With Azure's
/// rules, they would let a body choose the sender.
pub(crate) fn keep_classic_on_old_nodes(new: &mut StoredApp, previous: &StoredApp, level: u32) {
    if new.has_level_6_rules && !previous.has_azure_rules && !Feature::BodyExpressions.is_enabled_at(level) {
        new.has_azure_rules = false;
        new.has_later_triggers = true;
    }
}

/// The settings after `given` has replaced `current`.
pub(crate) fn replace_settings(current: &Settings, given: &Settings) -> Settings {
    let kept = current.iter().filter(|(name, _)| is_removed(name));
    kept.chain(given).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Deletes the settings that the version `active` doesn't need.
pub(crate) fn drop_unused_settings(active: &StoredApp, settings: &mut Settings) {
    settings.retain(|name, _| !(active.has_level_6_rules && is_removed(name)));
}

/// A binding whose source has another meaning under today's rules.
#[derive(derive_more::Display)]
#[display("function {function} (binding {binding}): {difference}; {edit}")]
pub(crate) struct Outdated {
    function: String,
    binding: String,
    /// It doesn't name the function, so it identifies the same fault in another version.
    difference: String,
    edit: String,
    /// An expression for the sender. The function pauses at a record whose body has another value under that name.
    sender: Option<String>,
    is_paused: AtomicBool,
}

impl Outdated {
    fn new(function: &str, binding: &str, difference: String, edit: String) -> Outdated {
        let (function, binding) = (function.to_owned(), binding.to_owned());
        Outdated { function, binding, difference, edit, sender: None, is_paused: AtomicBool::new(false) }
    }

    fn reason_for_pause(&self) -> String {
        format!("it is paused, because {}; in the binding {}, {}", self.difference, self.binding, self.edit)
    }

    /// If `function` must not get this record, notes that it is paused, and returns the reason.
    pub(crate) fn pause_at(&self, function: &str, record: &TriggerData) -> Option<String> {
        let name = self.sender.as_ref().filter(|_| self.function == function)?;
        let scope = Scope { metadata: record.fields.clone(), body: record.body.clone(), ..Scope::default() };
        let of_body = scope.expand(&format!("{{{BODY}{name}}}")).ok()?;
        if scope.expand(&format!("{{{name}}}")) == Ok(of_body) {
            return None;
        }
        self.is_paused.store(true, Ordering::Relaxed);
        Some(self.reason_for_pause())
    }

    pub(crate) fn issue(&self, app: &str) -> Finding {
        let Outdated { function, binding, difference, edit, .. } = self;
        let (id, state) = if self.is_paused.load(Ordering::Relaxed) {
            ("function-paused", "is paused at its checkpoint, because one of its bindings must be edited")
        } else {
            (
                "function-binding-outdated",
                "runs, but one of its bindings must be edited before the next deployment",
            )
        };
        let what = format!("function {function} of app {app} {state}: {difference}");
        let todo = format!("in the binding {binding}, {edit}; then deploy the app");
        issue(id, &format!("{app}/{function}/{binding}"), what, todo)
    }
}

/// Migrates the active version of an app for this node, and returns the outdated bindings of its enabled functions.
pub(crate) async fn migrate(
    core: &Core,
    store: &AppStore,
    app: &str,
    manifest: &Manifest,
    stored: &mut StoredApp,
) -> Result<Vec<Outdated>, FunctionsError> {
    if stored.has_level_6_rules {
        return Ok(Vec::new());
    }
    let Manifest { settings, disabled, .. } = manifest;
    if !stored.has_azure_rules
        && let Err(error) = host_overrides::apply(&mut stored.host, settings)
    {
        tracing::warn!(app, %error, "an app setting can't override host.json");
    }
    keep_inactive(stored, settings);
    let shared =
        if stored.is_validated { BTreeSet::new() } else { written_by_others(core, store, app).await? };
    let mut outdated = migrate_bindings(stored, settings, disabled, &EventHubs::current(core), &shared);
    let specs = FunctionSpec::all(stored.functions(), settings, disabled);
    outdated.retain(|one| specs.iter().any(|spec| spec.name == one.function && spec.trigger.is_ok()));
    for one in outdated.iter().filter(|one| one.is_paused.load(Ordering::Relaxed)) {
        stored.leave_out(&one.function, one.reason_for_pause());
    }
    outdated.retain(|one| specs.iter().any(|spec| spec.name == one.function && !spec.disabled));
    Ok(outdated)
}

/// The outdated bindings of a version.
pub(crate) fn outdated(stored: &StoredApp, settings: &Settings, hubs: &EventHubs) -> Vec<Outdated> {
    let none = BTreeSet::new();
    migrate_bindings(&mut stored.clone(), settings, &none, hubs, &none)
}

/// Returns the `new` version, resolved and marked with the former rules, if it keeps them. It does so if a hub file has outdated
/// bindings, or if it hides the outdated bindings of `previous` because its functions have failed to load.
///
/// # Errors
/// When another kind of deployment still has an outdated binding of `previous`.
pub(crate) fn inherit(
    new: &StoredApp,
    specs: &[FunctionSpec],
    settings: &Settings,
    hubs: &EventHubs,
    previous: Option<(&StoredApp, &Settings)>,
    change: Change,
) -> Result<Option<StoredApp>, FunctionsError> {
    let is_named = change == Change::HubFile { names_former_rules: true };
    let former = previous.filter(|(before, _)| !before.has_level_6_rules);
    let known = former.map(|(before, settings)| outdated(before, settings, hubs)).unwrap_or_default();
    let knows_all = !is_named && !former.is_some_and(|(before, _)| has_unknown_bindings(before));
    if knows_all && known.is_empty() {
        return Ok(None);
    }
    let mut old = new.clone();
    old.has_level_6_rules = false;
    old.has_later_triggers = true;
    old.is_validated = former.is_none_or(|(before, _)| before.is_validated);
    old.has_azure_rules = match settings.get(COMPATIBILITY).filter(|_| is_named) {
        Some(value) => value == "azure",
        None => former.is_none_or(|(before, _)| before.has_azure_rules),
    };
    let mut resolved = Ok(Vec::new());
    if old.is_validated {
        let targets = kept_targets(&old, specs, settings, hubs, previous);
        resolved = event_hubs::resolve(&mut old, specs, settings, hubs, targets);
    }
    let mut found = outdated(&old, settings, hubs);
    found.retain(|one| !knows_all || known.iter().any(|other| other.difference == one.difference));
    if found.is_empty() && !has_unknown_bindings(new) {
        return Ok(None);
    }
    if found.is_empty() || (old.is_validated && matches!(change, Change::HubFile { .. })) {
        return resolved.map(|_| Some(old));
    }
    let edits: String = found.iter().map(|one| format!("\n  {one}")).collect();
    Err(FunctionsError::Invalid(format!(
        "the active version stays, because some bindings would change their meaning; edit them first:{edits}"
    )))
}

/// The event hubs that the bindings of `stored` keep: those of `previous`, and for a changed binding those of the version's own rules.
pub(crate) fn kept_targets(
    stored: &StoredApp,
    specs: &[FunctionSpec],
    settings: &Settings,
    hubs: &EventHubs,
    previous: Option<(&StoredApp, &Settings)>,
) -> Targets {
    let mut targets = event_hubs::targets(previous, hubs);
    if !stored.has_level_6_rules && resolves_differently(stored, settings) {
        targets.extend(former_targets(stored, settings, Use::all(specs, settings, hubs), hubs));
    }
    targets
}

fn has_unknown_bindings(stored: &StoredApp) -> bool {
    let functions = stored.functions();
    functions.is_empty() || functions.iter().any(|(function, _)| function.bindings.is_empty())
}

/// Leaves out the triggers that the version's release didn't run. A queue, for example, may have another reader.
pub(crate) fn keep_inactive(stored: &mut StoredApp, settings: &Settings) {
    let has_later_triggers = stored.has_azure_rules || stored.has_later_triggers;
    for spec in FunctionSpec::all(stored.functions(), settings, &BTreeSet::new()) {
        let is_inactive = match &spec.trigger {
            _ if spec.metadata.trigger().and_then(service_of).is_some() => !stored.has_external_bindings,
            Ok(Trigger::Stream(trigger)) => trigger.kind == StreamKind::ServiceBus && !has_later_triggers,
            Ok(Trigger::Timer(timer)) => timer.schedule.has_later_syntax && !has_later_triggers,
            _ => false,
        };
        if is_inactive {
            let reason =
                "the app was deployed before this trigger was supported; deploy it again with --force";
            stored.leave_out(&spec.name, reason.to_owned());
        }
    }
}

/// Rewrites the bindings so that they keep their meaning. Other apps write to the event hubs in `shared`.
fn migrate_bindings(
    stored: &mut StoredApp,
    settings: &Settings,
    disabled: &BTreeSet<String>,
    hubs: &EventHubs,
    shared: &BTreeSet<String>,
) -> Vec<Outdated> {
    if stored.has_level_6_rules {
        return Vec::new();
    }
    let specs = FunctionSpec::all(stored.functions(), settings, disabled);
    let mut found = Vec::new();
    if !stored.is_validated {
        found = migrate_unresolved_names(stored, &specs, settings, hubs, shared);
    } else if resolves_differently(stored, settings) {
        let resolver = Resolver::new(hubs, Use::all(&specs, settings, hubs), Vec::new());
        for (one, target) in event_hubs::targets(Some((stored, settings)), hubs) {
            found.extend(moved(&one, &target, resolver.by_connection(&one)));
        }
    }
    for spec in &specs {
        for binding in spec.inputs().chain(spec.outputs()) {
            for (property, text) in
                binding.raw.iter().filter_map(|(name, value)| Some((name, value.as_str()?)))
            {
                let migrated = rewrite_expressions(text, |expression| {
                    let (outdated, kept) = if stored.has_azure_rules {
                        (sender_expression(spec, binding, text, expression)?, None)
                    } else {
                        let (outdated, kept) = time_expression(spec, binding, expression)?;
                        (outdated, Some(kept))
                    };
                    found.push(outdated);
                    kept
                });
                if migrated != text {
                    stored.set_property(&spec.name, &binding.name, property, &migrated);
                }
            }
        }
    }
    found
}

/// Whether the former rules of a version could choose other event hubs than today's.
fn resolves_differently(stored: &StoredApp, settings: &Settings) -> bool {
    !stored.has_azure_rules || is_name_first(stored, settings)
}

fn is_name_first(stored: &StoredApp, settings: &Settings) -> bool {
    settings.get(NAME_FIRST).and_then(|text| parse_bool(text).ok()).unwrap_or(!stored.has_azure_rules)
}

/// The event hubs of new bindings under the rules of `old`. The classic rules ignored a routed built-in endpoint.
fn former_targets(old: &StoredApp, settings: &Settings, uses: Vec<Use>, hubs: &EventHubs) -> Targets {
    let mut hubs = hubs.clone();
    hubs.is_routed &= old.has_azure_rules;
    let without_paths = uses.iter().map(Use::without_path).collect();
    let by_name = Resolver::new(&hubs, without_paths, Vec::new());
    let today = Resolver::new(&hubs, uses.clone(), Vec::new());
    let target = |one: &Use| match (by_name.by_name(one), today.by_connection(one)) {
        _ if !is_name_first(old, settings) => today.fresh(one),
        (Some(Target::Stream(_)), path @ Some(Target::Stream(_)))
        | (Some(Target::Telemetry), path @ Some(Target::RoutedEvents)) => path,
        (_, path @ Some(Target::Stream(_))) if one.written.trim().is_empty() => path,
        (named, path) => named.or(path),
    };
    uses.into_iter().filter_map(|one| target(&one).map(|target| (one, target))).collect()
}

/// Describes a binding whose event hub is `target`, if a new deployment would choose another event hub.
fn moved(one: &Use, target: &Target, today: Option<Target>) -> Option<Outdated> {
    let (old, new) = (target.name(), today.filter(|today| today.name() != target.name())?);
    let new = new.name();
    let verb = if one.is_output { "writes to" } else { "reads" };
    let difference = format!("it {verb} the event hub {old:?}, but its name and connection now mean {new:?}");
    let edit = format!(
        "use a connection without an EntityPath, and set eventHubName to {old:?} to stay, or to {new:?} to move"
    );
    Some(Outdated::new(&one.function, &one.binding, difference, edit))
}

/// The event hubs that the functions of the other apps write to.
async fn written_by_others(
    core: &Core,
    store: &AppStore,
    app: &str,
) -> Result<BTreeSet<String>, FunctionsError> {
    let (hubs, mut names) = (EventHubs::current(core), BTreeSet::new());
    for (other, manifest) in manifest::all(core.cluster.as_ref()) {
        let Some(version) = manifest.active().filter(|_| other != app) else { continue };
        let stored = store.stored(&other, version).await?.unwrap_or_default();
        for (one, target) in event_hubs::targets(Some((&stored, &manifest.settings)), &hubs) {
            if one.is_output && matches!(target, Target::Marked(_)) {
                names.insert(one.name);
            }
        }
    }
    Ok(names)
}

/// Release 0.1.0 resolved no names. A trigger got the records that any app wrote to its name. It also got the telemetry, unless a
/// function of its app that read another event hub wrote to that name.
fn migrate_unresolved_names(
    stored: &mut StoredApp,
    specs: &[FunctionSpec],
    settings: &Settings,
    hubs: &EventHubs,
    shared: &BTreeSet<String>,
) -> Vec<Outdated> {
    let uses = Use::all(specs, settings, hubs);
    let today = Resolver::new(hubs, uses.clone(), Vec::new());
    let reads_other = |writer: &Use| {
        specs.iter().filter(|spec| spec.name == writer.function).any(|spec| {
            matches!(spec.active(), Some(Trigger::Stream(read)) if event_hub(&read.hub_name, "").as_ref() != Some(&writer.name))
        })
    };
    let mut found = Vec::new();
    for one in &uses {
        let name = &one.name;
        let writers: Vec<&Use> = uses.iter().filter(|other| other.is_output && other.name == *name).collect();
        let is_marked = name != TELEMETRY && (one.is_output || writers.iter().copied().any(reads_other));
        let is_mixed = name != TELEMETRY
            && (shared.contains(name) || (!is_marked && (!writers.is_empty() || hubs.is_topic(one, name))));
        if is_mixed && !one.is_output {
            let difference = format!("its event hub {name:?} mixed the records of several sources");
            let edit = format!(
                "set eventHubName to {TELEMETRY:?} for the telemetry, or give it and the outputs that write to {name:?} the name of a named stream"
            );
            found.push(Outdated {
                is_paused: AtomicBool::new(true),
                ..Outdated::new(&one.function, &one.binding, difference, edit)
            });
        } else if is_marked {
            found.extend(moved(one, &Target::Marked(name.clone()), today.fresh(one)));
        } else {
            found.extend(moved(one, &Target::Telemetry, today.fresh(one)));
            stored.set_property(&one.function, &one.binding, "eventHubName", TELEMETRY);
        }
    }
    found
}

/// Replaces each binding expression for which `replace` returns a new one. Neither has its braces.
fn rewrite_expressions(text: &str, mut replace: impl FnMut(&str) -> Option<String>) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('{') {
        out.extend([before, "{"]);
        let end = if after.starts_with('{') { 1 } else { after.find('}').unwrap_or(after.len()) };
        let (expression, after) = after.split_at(end);
        out.push_str(replace(expression.trim()).as_deref().unwrap_or(expression));
        rest = after;
    }
    out + rest
}

/// With Azure's rules, the body could choose the sender in a binding for an external service. A gateway may rely on that, so only
/// the app's owner knows which value is meant. A blob with a random name overwrites nothing in either case.
fn sender_expression(
    spec: &FunctionSpec,
    binding: &Binding,
    text: &str,
    expression: &str,
) -> Option<Outdated> {
    let has_sender = matches!(&spec.trigger, Ok(Trigger::Stream(trigger)) if !trigger.many && trigger.kind != StreamKind::HubEvents);
    let (name, property) =
        [("deviceId", "device-id"), ("moduleId", "module-id")].into_iter().find(|(name, _)| {
            has_sender && service_of(binding).is_some() && name.eq_ignore_ascii_case(expression)
        })?;
    let is_random =
        binding.is("blob") && binding.is_output() && text.to_ascii_lowercase().contains("{rand-guid");
    let difference = format!("the body of a message could choose {{{name}}}, which now always is the sender");
    let edit = format!(
        "replace {{{expression}}} with {{SystemProperties.iothub-connection-{property}}} for the sender, or with {{$body.{name}}} for the field of the body, which needs `fleetline cluster upgrade finish`"
    );
    Some(Outdated {
        sender: (!is_random).then(|| expression.to_owned()),
        ..Outdated::new(&spec.name, &binding.name, difference, edit)
    })
}

/// The classic rules wrote times differently, and the body didn't hide `{DateTime}`. Returns the expression that keeps the value.
fn time_expression(spec: &FunctionSpec, binding: &Binding, expression: &str) -> Option<(Outdated, String)> {
    let (word, format) = expression
        .split_once(':')
        .map_or((expression, None), |(word, format)| (word.trim(), Some(format.trim())));
    let lower = word.to_ascii_lowercase();
    let of_metadata = |name: &str, format: &str| (format!("{name}:{format}"), format!("{name}:{DASHED}"));
    let (kept, today) = match (lower.rsplit('.').next()?, format, &spec.trigger) {
        _ if lower == "datetime" || lower == "sys.utcnow" => match format {
            None if lower == "datetime" && binding.is("blob") => {
                (format!("sys.utcNow:{DASHED}"), "$body.DateTime".to_owned())
            }
            None => of_metadata("sys.utcNow", PRECISE),
            Some(format) => {
                let other_name = if lower == "datetime" { "sys.utcNow" } else { "DateTime" };
                (format!("sys.utcNow:{}", classic_format(format)?), format!("{other_name}:{format}"))
            }
        },
        ("enqueuedtimeutc" | "x-opt-enqueued-time" | "iothub-enqueuedtime", None, Ok(Trigger::Stream(_))) => {
            of_metadata(word, PRECISE)
        }
        ("insertiontime" | "expirationtime" | "nextvisibletime", None, Ok(Trigger::Queue(_))) => {
            of_metadata(word, SECONDS)
        }
        ("lastmodified", None, Ok(Trigger::Blob(_))) => of_metadata(word, SECONDS),
        _ => return None,
    };
    let difference = format!("{{{expression}}} can now have another value");
    let edit = format!(
        "replace {{{expression}}} with {{{kept}}} to keep its value, or with {{{today}}} for the new value"
    );
    let outdated = Outdated::new(&spec.name, &binding.name, difference, edit);
    Some((outdated, kept))
}

/// The .NET format with the classic meaning of `format`, if that differs. All but a few fields stood for themselves.
fn classic_format(format: &str) -> Option<String> {
    const SAMPLE: &str = "2001-02-03T16:05:06.780Z";
    let (mut out, mut rest) = (String::new(), format);
    while let Some(first) = rest.chars().next() {
        let field = ["yyyy", "MM", "dd", "HH", "mm", "ss", "fff", "yy"]
            .into_iter()
            .find(|field| rest.starts_with(field));
        match field {
            // An empty literal keeps two equal fields apart.
            Some(_) if out.ends_with(first) => out.push_str("''"),
            None if first.is_ascii_alphabetic() || "\\'\"%".contains(first) => out.push('\\'),
            _ => {}
        }
        let (token, after) = rest.split_at(field.map_or(first.len_utf8(), str::len));
        out.push_str(token);
        rest = after;
    }
    (reformat(SAMPLE, format).ok() != reformat(SAMPLE, &out).ok()).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_classic_app_stays_classic_for_old_nodes_until_the_level_rises() {
        let today = || StoredApp::new(Json::Null, &[], false).unwrap();
        let successor = |previous: &StoredApp, level| {
            let mut new = today();
            keep_classic_on_old_nodes(&mut new, previous, level);
            assert!(new.has_level_6_rules);
            new
        };
        let first = successor(&StoredApp::default(), 5);
        assert!(!first.has_azure_rules && first.has_later_triggers);
        assert!(!successor(&first, 5).has_azure_rules);
        assert!(successor(&first, 6).has_azure_rules && successor(&today(), 5).has_azure_rules);
    }
}
