//! Finds valid alarm rules that can't fire, or that miss alarms.
//!
//! A new or edited rule with a defect is refused. Releases have stored such rules, so they stay in use, and health reports them.

use fleetline_query::Path;
use serde::Deserialize;
use serde_json::Value;

use super::AlarmRule;
use crate::Problem;
use crate::form::join;

/// The system properties that only MQTT messages have.
const TOPIC_NAMES: [&str; 5] = ["$topic", "$clientId", "$qos", "$retain", "$responseTopic"];
/// The system properties that only the messages of devices have.
const DEVICE_NAMES: [&str; 4] =
    ["$connectionDeviceId", "$connectionModuleId", "$dt-subject", "$dt-dataschema"];
/// The starts of paths that have lost their `$twin.` or their `$`, each with the missing text.
const INCOMPLETE_ROOTS: [(&str, &str); 5] =
    [("tags", "$twin."), ("properties", "$twin."), ("twin", "$"), ("body", "$"), ("item", "$")];

fn has_root(path: &Path, roots: &[&str]) -> bool {
    path.0.first().is_some_and(|root| roots.iter().any(|name| root.eq_ignore_ascii_case(name)))
}

/// The start that a path such as `tags.site` lacks.
fn missing_start(path: &Path) -> Option<&'static str> {
    let found = INCOMPLETE_ROOTS.into_iter().find(|(root, _)| path.0.len() > 1 && has_root(path, &[*root]));
    found.map(|(_, start)| start)
}

impl AlarmRule {
    /// The filter of the MQTT topics that the rule reads. A stored rule that names `$topic` without `topic` and `target` reads all
    /// topics besides the devices.
    pub fn topic_filter(&self) -> Option<&str> {
        if !self.topic.is_empty() {
            return Some(&self.topic);
        }
        let when = self.mapping().parse_expression(&self.when).ok()??;
        let names_topic = when.paths().all().any(|path| has_root(path, &TOPIC_NAMES));
        (names_topic && self.target.trim().is_empty()).then_some("#")
    }

    /// The reasons why the rule misses alarms, or never clears them. The place of each is a field.
    pub fn defects(&self) -> Vec<Problem> {
        let mut found = Vec::new();
        for (field, text) in [("when", &self.when), ("clear", &self.clear)] {
            let Ok(Some(condition)) = self.mapping().parse_expression(text) else { continue };
            let mut add = |text: String| found.push(Problem::new(field, text));
            let logic = condition.logic();
            let paths = || logic.clauses().iter().flat_map(|clause| clause.paths());
            // With a constant `clear`, only an operator clears the alarm.
            if logic.is_contradictory() && (field == "when" || paths().next().is_some()) {
                add("the condition is never true".to_owned());
            }
            let named = |roots: &[&str]| paths().find(|path| has_root(path, roots));
            if !self.topic.is_empty() {
                if let Some(path) = named(&DEVICE_NAMES) {
                    add(format!("the messages of MQTT topics have no {path}"));
                }
            } else if let Some(path) = named(&TOPIC_NAMES) {
                add(if self.topic_filter().is_some() {
                    format!("without topic, a rule on {path} misses most messages with QoS 0: set topic")
                } else {
                    format!("the messages of devices have no {path}: replace target with topic")
                });
            }
            if let Some((path, start)) = paths().find_map(|path| Some((path, missing_start(path)?))) {
                add(format!("{path} is an application property of the message: do you mean {start}{path}?"));
            }
        }
        if !self.each.trim().is_empty() && self.series.trim().is_empty() && self.time.trim().is_empty() {
            let text = "all items count as one sensor, so one item can hide the alarm of another: set series or time";
            found.push(Problem::new("each", text));
        }
        found
    }

