//! [`Rules`], the parsed alarm rules: which devices they target, and what a message means for each of them.
//!
//! Not here: validation (`protocol/settings`), and any state.

use std::collections::BTreeMap;

use fleetline_devices::{DeviceView, json, search};
use fleetline_hub::viewer::Viewer;
use fleetline_query::{Expression, Filter, InvalidQuery, Path, member_ignoring_case};
use fleetline_routes::conditions::{Inspected, is_message_field};
use fleetline_settings::definitions::alarm_rules::{
    AlarmRule, RULES_MAX, Severity, TEXT_BYTES_MAX, parse_condition, parse_target,
};
use fleetline_types::partition_of_key;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The estimated memory of one level of a JSON object.
const OBJECT_BYTES: usize = 640;

/// A value with more arrays and objects is left out of an alarm, because a deeply nested document can't be decoded again.
const CONTAINERS_MAX: usize = 8;

/// A bit for each rule.
pub(crate) type RuleSet = u128;
const _: () = assert!(RULES_MAX <= RuleSet::BITS as usize);

/// Since when a monitor knows a rule in its current form. No duration of the rule starts earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RuleVersion {
    hash: u32,
    since_ms: u64,
}

/// The rules in the order of their names.
#[derive(Default)]
pub(crate) struct Rules {
    pub(crate) all: Vec<Rule>,
    /// The paths below `$twin` that the conditions read.
    twin_paths: Vec<Vec<String>>,
}

pub(crate) struct Rule {
    pub(crate) name: String,
    pub(crate) severity: Severity,
    pub(crate) description: String,
    pub(crate) test: Test,
    /// A hash of `when` and `clear`.
    pub(crate) conditions: u32,
    version: RuleVersion,
    target: Option<Filter>,
}

pub(crate) enum Test {
    Threshold(Box<Threshold>),
    Silence { duration_ms: u64, grace_ms: u64 },
}

pub(crate) struct Threshold {
    pub(crate) for_ms: u64,
    pub(crate) clear_for_ms: u64,
    when: Condition,
    clear: Option<Condition>,
}

struct Condition {
    expression: Expression,
    /// The parts of the body and the application properties that it names.
    fields: Vec<Path>,
}

/// What a message says about a threshold. `None` means that it says nothing.
pub(crate) struct Verdict {
    pub(crate) holds: Option<bool>,
    pub(crate) clears: Option<bool>,
}

/// What the rules need to know about a registered device.
#[derive(Default)]
pub(crate) struct Facts {
    /// Anything earlier concerns a deleted device of the same name.
    pub(crate) created_ms: u64,
    /// The time of its last message, or 0.
    pub(crate) last_message_ms: u64,
    /// When it last connected or disconnected, or 0. Its silence counts from then if no message of it is known.
    pub(crate) session_ms: u64,
    pub(crate) is_enabled: bool,
    /// When it was last enabled or disabled, or 0. No duration starts earlier.
    pub(crate) status_changed_ms: u64,
    /// The rules that target it. A disabled device has none.
    pub(crate) targets: RuleSet,
    /// Only the values that conditions read.
    pub(crate) twin: Option<Box<Value>>,
    /// The estimated memory of `twin`.
    pub(crate) twin_bytes: usize,
}

impl Rules {
    /// `known` has the versions that were evaluated before. Other rules start at `now_ms`.
    pub(crate) fn new(
        setting: &BTreeMap<String, AlarmRule>,
        known: &BTreeMap<String, RuleVersion>,
        now_ms: u64,
    ) -> Rules {
        let mut rules = Rules::default();
        for (name, rule) in setting.iter().take(RULES_MAX) {
            let hash = hash(&serde_json::to_string(rule).unwrap_or_default());
            let version = known.get(name).copied().filter(|known| known.hash == hash);
            match Rule::new(name, rule, version.unwrap_or(RuleVersion { hash, since_ms: now_ms })) {
                Ok(rule) => rules.all.extend(rule),
                Err(error) => {
                    tracing::warn!(rule = %name, %error, "ignoring an alarm rule that can't be parsed")
                }
            }
        }
        for rule in &rules.all {
            let Test::Threshold(threshold) = &rule.test else { continue };
            for condition in threshold.clear.iter().chain([&threshold.when]) {
                rules.twin_paths.extend(condition.expression.paths().below("$twin"));
            }
        }
        rules
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn versions(&self) -> BTreeMap<String, RuleVersion> {
        self.all.iter().map(|rule| (rule.name.clone(), rule.version)).collect()
    }

    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.all.binary_search_by(|rule| rule.name.as_str().cmp(name)).ok()
    }

    /// The rules of a set, each with its position.
    pub(crate) fn of(&self, set: RuleSet) -> impl Iterator<Item = (usize, &Rule)> {
        self.all.iter().enumerate().filter(move |(position, _)| set & (1 << *position) != 0)
    }

    /// Whether a change of a twin can change the [`Facts`].
    pub(crate) fn read_twins(&self) -> bool {
        !self.twin_paths.is_empty() || self.all.iter().any(|rule| rule.target.is_some())
    }

