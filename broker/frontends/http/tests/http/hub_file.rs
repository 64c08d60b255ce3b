//! Planning, applying and exporting a hub file, with settings, streams, devices and modules.

use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::DeviceKey;
use fleetline_http_front::{HubFileApi, HubFileOptions, StreamsApi};
use fleetline_hub::cluster::{Cluster, MemoryRoom};
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::memory::Fate;
use fleetline_runtime::ownership::LEASE;
use fleetline_settings::hub_file::{ExportPage, Report};
use fleetline_settings::migration;
use fleetline_types::{NodeId, PartitionId};
use serde_json::{Value, json};

use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

pub fn world() -> World {
    let mut world = World::new();
    let discards = world.discards();
    let mounts = &mut Arc::get_mut(&mut world.context).unwrap().mounts;
    mounts.push(StreamsApi::new(world.hub.node(1), discards.clone()));
    mounts.push(HubFileApi::new(world.hub.node(1), Vec::new(), discards, HubFileOptions::default()));
    world
}

async fn post(world: &World, path: &str, body: Value) -> Report {
    let reply = world.owner("POST", path, &[], &body.to_string()).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    serde_json::from_value(reply.json()).unwrap()
}

/// Applies a valid file, and returns its changes as lines.
async fn apply(world: &World, sections: Value, prune: bool) -> Vec<String> {
    let report = post(world, "/hub/apply", json!({ "sections": sections, "prune": prune })).await;
    assert_eq!((report.problems, report.failure), (Vec::new(), None));
    report
        .changes
        .iter()
        .map(|change| format!("{:?} {} {}", change.action, change.section, change.name))
        .collect()
}

async fn export(world: &World) -> Value {
    let (mut all, mut next) = (Value::Null, Some(String::new()));
    while let Some(from) = next {
        let reply = world.owner("GET", &format!("/hub/export?secrets=true&from={from}"), &[], "").await;
        let page: ExportPage = serde_json::from_value(reply.json()).unwrap();
        for (section, entries) in &page.sections {
            for (name, entry) in entries.as_object().unwrap() {
                all[section][name] = entry.clone();
            }
        }
        next = page.next;
    }
    all
}

fn plant() -> Value {
    json!({
        "streams": { "Alarms": { "partitions": 1 } },
        "policies": { "reader": { "rights": ["registryRead"] } },
        "routing": {
            "routes": [{ "name": "hot", "endpointNames": ["copy"] }],
            "endpoints": { "copy": { "kind": "stream", "stream": "alarms" } },
        },
        "devices": { "a-leaf": { "parent": "gateway", "primaryKey": DEVICE_KEY, "tags": { "site": 1 } }, "gateway": { "edge": true } },
        "modules": { "a-leaf/m": null, "gateway/$edgeAgent": { "desired": { "x": 1 } } },
    })
}

#[tokio::test]
async fn a_plan_and_a_second_apply_change_nothing() {
    let world = world();
    let empty = export(&world).await;
    let plan = post(&world, "/hub/plan", json!({ "sections": plant() })).await;
    assert!(!json!(plan).to_string().contains(DEVICE_KEY));
    assert_eq!((plan.changes.len(), export(&world).await), (8, empty));
    assert_eq!(apply(&world, plant(), false).await.len(), 8);
    let again = post(&world, "/hub/apply", json!({ "sections": plant(), "prune": true })).await;
    assert_eq!(again, Report { unchanged: 8, ..Report::default() });
    assert_eq!(export(&world).await["devices"]["a-leaf"]["parent"], "gateway");
}

#[tokio::test]
async fn every_problem_has_its_path_and_nothing_is_written() {
    let world = world();
    let empty = export(&world).await;
    let mut file = plant();
    file["streams"] = json!({ "other": {}, "OTHER": {} });
    file["devices"]["gateway"] = json!({ "primaryKey": "?", "tags": { "a.b": 1 } });
    file["devices"]["loop"] = json!({ "edge": true, "parent": "loop" });
    file["modules"] = json!({ "nobody/m": {} });
    let report = post(&world, "/hub/apply", json!({ "sections": file })).await;
    let places: Vec<_> = report
        .problems
        .iter()
        .map(|found| format!("{}:{}:{}", found.section, found.name, found.place))
        .collect();
    let expected = [
        "streams:other:",
        "routing::endpoints.copy.stream",
        "devices:a-leaf:parent",
        "devices:gateway:primaryKey",
        "devices:gateway:tags",
        "devices:loop:parent",
        "modules:nobody/m:",
    ];
    assert_eq!(places, expected);
    assert_eq!(export(&world).await, empty);
}

