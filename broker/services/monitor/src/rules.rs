//! [`Rules`], the parsed alarm rules: which devices and topics they target, and how they read messages.
//!
//! Not here: validation (`protocol/settings`), and any state.

use std::collections::BTreeMap;
use std::error::Error;

use fleetline_devices::{DeviceView, json, search};
use fleetline_hub::viewer::Viewer;
use fleetline_query::{Filter, member_ignoring_case};
use fleetline_routes::readings::{Mapping, MappingOptions, Reading, Series};
use fleetline_settings::definitions::alarm_rules::{AlarmRule, RULES_MAX, Severity, parse_target};
use fleetline_topics::matching::matches;
use fleetline_types::partition_of_key;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::alarm::Truths;
use crate::condition::Condition;
use crate::topics;

/// The estimated memory of one level of a JSON object.
const OBJECT_BYTES: usize = 640;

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

/// The messages that a rule has read in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Count {
    /// The rule's [conditions](Rule::conditions). Other conditions start again at 0.
    pub(crate) conditions: u32,
    pub(crate) evaluated: u64,
    /// The messages that have said nothing about the rule.
    pub(crate) skipped: u64,
}

/// What a monitor reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    Devices,
    Topics,
}

impl Reach {
    pub(crate) fn is_read_by(self, rule: &AlarmRule) -> bool {
        match self {
            Reach::Devices => rule.topic.is_empty(),
            Reach::Topics => rule.topic_filter().is_some(),
        }
    }
}

/// The rules in the order of their names.
#[derive(Default)]
pub(crate) struct Rules {
    pub(crate) all: Vec<Rule>,
    /// Each mapping, with the threshold rules that use it.
    pub(crate) mappings: Vec<(Mapping, RuleSet)>,
    pub(crate) is_for_topics: bool,
    /// The rules that also read the devices outside their targets, because a change of tags can bring a device back.
    always_watching: RuleSet,
    /// The paths below `$twin` that the conditions read.
    twin_paths: Vec<Vec<String>>,
}

pub(crate) struct Rule {
    pub(crate) name: String,
    pub(crate) severity: Severity,
    pub(crate) description: String,
    pub(crate) test: Test,
    /// A hash of `when`, `clear` and the options of its readings.
    pub(crate) conditions: u32,
    /// A hash of `series`.
    pub(crate) keying: Option<u32>,
    version: RuleVersion,
    target: Option<Filter>,
    /// The filter of its topics.
    topic: String,
}

pub(crate) enum Test {
    Threshold(Box<Threshold>),
    Silence { duration_ms: u64, grace_ms: u64 },
}

