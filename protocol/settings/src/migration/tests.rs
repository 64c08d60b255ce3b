//! The steps, on stored settings and on hub files.

use super::*;
use crate::hub_file;
use crate::hub_file::apps::FUNCTION_APPS;

const MANAGE: &str = "streams/write";
const SEND: &str = "events/send/action";

/// Stored settings by name.
#[derive(Clone, Debug, Default, PartialEq)]
struct Hub(BTreeMap<String, Vec<u8>>);

impl Hub {
    fn old() -> Hub {
        let mut hub = Hub::default();
        hub.put(MQTT_BRIDGES.name, &bridges());
        hub.put(POLICIES.name, &policies());
        hub
    }

    fn migrated() -> Hub {
        let mut hub = Hub::old();
        hub.0.extend(hub.pending(3));
        hub
    }

    fn put(&mut self, name: &str, value: &Value) {
        self.0.insert(name.to_owned(), value.to_string().into_bytes());
    }

    fn stored(&self, name: &str) -> Vec<u8> {
        self.0.get(name).cloned().unwrap_or_default()
    }

    fn json(&self, name: &str) -> Value {
        object(&self.stored(name)).into()
    }

    fn pending(&self, level: u32) -> Vec<(String, Vec<u8>)> {
        pending(level, &|name| self.stored(name))
    }

    /// The section as the hub reads it, and the paths of its edits.
    fn read(&self, section: &str, mut value: Value) -> (Value, Vec<String>) {
        let edits = read_section(section, &mut value, &|name| self.stored(name));
        (value, edits.iter().map(|edit| format!("{}.{}", edit.name, edit.place)).collect())
    }
}

fn bridges() -> Value {
    json!({
        "empty": { "address": "mqtt://a:1", "clientId": "", "password": "secret" },
        "omitted": { "address": "mqtt://a:1" },
        "own": { "address": "mqtt://a:1", "clientId": "mine" },
    })
}

fn restricted(actions: &[&str]) -> Value {
    json!({ "rights": ["serviceConnect"], "streams": ["orders"], "actions": actions, "primaryKey": "secret" })
}

fn policies() -> Value {
    json!({
        "both": restricted(&[SEND, MANAGE]),
        "excluded": restricted(&[MANAGE, "!streams/write"]),
        "reader": restricted(&["events/read"]),
        "unrestricted": { "rights": ["serviceConnect", "manage"], "actions": [MANAGE] },
        "writer": restricted(&["events/read", MANAGE]),
    })
}

#[test]
fn a_hub_below_level_4_keeps_its_client_ids_and_gains_no_deletions() {
    let hub = Hub::migrated();
    let mut expected = bridges();
    expected["empty"]["clientId"] = json!("fleetline-empty");
    expected["omitted"]["clientId"] = json!("fleetline-omitted");
    assert_eq!(hub.json(MQTT_BRIDGES.name), expected);
    let mut expected = policies();
    expected["both"]["actions"] = json!([SEND]);
    expected["writer"]["actions"] = json!(["events/read", SEND]);
    assert_eq!(hub.json(POLICIES.name), expected);
}

#[test]
fn the_stored_form_of_the_record_is_pinned() {
    let expected = json!({
        "mqtt-bridges.empty.clientId": "",
        "mqtt-bridges.omitted.clientId": null,
        "policies.both.actions": [SEND, MANAGE],
        "policies.writer.actions": ["events/read", MANAGE],
    });
    assert_eq!(Hub::migrated().json("migrated"), expected);
    assert!(crate::find(MIGRATED).is_none());
}

/// Its bridges may have random IDs, and its policies may manage their streams on purpose.
#[test]
fn a_hub_that_has_reached_level_4_is_left_alone() {
    let hub = Hub::old();
    assert!(hub.pending(4).is_empty() && hub.pending(5).is_empty());
    assert_eq!(hub.read(MQTT_BRIDGES.name, bridges()), (bridges(), Vec::new()));
    assert_eq!(Hub::default().read(POLICIES.name, policies()), (policies(), Vec::new()));
}

