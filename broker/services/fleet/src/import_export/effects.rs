//! Describes what each line of a piece would change, by comparing it with the stored identity. The check route calls it.
//!
//! An effect is a short phrase, such as `removes tags.site`. It names fields, but no values, so that a client can count equal effects.

use std::collections::BTreeSet;

use fleetline_devices::{AuthKind, Condition, DeviceSpec, DeviceView, ImportDevice, Op, TwinRow};
use fleetline_hub::devices::hub::AskError;
use fleetline_iothub::model::ImportMode;
use fleetline_query::shown;
use fleetline_twins::Section;
use futures::future::try_join_all;
use serde_json::{Map, Value};

use super::parse::Line;
use super::stored::{READS_AT_ONCE, find, keep_thumbprints};
use crate::fleet::Fleet;

/// The effects that are named for one line.
const EFFECTS_MAX: usize = 20;

/// The effects of each line.
pub(super) async fn of_lines(fleet: &Fleet, lines: &mut [Line]) -> Result<Vec<Vec<String>>, AskError> {
    keep_thumbprints(fleet, lines).await?;
    let (mut all, mut seen) = (Vec::new(), BTreeSet::new());
    for lines in lines.chunks(READS_AT_ONCE) {
        let mut reads = Vec::new();
        for line in lines {
            reads.push(find(fleet, &line.key));
        }
        let views = try_join_all(reads).await?;
        for (line, view) in lines.iter().zip(views) {
            let mut effects = match view {
                _ if !seen.insert(line.key.clone()) => vec!["follows an earlier line for it".to_owned()],
                Some(view) => of_existing(line, &view),
                None => of_missing(line),
            };
            if effects.len() > EFFECTS_MAX {
                effects.sort_by_key(|effect| effect.starts_with("adds"));
                effects.truncate(EFFECTS_MAX);
                effects.push("has further effects".to_owned());
            }
            all.push(effects);
        }
    }
    Ok(all)
}

fn of_missing(line: &Line) -> Vec<String> {
    let creates = line.has_fallback() || matches!(line.mode, ImportMode::Create | ImportMode::CreateOrUpdate);
    match line.ops.last() {
        Some(Op::ImportDevice(import)) if creates => {
            let put = &import.put;
            let is_random =
                put.spec.auth.kind == AuthKind::Sas as i32 && put.spec.auth.primary_key.is_empty();
            let mut effects = vec![if is_random { "new, with a random key" } else { "new" }.to_owned()];
            effects.extend(put.spec.disabled.then(|| "disables".to_owned()));
            for (name, part) in [("tags", &put.tags), ("desired", &put.desired)] {
                compare_part(name, &Map::new(), part, false, &mut effects);
            }
            effects
        }
        Some(Op::DeleteDevice(_)) => vec!["skipped, because it doesn't exist".to_owned()],
        _ => vec!["fails, because it doesn't exist".to_owned()],
    }
}

fn of_existing(line: &Line, view: &DeviceView) -> Vec<String> {
    let is_outdated = |condition: &Condition| {
        condition.kind == Condition::TAG && *condition != Condition::tag(view.device.etag)
    };
    let outdated = || vec!["fails, because its ETag differs".to_owned()];
    let mut effects = Vec::new();
    for op in &line.ops[..line.ops.len() - usize::from(line.has_fallback())] {
        match op {
            Op::ImportDevice(import) if import.put.condition.kind == Condition::ABSENT => {
                return vec!["fails, because it exists".to_owned()];
            }
            Op::ImportDevice(import) if is_outdated(&import.put.condition) => return outdated(),
            Op::ImportDevice(import) => {
                compare_identity(import, view, &mut effects);
                let parts = [&import.put.tags[..], &import.put.desired[..], &import.reported[..]];
                compare_twin(&view.twin, parts, true, &mut effects);
            }
            Op::PatchTwin(patch) => {
                compare_twin(&view.twin, [&patch.tags[..], &patch.desired[..], &[]], false, &mut effects);
            }
            Op::DeleteDevice(delete) if is_outdated(&delete.condition) => return outdated(),
            _ => return Vec::new(),
        }
    }
    if effects.is_empty() {
        effects.push("unchanged".to_owned());
    }
    effects
}

