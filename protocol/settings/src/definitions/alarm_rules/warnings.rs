//! Finds valid alarm rules that can't fire, or that don't mean what they seem to mean. Releases have accepted them, so they
//! get a warning instead of an error.

use fleetline_query::Path;

use super::AlarmRule;

/// The system properties that only MQTT messages have.
const TOPIC_NAMES: [&str; 5] = ["$topic", "$clientId", "$qos", "$retain", "$responseTopic"];
/// The system properties that only the messages of devices have.
const DEVICE_NAMES: [&str; 4] =
    ["$connectionDeviceId", "$connectionModuleId", "$dt-subject", "$dt-dataschema"];

fn has_root(path: &Path, roots: &[&str]) -> bool {
    path.0.first().is_some_and(|root| roots.iter().any(|name| root.eq_ignore_ascii_case(name)))
}

impl AlarmRule {
    /// The filter of the MQTT topics that the rule reads. Without `topic` and `target`, a rule that names `$topic` reads all
    /// topics besides the devices.
    pub fn topic_filter(&self) -> Option<&str> {
        if !self.topic.is_empty() {
            return Some(&self.topic);
        }
        let when = self.mapping().parse_expression(&self.when).ok()??;
        let names_topic = when.paths().all().any(|path| has_root(path, &TOPIC_NAMES));
        (names_topic && self.target.trim().is_empty()).then_some("#")
    }

    /// The reasons why the rule may never raise or clear an alarm. Each starts with the name of a field.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (field, text) in [("when", &self.when), ("clear", &self.clear)] {
            let Ok(Some(condition)) = self.mapping().parse_expression(text) else { continue };
            let mut warn = |text: String| warnings.push(format!("{field}: {text}"));
            let logic = condition.logic();
            if logic.is_contradictory() {
                warn("the condition is never true".to_owned());
            }
            let paths = || logic.clauses().iter().flat_map(|clause| clause.paths());
            let named = |roots: &[&str]| paths().find(|path| has_root(path, roots));
            if !self.topic.is_empty() {
                if let Some(path) = named(&DEVICE_NAMES) {
                    warn(format!("the messages of MQTT topics have no {path}"));
                }
            } else if let Some(path) = named(&TOPIC_NAMES) {
                warn(if self.topic_filter().is_some() {
                    format!(
                        "{path} makes the rule read all topics, but miss most messages with QoS 0: set topic"
                    )
                } else {
                    format!("the messages of devices have no {path}: replace target with topic")
                });
            }
            // A rule on a property usually compares it with a string.
            let is_property = |path: &&Path| path.0.first().is_some_and(|root| !root.starts_with('$'));
            let may_be_meant = |path: &&Path| path.0.len() == 1 && text.contains(['\'', '"']);
            if let Some(path) = paths().filter(is_property).find(|path| !may_be_meant(path)) {
                let root = if has_root(path, &["tags", "properties"]) { "$twin" } else { "$body" };
                warn(format!("{path} is an application property of the message: do you mean {root}.{path}?"));
            }
        }
        if !self.each.trim().is_empty() && self.series.trim().is_empty() && self.time.trim().is_empty() {
            warnings.push("each: all items count as one sensor, so one item can clear the alarm of another: set series or time".to_owned());
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rule_that_cannot_fire_gets_a_warning() {
        for (rule, expected) in [
            (json!({ "when": "$body.t > 80", "clear": "$body.t < 75" }), ""),
            (json!({ "when": "level = 'high'" }), ""),
            (json!({ "when": "$topic[1] = 'a'", "topic": "tele/#" }), ""),
            (json!({ "when": "$body.t > 80 AND $body.t < 20" }), "when: the condition is never true"),
            (json!({ "when": "$body.t > 80", "clear": "t < 75" }), "clear: t is an application property"),
            (json!({ "when": "$item.t > 80", "each": "$body.all" }), "each: all items count as one sensor"),
            (json!({ "when": "tags.site = 'a'" }), "do you mean $twin.tags.site?"),
            (json!({ "when": "$topic[1] = 'a'" }), "when: $topic makes the rule read all topics"),
            (json!({ "when": "$qos = 1", "target": "tags.a = 1" }), "the messages of devices have no $qos"),
            (json!({ "when": "$dt-subject = 'a'", "topic": "#" }), "topics have no $dt-subject"),
        ] {
            let warnings = serde_json::from_value::<AlarmRule>(rule.clone()).unwrap().warnings();
            assert_eq!(warnings.len(), usize::from(!expected.is_empty()), "{rule}: {warnings:?}");
            assert!(warnings.concat().contains(expected), "{rule}: {warnings:?}");
        }
    }
}