pub(crate) struct Threshold {
    pub(crate) for_ms: u64,
    pub(crate) clear_for_ms: u64,
    pub(crate) when: Condition,
    pub(crate) clear: Option<Condition>,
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
    /// The rules that read its messages. They include `targets`.
    pub(crate) watched: RuleSet,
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
        reach: Reach,
    ) -> Rules {
        let is_for_topics = reach == Reach::Topics;
        let mut rules = Rules { is_for_topics, ..Rules::default() };
        let mut options: Vec<MappingOptions> = Vec::new();
        for (name, rule) in setting.iter().take(RULES_MAX).filter(|(_, rule)| reach.is_read_by(rule)) {
            let version = RuleVersion::of(rule, known.get(name), now_ms);
            if let Err(error) = rules.add(name, rule, version, &mut options) {
                tracing::warn!(rule = %name, %error, "ignoring an alarm rule that can't be parsed");
            }
        }
        rules
    }

    /// Ignores a rule of an unknown kind. `options` has those of each mapping.
    fn add(
        &mut self,
        name: &str,
        rule: &AlarmRule,
        version: RuleVersion,
        options: &mut Vec<MappingOptions>,
    ) -> Result<(), Box<dyn Error>> {
        let (own, target) = (rule.mapping(), parse_target(&rule.target)?);
        let ms = |seconds: u64| seconds.saturating_mul(1000);
        let test = match (own.parse_expression(&rule.when)?, rule.silent_for) {
            (Some(when), _) => {
                let clear = own.parse_expression(&rule.clear)?;
                if !options.contains(&own) {
                    self.mappings.push((Mapping::new(&own).map_err(|invalid| invalid.error)?, 0));
                    options.push(own.clone());
                }
                for (_, (_, users)) in
                    options.iter().zip(&mut self.mappings).filter(|(other, _)| **other == own)
                {
                    *users |= 1 << self.all.len();
                }
                self.twin_paths.extend(clear.iter().chain([&when]).flat_map(|it| it.paths().below("$twin")));
                let (when, clear) = (Condition::new(&when), clear.as_ref().map(Condition::new));
                let (for_ms, clear_for_ms) = (ms(rule.r#for), ms(rule.clear_for));
                if !when.reads_only_twin() && rule.target.to_ascii_lowercase().contains("tags") {
                    self.always_watching |= 1 << self.all.len();
                }
                Test::Threshold(Box::new(Threshold { for_ms, clear_for_ms, when, clear }))
            }
            (None, Some(seconds)) => {
                Test::Silence { duration_ms: ms(seconds), grace_ms: ms(rule.grace_seconds()) }
            }
            (None, None) => return Ok(()),
        };
        let MappingOptions { decode, each, series, time, .. } = &own;
        let mut conditions = format!("{}\0{}", rule.when, rule.clear);
        if decode.is_some() || [each, series, time].iter().any(|option| !option.is_empty()) {
            conditions += &json!([decode, each, series, time]).to_string();
        }
        self.all.push(Rule {
            name: name.to_owned(),
            severity: rule.severity,
            description: rule.description.clone(),
            test,
            conditions: hash(&conditions),
            keying: (!series.is_empty()).then(|| hash(series)),
            version,
            target,
            topic: rule.topic_filter().unwrap_or_default().to_owned(),
        });
        Ok(())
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

    pub(crate) fn thresholds(&self, set: RuleSet) -> impl Iterator<Item = (usize, &Threshold)> {
        self.of(set).filter_map(|(position, rule)| match &rule.test {
            Test::Threshold(threshold) => Some((position, &**threshold)),
            Test::Silence { .. } => None,
        })
    }

    pub(crate) fn read_topic(&self, topic: &str) -> bool {
        self.all.iter().any(|rule| matches(&rule.topic, topic))
    }

    /// The facts of the topic that this ID stands for.
    pub(crate) fn topic_facts(&self, id: &str) -> Facts {
        let topic = topics::topic_of(id).unwrap_or_default();
        let readers = self.all.iter().enumerate().filter(|(_, rule)| matches(&rule.topic, topic));
        let targets = readers.map(|(position, _)| 1 << position).sum();
        Facts { is_enabled: true, targets, watched: targets, ..Facts::default() }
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
        let watched = if is_enabled { targets | self.always_watching } else { 0 };
        let needs_twin = watched != 0 && !self.twin_paths.is_empty();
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
            watched,
            twin,
            twin_bytes,
        }
    }

    /// The facts for a trial, which starts in the past. A caller could guess a twin's secrets with conditions, so they can be hidden.
    pub(crate) fn trial_facts(&self, mut view: DeviceView, viewer: Viewer) -> Facts {
        viewer.redact_json_text(&mut view.twin.tags);
        let mut facts =
            Facts { last_message_ms: 0, session_ms: 0, status_changed_ms: 0, ..self.facts(&view) };
        facts.watched = facts.targets;
        if let Some(twin) = facts.twin.as_deref_mut() {
            *twin = viewer.json(twin.take());
        }
        facts
    }
}

impl Facts {
    pub(crate) fn is_target_of(&self, position: usize) -> bool {
        self.targets & (1 << position) != 0
    }

    /// When its silence began, or 0 if it has never been active.
    pub(crate) fn silent_since_ms(&self) -> u64 {
        if self.last_message_ms > 0 { self.last_message_ms } else { self.session_ms }
    }
}

impl RuleVersion {
    /// The known version, unless the rule has changed. Its description and severity don't count.
    fn of(rule: &AlarmRule, known: Option<&RuleVersion>, now_ms: u64) -> RuleVersion {
        let hash_of = |rule: &AlarmRule| hash(&serde_json::to_string(rule).unwrap_or_default());
        let mut essence = rule.clone();
        (essence.description, essence.severity) = Default::default();
        let (whole, essential) = (hash_of(rule), hash_of(&essence));
        // Release 0.4.0 stored the hash of the whole rule.
        let known = known.filter(|known| [whole, essential].contains(&known.hash));
        RuleVersion { hash: essential, since_ms: known.map_or(now_ms, |known| known.since_ms) }
    }
}

impl Rule {
    pub(crate) fn since_ms(&self) -> u64 {
        self.version.since_ms
    }
}

impl Threshold {
    pub(crate) fn has_memory(&self) -> bool {
        self.clear.iter().chain([&self.when]).any(|condition| condition.has_memory)
    }

    /// The results that outlast an incident. A field that only `clear` reads, such as a reset, counts for one incident.
    pub(crate) fn lasting(&self, mut truths: Truths) -> Truths {
        if let Some(clear) = self.clear.as_ref().filter(|_| !truths.clear.is_empty()) {
            let shared = clear.ids_with(|path| self.when.fields.contains(path));
            truths.clear.retain(|id| shared.contains(id));
        }
        truths
    }

    /// A twin belongs to the device, whichever sensor has sent the message.
    pub(crate) fn series_of(&self, reading: &Reading<'_>) -> Series {
        if self.when.reads_only_twin() { Series::default() } else { reading.series() }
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