#[tokio::test]
async fn pruning_spares_what_somebody_else_has_created() {
    let world = world();
    world.add_device("gateway").await;
    apply(&world, plant(), false).await;
    post(&world, "/hub/apply", json!({ "sections": { "devices": { "foreign": {} } }, "owner": "other" }))
        .await;
    world.owner("DELETE", "/devices/a-leaf", &[], "").await;
    world.add_device("a-leaf").await;
    let policies = world.owner("GET", "/hub/settings/policies", &[], "").await.json();
    for value in [json!({ "iothubowner": policies["iothubowner"] }), policies] {
        assert_eq!(
            world.owner("PUT", "/hub/settings/policies", &["If-Match: *"], &value.to_string()).await.status,
            204
        );
    }
    let report = post(&world, "/hub/apply", json!({ "sections": {} })).await;
    assert_eq!((report.kept.len(), report.changes.len()), (3, 0));
    let report =
        post(&world, "/hub/apply", json!({ "sections": { "routing": plant()["routing"] }, "prune": true }))
            .await;
    assert!(report.problems[0].text.contains("still in use"));
    let pruned = apply(&world, json!({}), true).await;
    assert_eq!(
        pruned,
        ["Delete routing endpoints.copy", "Delete routing routes.hot", "Delete streams alarms"]
    );
    assert_eq!(export(&world).await["devices"].as_object().unwrap().len(), 3);
}

#[tokio::test]
async fn omitted_keys_status_and_tags_keep_their_values() {
    let world = world();
    world.add_device("d").await;
    world.disable("d").await;
    apply(&world, json!({ "devices": { "d": { "tags": { "a": 1, "b": 2 } } } }), false).await;
    apply(
        &world,
        json!({ "devices": { "d": { "secondaryKey": POLICY_KEY, "tags": { "b": null } } } }),
        false,
    )
    .await;
    let expected = json!({
        "authentication": "sas", "primaryKey": DEVICE_KEY, "secondaryKey": POLICY_KEY, "status": "disabled", "tags": { "a": 1 },
    });
    assert_eq!(export(&world).await["devices"]["d"], expected);
}