    /// Names the application properties that may be meant as fields of the body, which the hub can't know. Each text starts with
    /// the name of a field.
    pub fn warnings(&self) -> Vec<String> {
        let warning = |(field, text): (&str, &String)| {
            let condition = self.mapping().parse_expression(text).ok()??;
            let logic = condition.logic();
            let is_property = |path: &&Path| {
                path.0.first().is_some_and(|root| !root.starts_with('$')) && missing_start(path).is_none()
            };
            // A rule on a property usually compares it with a string.
            let may_be_meant = |path: &&Path| path.0.len() == 1 && text.contains(['\'', '"']);
            let paths = logic.clauses().iter().flat_map(|clause| clause.paths());
            let path = paths.filter(is_property).find(|path| !may_be_meant(path))?;
            Some(format!(
                "{field}: {path} is an application property of the message: do you mean $body.{path}?"
            ))
        };
        [("when", &self.when), ("clear", &self.clear)].into_iter().filter_map(warning).collect()
    }
}

fn typed(rule: &Value) -> Option<AlarmRule> {
    let mut rule = rule.clone();
    AlarmRule::SCHEMA.normalize(&mut rule);
    AlarmRule::deserialize(rule).ok()
}

/// Reports the defects of the rules that differ from the `stored` rules.
pub(super) fn check(rules: &Value, stored: &Value, out: &mut Vec<Problem>) {
    for (name, rule) in rules.as_object().into_iter().flatten() {
        let Some(rule) = typed(rule).filter(|rule| typed(&stored[name]).as_ref() != Some(rule)) else {
            continue;
        };
        let placed = |defect: Problem| Problem::new(&join(name, &defect.place), defect.text);
        out.extend(rule.defects().into_iter().map(placed));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::ALARM_RULES;
    use super::*;

    #[test]
    fn a_rule_that_misses_alarms_is_refused() {
        for (rule, expected) in [
            (json!({ "when": "$body.t > 80", "clear": "$body.t < 75" }), ""),
            (json!({ "when": "$body.t > 80", "clear": "false" }), ""),
            (json!({ "when": "level > 3" }), ""),
            (json!({ "when": "$topic[1] = 'a'", "topic": "tele/#" }), ""),
            (json!({ "when": "$item.t > 80", "each": "$body.all", "time": "$item.ts" }), ""),
            (json!({ "when": "$item.t > 80", "each": "$body.all" }), "r.each: all items count as one sensor"),
            (json!({ "when": "$body.t > 80 AND $body.t < 20" }), "r.when: the condition is never true"),
            (json!({ "when": "tags.site = 'a'" }), "do you mean $twin.tags.site?"),
            (json!({ "when": "body.t > 80" }), "do you mean $body.t?"),
            (json!({ "when": "$topic[1] = 'a'" }), "r.when: without topic, a rule on $topic misses"),
            (json!({ "when": "$qos = 1", "target": "tags.a = 1" }), "the messages of devices have no $qos"),
            (json!({ "when": "$dt-subject = 'a'", "topic": "#" }), "topics have no $dt-subject"),
        ] {
            let problems = ALARM_RULES.new_problems(&json!({ "r": rule }), &json!({}));
            let texts: Vec<String> = problems.iter().map(ToString::to_string).collect();
            assert_eq!(texts.len(), usize::from(!expected.is_empty()), "{rule}: {texts:?}");
            assert!(texts.concat().contains(expected), "{rule}: {texts:?}");
        }
    }

    #[test]
    fn a_stored_defect_blocks_only_edits_of_its_rule() {
        let stored = ALARM_RULES.to_json(br#"{"old": {"when": "$item.t > 80", "each": "$body.all"}}"#);
        assert_eq!(ALARM_RULES.defects(&stored)[0].place, "old.each");
        let mut rules =
            json!({ "old": { "when": "$item.t > 80", "each": "$body.all" }, "new": { "silentFor": 60 } });
        assert_eq!(ALARM_RULES.new_problems(&rules, &stored), []);
        rules["old"]["for"] = 60.into();
        assert_eq!(ALARM_RULES.new_problems(&rules, &stored).len(), 1);
    }

    #[test]
    fn a_name_that_may_be_a_field_of_the_body_gets_a_warning() {
        let warnings = |rule: Value| typed(&rule).unwrap().warnings().concat();
        assert_eq!(warnings(json!({ "when": "level = 'high'", "clear": "$body.t < 75" })), "");
        let expected = "clear: t is an application property of the message: do you mean $body.t?";
        assert_eq!(warnings(json!({ "when": "$body.t > 80", "clear": "t < 75" })), expected);
    }
}