    pub(crate) fn facts(&self, view: &DeviceView) -> Facts {
        let is_enabled = !view.device.spec.disabled;
        let mut targets: RuleSet = 0;
        for (position, rule) in self.all.iter().enumerate().filter(|_| is_enabled) {
            if rule.target.as_ref().is_none_or(|target| search::matches(target, view).unwrap_or(false)) {
                targets |= 1 << position;
            }
        }
        let needs_twin = targets != 0 && !self.twin_paths.is_empty();
        let twin = needs_twin.then(|| json::twin(view).ok()).flatten();
        let twin = twin.map(|twin| Box::new(excerpt(&twin, &self.twin_paths)));
        let twin_bytes = twin.as_deref().map_or(0, |twin| {
            let text = twin.to_string();
            text.len() + OBJECT_BYTES * text.matches('{').count()
        });
        Facts {
            created_ms: view.device.created_ms,
            last_message_ms: view.last_message_ms,
            session_ms: view.session.as_ref().map_or(0, |session| session.active_ms),
            is_enabled,
            status_changed_ms: view.device.status_changed_ms,
            targets,
            twin,
            twin_bytes,
        }
    }

    /// The facts for a trial, which starts in the past. A caller could guess a twin's secrets with conditions, so they can be hidden.
    pub(crate) fn trial_facts(&self, mut view: DeviceView, viewer: Viewer) -> Facts {
        viewer.redact_json_text(&mut view.twin.tags);
        let mut facts =
            Facts { last_message_ms: 0, session_ms: 0, status_changed_ms: 0, ..self.facts(&view) };
        if let Some(twin) = facts.twin.as_deref_mut() {
            *twin = viewer.json(twin.take());
        }
        facts
    }
}

impl Facts {
    /// When its silence began, or 0 if it has never been active.
    pub(crate) fn silent_since_ms(&self) -> u64 {
        if self.last_message_ms > 0 { self.last_message_ms } else { self.session_ms }
    }
}

impl Rule {
    /// `None` for a rule of an unknown kind.
    fn new(name: &str, rule: &AlarmRule, version: RuleVersion) -> Result<Option<Rule>, InvalidQuery> {
        let ms = |seconds: u64| seconds.saturating_mul(1000);
        let test = match (Condition::parse(&rule.when)?, rule.silent_for) {
            (Some(when), _) => {
                let clear = Condition::parse(&rule.clear)?;
                let (for_ms, clear_for_ms) = (ms(rule.r#for), ms(rule.clear_for));
                Test::Threshold(Box::new(Threshold { for_ms, clear_for_ms, when, clear }))
            }
            (None, Some(seconds)) => {
                Test::Silence { duration_ms: ms(seconds), grace_ms: ms(rule.grace_seconds()) }
            }
            (None, None) => return Ok(None),
        };
        Ok(Some(Rule {
            name: name.to_owned(),
            severity: rule.severity,
            description: rule.description.clone(),
            test,
            conditions: hash(&format!("{}\0{}", rule.when, rule.clear)),
            version,
            target: parse_target(&rule.target)?,
        }))
    }

    pub(crate) fn since_ms(&self) -> u64 {
        self.version.since_ms
    }
}

impl Threshold {
    /// `clear` can be true for any readable message. Like `when`, it is false only for a message with one of its fields.
    pub(crate) fn verdict(&self, message: &Inspected<'_>) -> Verdict {
        let holds = if self.when.concerns(message) { message.test(&self.when.expression) } else { None };
        let clears = match &self.clear {
            _ if holds == Some(true) => Some(false),
            Some(clear) => {
                message.test(&clear.expression).filter(|clears| *clears || clear.concerns(message))
            }
            None => holds.map(|holds| !holds),
        };
        Verdict { holds, clears }
    }

    /// The fields that `when` names, as far as they fit into an alarm.
    pub(crate) fn values(&self, message: &Inspected<'_>) -> Map<String, Value> {
        let (mut values, mut room) = (Map::new(), TEXT_BYTES_MAX);
        for path in &self.when.fields {
            let Some(value) = message.field(path) else { continue };
            let (name, text) = (path.to_string(), value.to_string());
            if let Some(rest) = room.checked_sub(name.len() + text.len())
                && (value.is_string() || text.matches(['[', '{']).count() <= CONTAINERS_MAX)
            {
                room = rest;
                values.insert(name, value.into_owned());
            }
        }
        values
    }
}

impl Condition {
    fn parse(text: &str) -> Result<Option<Condition>, InvalidQuery> {
        let Some(expression) = parse_condition(text)? else { return Ok(None) };
        let mut fields: Vec<Path> = Vec::new();
        for path in expression.paths().all().filter(|path| is_message_field(path)) {
            if !fields.contains(path) {
                fields.push(path.clone());
            }
        }
        Ok(Some(Condition { expression, fields }))
    }

    fn concerns(&self, message: &Inspected<'_>) -> bool {
        self.fields.is_empty() || self.fields.iter().any(|path| message.field(path).is_some())
    }
}

/// A hash that is the same in every release.
fn hash(text: &str) -> u32 {
    partition_of_key(text.as_bytes(), u32::MAX).0
}

/// A twin with only the values at these paths.
fn excerpt(twin: &Value, paths: &[Vec<String>]) -> Value {
    let mut excerpt = Value::Null;
    for path in paths {
        let Some(value) = path.iter().try_fold(twin, |value, name| member_ignoring_case(value, name)) else {
            continue;
        };
        // Every level is an object in the twin, so it is an object or missing here.
        *path.iter().fold(&mut excerpt, |place, name| &mut place[name.as_str()]) = value.clone();
    }
    excerpt
}