#[tokio::test(start_paused = true)]
async fn concurrent_applies_take_over_an_abandoned_lease_and_make_each_change_once() {
    let world = world();
    LEASE.upsert(&*world.node, PartitionId(0), "", &1).await.unwrap();
    let (one, other) = tokio::join!(apply(&world, plant(), false), apply(&world, plant(), false));
    assert_eq!((one.len().min(other.len()), one.len().max(other.len())), (0, 8));
    // The system module belongs to its device.
    assert_eq!(apply(&world, json!({}), true).await.len(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_file_is_refused_once_its_key_is_revoked() {
    let world = world();
    let set_keys = |key: &str| {
        world.hub.set(|settings| {
            let owner = settings.policies.get_mut("iothubowner").unwrap();
            (owner.primary_key, owner.secondary_key) = (key.to_owned(), key.to_owned());
        });
    };
    LEASE.upsert(&*world.node, PartitionId(0), "", &1).await.unwrap();
    let body = json!({ "sections": { "devices": { "late": null } } }).to_string();
    let mut waiting = Box::pin(world.owner("POST", "/hub/apply", &[], &body));
    assert!(tokio::time::timeout(Duration::from_secs(10), &mut waiting).await.is_err());
    set_keys(DEVICE_KEY);
    assert_eq!(waiting.await.status, 401);
    set_keys(POLICY_KEY);
    assert!(export(&world).await["devices"].is_null());
}

#[tokio::test(start_paused = true)]
async fn a_running_file_does_not_undo_the_revocation_of_its_key() {
    let world = world();
    let before = world.owner("GET", "/hub/settings/policies", &[], "").await.json();
    let sections = json!({
        "streams": { "alarms": { "partitions": 1 } },
        "policies": { "iothubowner": before["iothubowner"], "reader": { "rights": ["registryRead"] } },
    });
    // The first change takes the lease. The second claims the stream, before the policies are stored.
    world.hub.asks.next(Fate::done());
    let claim = world.hub.asks.hold(Fate::done());
    let mut running = Box::pin(post(&world, "/hub/apply", json!({ "sections": sections })));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut running).await.is_err());
    assert!(world.hub.settings().streams().get("alarms").is_some());
    assert!(!world.hub.settings().policies.contains_key("reader"));

    world.hub.put("policies", before.to_string().replace(POLICY_KEY, DEVICE_KEY));
    drop(claim);
    let report = running.await;
    assert_eq!(world.hub.settings().policies["iothubowner"].primary_key, DEVICE_KEY);
    let failure = report.failure.unwrap();
    assert_eq!((failure.section.as_str(), failure.is_transient), ("policies", false));
    assert!(failure.text.contains("the caller is not known"), "{failure:?}");
}

#[tokio::test(start_paused = true)]
async fn a_running_file_stops_when_its_key_address_or_permission_is_revoked() {
    let policies = world().owner("GET", "/hub/settings/policies", &[], "").await.json();
    let mut reduced = policies.clone();
    reduced["iothubowner"]["actions"] = json!(["!twins/write"]);
    let reduced = String::from_utf8(migration::todays_form("policies", &reduced)).unwrap();
    let denied = json!({ "ipRules": [{ "mask": "0.0.0.0/0", "allow": false }] });
    for (setting, revoked, cause) in [
        ("policies", policies.to_string().replace(POLICY_KEY, DEVICE_KEY), "the caller is not known"),
        ("access", denied.to_string(), "the caller is not known"),
        ("policies", reduced, "permissions have changed"),
    ] {
        let world = world();
        let sections = json!({ "streams": { "alarms": { "partitions": 1 } }, "devices": { "late": null } });
        world.hub.asks.next(Fate::done());
        let claim = world.hub.asks.hold(Fate::done());
        let mut running = Box::pin(post(&world, "/hub/apply", json!({ "sections": sections })));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut running).await.is_err());
        world.hub.put(setting, revoked);
        drop(claim);
        let report = running.await;
        let failure = report.failure.unwrap();
        assert_eq!((report.changes.len(), failure.name.as_str()), (1, "late"));
        assert!(failure.text.contains(cause), "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_file_stops_when_its_node_loses_the_settings_lease() {
    let mut world = World::new();
    // Each handle of a node has its own settings lease.
    let api = HubFileApi::new(world.node.clone(), Vec::new(), world.discards(), HubFileOptions::default());
    Arc::get_mut(&mut world.context).unwrap().mounts.push(api);
    let sections = json!({ "streams": { "alarms": { "partitions": 1 } }, "devices": { "late": null } });
    world.hub.asks.next(Fate::done());
    let claim = world.hub.asks.hold(Fate::done());
    let mut running = Box::pin(post(&world, "/hub/apply", json!({ "sections": sections })));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut running).await.is_err());

    world.node.set_lease(LeaseState::Lost);
    drop(claim);
    let report = running.await;
    let failure = report.failure.unwrap();
    assert_eq!((report.changes.len(), failure.name.as_str(), failure.is_transient), (1, "late", true));
    assert!(failure.text.contains("the control group"), "{failure:?}");

    world.node.set_lease(LeaseState::Held);
    assert_eq!(apply(&world, sections, false).await, ["Create devices late"]);
}

#[tokio::test]
async fn a_file_continues_after_it_has_replaced_its_own_key() {
    let world = world();
    let before = world.owner("GET", "/hub/settings/policies", &[], "").await.json();
    let mut owner = before["iothubowner"].clone();
    (owner["primaryKey"], owner["secondaryKey"]) = (DEVICE_KEY.into(), DEVICE_KEY.into());
    let sections = json!({ "policies": { "iothubowner": owner }, "devices": { "late": null } });
    assert_eq!(apply(&world, sections, false).await, ["Update policies iothubowner", "Create devices late"]);
}