#[test]
fn missing_and_unreadable_settings_are_not_written() {
    let mut hub = Hub::default();
    assert!(hub.pending(1).is_empty());
    hub.put(POLICIES.name, &json!([1]));
    hub.put(MQTT_BRIDGES.name, &json!({ "odd": 1 }));
    assert!(hub.pending(1).is_empty());
}

#[test]
fn a_crash_after_any_write_leads_to_the_same_settings() {
    let writes = Hub::old().pending(3);
    assert_eq!(writes.len(), 3);
    for done in 0..=writes.len() {
        let mut hub = Hub::old();
        hub.0.extend(writes[..done].iter().cloned());
        assert_eq!(hub.pending(3), writes[done..]);
    }
}

#[test]
fn an_old_file_undoes_no_step() {
    let hub = Hub::migrated();
    for (section, old, places) in [
        (MQTT_BRIDGES.name, bridges(), ["empty.clientId", "omitted.clientId"]),
        (POLICIES.name, policies(), ["both.actions[1]", "writer.actions[1]"]),
    ] {
        let (read, edits) = hub.read(section, old);
        assert_eq!(read, hub.json(section));
        assert_eq!(edits, places);
        assert_eq!(hub.read(section, read.clone()), (read, Vec::new()));
    }
}

#[test]
fn an_old_file_that_differs_from_the_hub_undoes_no_step() {
    let mut hub = Hub::migrated();
    let file = json!({ "writer": restricted(&[MANAGE]) });
    assert_eq!(hub.read(POLICIES.name, file.clone()).0["writer"]["actions"], json!([SEND]));
    hub.put(POLICIES.name, &json!({}));
    assert_eq!(hub.read(POLICIES.name, file).0["writer"]["actions"], json!([SEND]));
}

#[test]
fn deliberate_values_take_effect() {
    let mut hub = Hub::migrated();
    let is_kept = |hub: &Hub, section, file: Value| hub.read(section, file.clone()) == (file, Vec::new());
    assert!(is_kept(&hub, MQTT_BRIDGES.name, json!({ "omitted": { "clientId": "other" }, "new": {} })));
    let file = json!({
        "new": restricted(&[MANAGE]),
        "reader": restricted(&[MANAGE]),
        "writer": restricted(&[SEND, MANAGE]),
    });
    assert!(is_kept(&hub, POLICIES.name, file));
    hub.put(POLICIES.name, &policies());
    assert!(is_kept(&hub, POLICIES.name, policies()));
}

#[test]
fn the_removed_fields_of_function_apps_are_handed_to_their_service() {
    let settings =
        json!({ "FLEETLINE_COMPATIBILITY": "azure", "FLEETLINE_EVENT_HUB_NAME_FIRST": "true", "OWN": "x" });
    let file =
        json!({ "app": { "source": "a", "compatibility": "classic", "settings": settings }, "bare": null });
    let (read, edits) = Hub::default().read(FUNCTION_APPS.name, file);
    let former = json!({ "FLEETLINE_COMPATIBILITY": "classic", "FLEETLINE_EVENT_HUB_NAME_FIRST": "true" });
    let app = json!({ "source": "a", "settings": { "OWN": "x" }, FORMER_RULES: former });
    assert_eq!(read, json!({ "app": app, "bare": null }));
    assert_eq!(hub_file::checked_entry(&FUNCTION_APPS, "app", app).unwrap()[FORMER_RULES], former);
    assert_eq!(
        edits,
        [
            "app.settings.FLEETLINE_COMPATIBILITY",
            "app.settings.FLEETLINE_EVENT_HUB_NAME_FIRST",
            "app.compatibility"
        ]
    );
}

#[test]
fn each_step_names_a_section_that_it_can_change() {
    for step in STEPS {
        let section = hub_file::section(step.section).unwrap();
        if matches!(step.change, Change::Rewritten(_)) {
            assert!(
                hub_file::is_setting(section) && section.name == step.section && !step.field.contains('.')
            );
        }
    }
}