fn compare_identity(import: &ImportDevice, view: &DeviceView, effects: &mut Vec<String>) {
    let old = &view.device.spec;
    let mut new = import.spec_after(old);
    if new.disabled != old.disabled {
        effects.push(if new.disabled { "disables" } else { "enables" }.to_owned());
    }
    if new.auth.kind == AuthKind::Sas as i32 {
        let auth = &mut new.auth;
        for (key, stored) in [
            (&mut auth.primary_key, &old.auth.primary_key),
            (&mut auth.secondary_key, &old.auth.secondary_key),
        ] {
            if key.is_empty() {
                key.clone_from(stored);
            }
        }
    }
    let texts = |spec: &DeviceSpec| {
        [
            ("authenticationType", spec.auth.kind.to_string()),
            ("primaryKey", spec.auth.primary_key.clone()),
            ("secondaryKey", spec.auth.secondary_key.clone()),
            ("primaryThumbprint", spec.auth.primary_thumbprint.clone()),
            ("secondaryThumbprint", spec.auth.secondary_thumbprint.clone()),
            ("statusReason", spec.status_reason.clone()),
            ("iotEdge", spec.edge.to_string()),
            ("deviceScope", spec.device_scope.clone()),
            ("parentScopes", spec.parent_scopes.join(" ")),
            ("managedBy", spec.managed_by.clone()),
        ]
    };
    for ((name, before), (_, after)) in texts(old).into_iter().zip(texts(&new)) {
        effects.extend(text_effect(name, &before, &after));
    }
    if !import.model_id.is_empty() {
        effects.extend(text_effect("modelId", &view.twin.model_id, &import.model_id));
    }
}

fn text_effect(name: &str, before: &str, after: &str) -> Option<String> {
    let verb = match (before, after) {
        _ if before == after => return None,
        ("", _) => "adds",
        (_, "") => "removes",
        _ => "changes",
    };
    Some(format!("{verb} {name}"))
}

/// `parts` are the tags, the desired and the reported properties of a line, as JSON text.
fn compare_twin(twin: &TwinRow, parts: [&[u8]; 3], replaces: bool, effects: &mut Vec<String>) {
    let document =
        |stored: &[u8]| Section::decode(stored).map(|section| section.document).unwrap_or_default();
    let [tags, desired, reported] = parts;
    compare_part("tags", &serde_json::from_slice(&twin.tags).unwrap_or_default(), tags, replaces, effects);
    compare_part("desired", &document(&twin.desired), desired, replaces, effects);
    compare_part("reported", &document(&twin.reported), reported, replaces, effects);
}

/// An empty text stands for a part that the line lacks.
fn compare_part(
    name: &str,
    old: &Map<String, Value>,
    text: &[u8],
    replaces: bool,
    effects: &mut Vec<String>,
) {
    if let Ok(given) = serde_json::from_slice::<Map<String, Value>>(text) {
        compare(name, old, &given, replaces, effects);
    }
}

fn compare(
    path: &str,
    old: &Map<String, Value>,
    given: &Map<String, Value>,
    replaces: bool,
    effects: &mut Vec<String>,
) {
    for name in old.keys().filter(|name| given.get(*name).map_or(replaces, Value::is_null)) {
        effects.push(format!("removes {path}.{}", shown(name)));
    }
    for (name, value) in given.iter().filter(|(_, value)| !value.is_null()) {
        let path = format!("{path}.{}", shown(name));
        match (old.get(name), value) {
            (Some(Value::Object(old)), Value::Object(given)) => compare(&path, old, given, replaces, effects),
            (None, Value::Object(given)) if !given.is_empty() => {
                compare(&path, &Map::new(), given, replaces, effects);
            }
            (None, _) => effects.push(format!("adds {path}")),
            (Some(old), _) if old != value => effects.push(format!("changes {path}")),
            (Some(_), _) => {}
        }
    }
}