#[tokio::test]
async fn an_export_of_several_pages_has_every_device() {
    let world = world();
    let desired: Value = (0..7).map(|number| (format!("p{number}"), "x".repeat(4000))).collect();
    let devices: Value =
        (0..40).map(|number| (format!("d{number}"), json!({ "desired": desired }))).collect();
    apply(&world, json!({ "devices": devices }), false).await;
    assert!(world.owner("GET", "/hub/export", &[], "").await.json()["next"].is_string());
    assert_eq!(export(&world).await["devices"].as_object().unwrap().len(), 40);
}

#[tokio::test]
async fn a_file_needs_the_actions_of_its_sections() {
    let world = world();
    let policy = json!({ "rights": ["registryWrite", "serviceConnect", "manage"], "actions": ["!twins/write"], "primaryKey": POLICY_KEY });
    apply(&world, json!({ "policies": { "limited": policy } }), false).await;
    let body = json!({ "sections": plant() }).to_string();
    assert_eq!(
        world.request(&world.policy("limited"), "POST", "/hub/apply", &[], body.as_bytes()).await.status,
        403
    );
}

#[tokio::test]
async fn an_omitted_retention_stays() {
    let world = world();
    let mut stream =
        json!({ "partitions": 1, "retentionMs": 5000, "retentionBytes": 1 << 30, "keepAll": true });
    apply(&world, json!({ "streams": { "s": stream } }), false).await;
    assert!(apply(&world, json!({ "streams": { "s": null } }), false).await.is_empty());
    apply(&world, json!({ "streams": { "s": { "retentionMs": 9000 } } }), false).await;
    stream["retentionMs"] = json!(9000);
    assert_eq!(export(&world).await["streams"]["s"], stream);
    apply(&world, json!({ "streams": { "s": { "keepAll": false } } }), false).await;
    stream.as_object_mut().unwrap().remove("keepAll");
    assert_eq!(export(&world).await["streams"]["s"], stream);
}

#[tokio::test]
async fn a_device_with_foreign_modules_or_children_is_not_pruned() {
    let world = world();
    apply(&world, plant(), false).await;
    assert_eq!(world.owner("PUT", "/devices/a-leaf/modules/own", &[], "{}").await.status, 200);
    let child = json!({ "devices": { "child": { "parent": "gateway" } } });
    post(&world, "/hub/apply", json!({ "sections": child, "owner": "other" })).await;
    let before = export(&world).await;
    let report = post(&world, "/hub/apply", json!({ "sections": {}, "prune": true })).await;
    let [modules, children] = &report.problems[..] else { panic!("{report:?}") };
    assert!(modules.name == "a-leaf" && modules.text.contains("(a-leaf/own)"), "{modules:?}");
    assert!(children.name == "gateway" && children.text.contains("such as child"), "{children:?}");
    assert_eq!(export(&world).await, before);

    world.owner("DELETE", "/devices/a-leaf/modules/own", &[], "").await;
    let pruned = apply(&world, json!({ "devices": { "child": { "parent": "" } } }), true).await;
    for line in ["Delete modules a-leaf/m", "Delete devices a-leaf", "Delete devices gateway"] {
        assert!(pruned.iter().any(|found| found == line), "{pruned:?}");
    }
}

#[tokio::test]
async fn an_entry_of_several_owners_is_pruned_by_the_last_owner() {
    for order in [["a", "b"], ["b", "a"]] {
        let world = world();
        for owner in ["a", "b"] {
            post(&world, "/hub/apply", json!({ "sections": plant(), "owner": owner })).await;
        }
        for (owner, deleted) in order.into_iter().zip([0, 7]) {
            let report =
                post(&world, "/hub/apply", json!({ "sections": {}, "owner": owner, "prune": true })).await;
            assert_eq!(report.changes.len(), deleted, "{report:?}");
        }
    }
}

#[tokio::test]
async fn a_gateway_is_demoted_only_after_its_children_have_left() {
    let world = world();
    let tree = json!({ "a": { "edge": true }, "b": { "edge": true, "parent": "a" }, "c": { "parent": "b" } });
    apply(&world, json!({ "devices": tree }), false).await;
    for (devices, cause) in [
        (json!({ "a": { "edge": false } }), "such as b"),
        (json!({ "a": { "edge": false }, "b": {} }), "such as b"),
        (json!({ "a": { "parent": "b" }, "b": {} }), "form a cycle"),
    ] {
        let report = post(&world, "/hub/apply", json!({ "sections": { "devices": devices } })).await;
        assert!(report.problems[0].text.contains(cause), "{report:?}");
    }
    let plain = json!({ "edge": false, "parent": "" });
    assert_eq!(
        apply(&world, json!({ "devices": { "a": plain, "b": plain, "c": plain } }), false).await.len(),
        3
    );
    apply(&world, json!({ "devices": { "a": { "edge": true }, "b": { "edge": true } } }), false).await;
    assert!(!export(&world).await["devices"].to_string().contains("parent"));
}

#[tokio::test]
async fn only_an_explicit_value_resets_edge_or_parent() {
    let world = world();
    apply(&world, json!({ "devices": { "a": { "edge": true }, "b": { "parent": "a" } } }), false).await;
    assert_eq!(apply(&world, json!({ "devices": { "a": {}, "b": {} } }), false).await.len(), 0);
    let plain = json!({ "devices": { "a": { "edge": false }, "b": { "parent": "" } } });
    let report = post(&world, "/hub/plan", json!({ "sections": plain })).await;
    let mut places: Vec<&str> =
        report.changes.iter().flat_map(|change| &change.fields).map(|field| field.place.as_str()).collect();
    places.sort_unstable();
    assert_eq!(places, ["edge", "parent"]);
    apply(&world, plain, false).await;
    let [a, b] = ["a", "b"].map(|id| world.hub.view(&DeviceKey::device(id)).device);
    assert!(!a.spec.edge && b.parents().is_empty());
}

#[tokio::test]
async fn empty_lists_of_a_verbatim_setting_do_not_change_the_export() {
    let world = world();
    apply(&world, json!({ "signalr": { "accessKeys": { "primary": POLICY_KEY } } }), false).await;
    let before = export(&world).await;
    apply(&world, json!({ "signalr": { "bridges": [], "hubs": {} } }), false).await;
    assert_eq!(export(&world).await, before);
}

#[tokio::test]
async fn taking_rights_from_the_owner_policy_gets_a_warning() {
    let policies =
        json!({ "admin": { "rights": ["manage"] }, "iothubowner": { "rights": ["registryRead"] } });
    let body = json!({ "sections": { "policies": policies } }).to_string();
    let report = world().owner("POST", "/hub/plan", &[], &body).await.json();
    assert!(report["warnings"].to_string().contains("iothubowner loses rights"), "{report}");
}

#[tokio::test]
async fn a_new_short_key_is_a_problem_unless_the_request_allows_it() {
    let sections = json!({
        "policies": { "app": { "rights": ["serviceConnect"], "primaryKey": "AA==" } },
        "devices": { "d": { "primaryKey": "AA==" } },
    });
    let world = world();
    let report = post(&world, "/hub/plan", json!({ "sections": sections })).await;
    for text in ["at least 16 bytes", "--allow-short-keys"] {
        assert_eq!(format!("{:?}", report.problems).matches(text).count(), 2, "{report:?}");
    }
    let report = post(&world, "/hub/apply", json!({ "sections": sections, "allowShortKeys": true })).await;
    assert_eq!((report.changes.len(), report.problems, report.failure), (2, Vec::new(), None));
    assert_eq!(world.hub.view(&DeviceKey::device("d")).device.spec.auth.primary_key, "AA==");
    assert_eq!(apply(&world, sections, false).await, [""; 0]);
}

#[tokio::test]
async fn a_comment_in_a_setting_is_no_difference() {
    let world = world();
    let mut sections = plant();
    apply(&world, sections.clone(), false).await;
    sections["routing"]["routes"][0]["description"] = "for billing".into();
    let body = json!({ "sections": sections }).to_string();
    let report = world.owner("POST", "/hub/apply", &[], &body).await.json();
    assert!(report["warnings"][0].is_null() && report["problems"][0].is_null(), "{report}");
    assert_eq!(apply(&world, sections, false).await, [""; 0]);
}

#[tokio::test]
async fn a_claim_can_name_a_policy_of_the_same_file() {
    let world = world();
    let mut sections = plant();
    for (policy, problems) in [("raeder", 1), ("reader", 0)] {
        sections["oidc"] = json!({ "issuer": "https://login.test", "clientId": "c", "people": { "policies": { "staff": policy } } });
        assert_eq!(
            post(&world, "/hub/apply", json!({ "sections": sections })).await.problems.len(),
            problems
        );
    }
}

#[tokio::test]
async fn a_mounted_route_refuses_an_unknown_parameter_after_authorization() {
    let world = world();
    let target = "/hub/export?secret=true";
    assert!(world.owner("GET", target, &[], "").await.error_text().contains("do you mean secrets?"));
    assert_eq!(world.request(&world.policy("device"), "GET", target, &[], b"").await.status, 401);
}

#[tokio::test]
async fn an_export_has_no_firmware_offers_and_no_credentials_in_urls() {
    let world = world();
    let offer = json!({ "id": 7, "url": "https://hub.example/updates/7/d?sig=1.hunter2" });
    let sections = json!({
        "routing": { "endpoints": { "db": { "kind": "influxdb", "url": "http://db.test/write?db=a&p=hunter2" } } },
        "devices": { "d": { "desired": { "update": offer, "interval": 5 } } },
    });
    apply(&world, sections, false).await;
    let page = world.owner("GET", "/hub/export", &[], "").await.json();
    assert!(!page.to_string().contains("hunter2"), "{page}");
    assert_eq!(page["sections"]["devices"]["d"]["desired"], json!({ "interval": 5 }));
    assert_eq!(apply(&world, page["sections"].clone(), false).await, [""; 0]);
    assert_eq!(
        export(&world).await["routing"]["endpoints"]["db"]["url"],
        "http://db.test/write?db=a&p=hunter2"
    );
}

/// A hub whose policy `vendor` and device `old` were not created by a file, and a file that lists them.
async fn existing_hub() -> (World, Value) {
    let world = world();
    world.add_device("old").await;
    let mut policies = world.owner("GET", "/hub/settings/policies", &[], "").await.json();
    policies["vendor"] =
        json!({ "rights": ["registryRead"], "primaryKey": POLICY_KEY, "secondaryKey": DEVICE_KEY });
    let put = world.owner("PUT", "/hub/settings/policies", &["If-Match: *"], &policies.to_string()).await;
    assert_eq!(put.status, 204, "{put:?}");
    (world, json!({ "policies": { "vendor": { "rights": ["registryRead"] } }, "devices": { "old": {} } }))
}

/// Applies a valid file with these switches, and returns the paths of its leftovers.
async fn leftovers(world: &World, sections: &Value, owner: &str, switches: &[&str]) -> Vec<String> {
    let mut body = json!({ "sections": sections, "owner": owner });
    for switch in switches {
        body[*switch] = json!(true);
    }
    let reply = world.owner("POST", "/hub/apply", &[], &body.to_string()).await.json();
    assert!(reply["problems"] == json!([]) && reply["failure"].is_null(), "{reply}");
    let warnings = reply["warnings"].as_array().unwrap().iter();
    let paths = warnings.filter_map(|text| text.as_str()?.split_once(" is no longer in the file"));
    let paths: Vec<String> = paths.map(|(path, _)| path.to_owned()).collect();
    assert_eq!(reply["leftovers"], paths.len());
    paths
}

/// Whether the policy and the device of [`existing_hub`] exist.
async fn existing(world: &World) -> [bool; 2] {
    let all = export(world).await;
    [all["policies"]["vendor"].is_object(), all["devices"]["old"].is_object()]
}

#[tokio::test]
async fn dropped_entries_are_named_until_they_are_removed_or_forgotten() {
    for (switches, stay) in [(["prune", "adopt"], false), (["prune", "forget"], true)] {
        let (world, file) = existing_hub().await;
        assert_eq!(leftovers(&world, &file, "a", &[]).await, [""; 0]);
        for switches in [&[][..], &["prune"][..], &["adopt"][..]] {
            assert_eq!(
                leftovers(&world, &json!({}), "a", switches).await,
                ["policies.vendor", "devices.old"]
            );
        }
        assert_eq!(existing(&world).await, [true; 2]);
        assert_eq!(leftovers(&world, &json!({}), "a", &switches).await, [""; 0]);
        assert_eq!(leftovers(&world, &json!({}), "a", &["prune"]).await, [""; 0]);
        assert_eq!(existing(&world).await, [stay; 2]);
    }
}

#[tokio::test]
async fn an_adopted_entry_is_pruned_by_the_last_owner_that_lists_it() {
    let (world, file) = existing_hub().await;
    leftovers(&world, &file, "a", &[]).await;
    leftovers(&world, &file, "b", &["adopt"]).await;
    for (owner, stay) in [("b", true), ("a", false)] {
        assert_eq!(leftovers(&world, &json!({}), owner, &["prune"]).await, [""; 0]);
        assert_eq!(existing(&world).await, [stay; 2]);
    }
}

#[tokio::test]
async fn the_owner_policy_is_never_adopted() {
    let (world, _) = existing_hub().await;
    let file = json!({ "policies": { "iothubowner": export(&world).await["policies"]["iothubowner"] } });
    leftovers(&world, &file, "a", &["adopt"]).await;
    assert_eq!(leftovers(&world, &json!({}), "a", &["prune", "adopt"]).await, ["policies.iothubowner"]);
}

#[tokio::test]
async fn dropped_values_are_named_and_removed_on_request() {
    let (world, _) = existing_hub().await;
    let oidc = json!({ "issuer": "https://login.test", "clientId": "c", "people": { "roles": { "staff": "owner" } } });
    let file = json!({ "oidc": oidc, "devices": { "old": { "tags": { "own": 1, "shared": 2 } } } });
    leftovers(&world, &file, "a", &[]).await;
    leftovers(&world, &json!({ "devices": { "old": { "tags": { "shared": 2 } } } }), "b", &[]).await;
    let file = json!({ "devices": { "old": null } });
    assert_eq!(
        leftovers(&world, &file, "a", &["prune"]).await,
        ["oidc.clientId", "oidc.issuer", "oidc.people", "devices.old.tags.own"]
    );
    assert_eq!(export(&world).await["oidc"]["issuer"], "https://login.test");
    assert_eq!(leftovers(&world, &file, "a", &["prune", "adopt"]).await, [""; 0]);
    let all = export(&world).await;
    assert_eq!((&all["oidc"], &all["devices"]["old"]["tags"]), (&Value::Null, &json!({ "shared": 2 })));
}

#[tokio::test]
async fn dropped_credentials_are_named_until_they_are_replaced_or_forgotten() {
    let (world, _) = existing_hub().await;
    let mut file = json!({
        "policies": { "app": { "rights": ["registryRead"], "primaryKey": POLICY_KEY } },
        "devices": { "keyed": {}, "signed": {} },
    });
    let mut full = file.clone();
    full["policies"]["app"]["secondaryKey"] = DEVICE_KEY.into();
    full["devices"] =
        json!({ "keyed": { "primaryKey": DEVICE_KEY }, "signed": { "primaryThumbprint": "AB".repeat(20) } });
    leftovers(&world, &full, "a", &[]).await;
    let before = export(&world).await;
    let page = world.owner("GET", "/hub/export", &[], "").await.json();
    let body = json!({ "sections": page["sections"], "owner": "a" }).to_string();
    let plan = world.owner("POST", "/hub/plan", &[], &body).await.json();
    assert_eq!(plan["leftovers"], 0, "an export is no drift: {plan}");
    assert!(plan["warnings"].to_string().contains("policies.app.primaryKey"), "{plan}");

    let dropped =
        ["policies.app.secondaryKey", "devices.keyed.primaryKey", "devices.signed.primaryThumbprint"];
    assert_eq!(leftovers(&world, &file, "a", &["prune", "adopt"]).await, dropped);
    assert_eq!(export(&world).await, before);
    file["devices"]["keyed"]["primaryKey"] = POLICY_KEY.into();
    assert_eq!(leftovers(&world, &file, "a", &[]).await, [dropped[0], dropped[2]]);
    leftovers(&world, &file, "a", &["forget"]).await;
    assert_eq!(leftovers(&world, &file, "a", &[]).await, [""; 0]);
}

#[tokio::test]
async fn a_dropped_entry_that_somebody_has_created_again_is_a_leftover() {
    let (world, _) = existing_hub().await;
    leftovers(&world, &json!({ "devices": { "r": {} } }), "a", &[]).await;
    world.owner("DELETE", "/devices/r", &[], "").await;
    world.add_device("r").await;
    for _ in 0..2 {
        assert_eq!(leftovers(&world, &json!({}), "a", &["prune"]).await, ["devices.r"]);
    }
    assert_eq!(leftovers(&world, &json!({}), "a", &["prune", "adopt"]).await, [""; 0]);
    assert!(export(&world).await["devices"]["r"].is_null());
}

#[tokio::test]
async fn a_dropped_entry_is_named_with_the_owner_that_still_lists_it() {
    let (world, mut file) = existing_hub().await;
    file["policies"]["app"] = json!({ "rights": ["registryRead"] });
    for owner in ["a", "b"] {
        leftovers(&world, &file, owner, &[]).await;
    }
    let body = json!({ "sections": {}, "owner": "a", "prune": true }).to_string();
    let reply = world.owner("POST", "/hub/apply", &[], &body).await.json();
    let expected = ["policies.app", "policies.vendor", "devices.old"]
        .map(|place| format!("{place} stays, because the owner b lists it"));
    assert_eq!((&reply["warnings"], &reply["leftovers"]), (&json!(expected), &json!(0)));
}

#[tokio::test]
async fn an_old_file_undoes_no_migration_and_its_edits_are_reported() {
    let world = world();
    let mut file = json!({
        "mqtt-bridges": { "plant": { "address": "mqtt://plant.test:1883" } },
        "policies": { "app": { "rights": ["serviceConnect"], "streams": ["a"], "actions": ["streams/write"] } },
    });
    apply(&world, file.clone(), false).await;
    for (name, value) in migration::pending(3, &|name| world.node.setting(name).value.to_vec()) {
        world.hub.put(&name, value);
    }
    let migrated = export(&world).await;
    assert_eq!(migrated["mqtt-bridges"]["plant"]["clientId"], "fleetline-plant");
    assert_eq!(migrated["policies"]["app"]["actions"], json!(["events/send/action"]));
    for (prune, adopt) in [(false, false), (true, true)] {
        let report =
            post(&world, "/hub/apply", json!({ "sections": file, "prune": prune, "adopt": adopt })).await;
        let places: Vec<&str> = report.outdated.iter().map(|edit| edit.place.as_str()).collect();
        assert_eq!(places, ["clientId", "actions[0]"]);
        assert_eq!(export(&world).await, migrated);
    }

    file["mqtt-bridges"]["plant"]["clientId"] = json!("other");
    file["policies"]["app"]["actions"] = json!(["events/send/action", "streams/write"]);
    let report = post(&world, "/hub/apply", json!({ "sections": file })).await;
    assert_eq!((report.changes.len(), report.outdated), (2, Vec::new()));
    assert_eq!(world.hub.settings().policies["app"].actions, ["events/send/action", "streams/write"]);
}

#[tokio::test]
async fn streams_that_exceed_the_memory_together_change_nothing() {
    let world = world();
    let old = json!({ "streams": { "old": { "partitions": 3 } } });
    apply(&world, old.clone(), false).await;
    let leave_room_for = |partitions| {
        let room = MemoryRoom { partitions, node: NodeId(1), limit_bytes: 192 << 20 };
        *world.hub.memory_room.lock() = Some(room);
    };
    leave_room_for(6);
    let sections = json!({ "streams": { "a": { "partitions": 2 }, "b": { "partitions": 2 } } });
    let report = post(&world, "/hub/apply", json!({ "sections": sections })).await;
    assert!(format!("{:?}", report.problems).contains("memory limit of 192 MiB"), "{report:?}");
    assert_eq!(world.hub.settings().streams().iter().count(), 1);
    leave_room_for(0);
    assert!(apply(&world, old, false).await.is_empty());
}
