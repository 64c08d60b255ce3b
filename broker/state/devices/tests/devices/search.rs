//! Searches of one partition: every plan finds the rows that testing each whole twin finds.

use bytes::Bytes;
use fleetline_devices::search::{self, Found, Output, Search};
use fleetline_devices::*;
use fleetline_twins::query::{Filter, Table};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use crate::integration::kit::{self, Hub};

fn create(key: &DeviceKey, tags: &Value) -> Op {
    let Op::PutDevice(put) = kit::put(key.clone(), Condition::absent()) else { unreachable!() };
    Op::PutDevice(PutDevice { tags: tags.to_string().into(), ..put })
}

/// A hub with the devices `d0000`, `d0001` and so on.
fn hub_with(count: usize, tags: impl Fn(usize) -> Value) -> Hub {
    let mut hub = Hub::for_fleet(&[]);
    let item =
        |number| BulkItem { op: Some(create(&DeviceKey::device(format!("d{number:04}")), &tags(number))) };
    for ops in (0..count).map(item).collect::<Vec<_>>().chunks(250) {
        hub.ok(Op::Bulk(Bulk { ops: ops.to_vec() }));
    }
    hub
}

/// The answers to all requests that a search of the whole partition needs.
fn answers(hub: &Hub, table: Table, condition: &str, limit: u32) -> Vec<Found> {
    let text = format!("SELECT * FROM {table} WHERE {condition}");
    let mut answers = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let request =
            Search { text: text.clone(), from, limit, output: Output::Views as i32, ..Search::default() };
        let answer = search::run(hub.query(), &request).unwrap();
        let found = answer.found.unwrap_or_else(|| panic!("{text}: {:?}", answer.error));
        assert!(found.views.len() <= limit as usize);
        assert!(found.next.as_ref().is_none_or(|next| *next > request.from), "{text} makes no progress");
        next = found.next.clone();
        answers.push(found);
    }
    answers
}

fn views(answers: Vec<Found>) -> Vec<DeviceView> {
    answers.into_iter().flat_map(|found| found.views).collect()
}

/// The reference: every identity is listed, and its whole JSON is tested.
fn expected(hub: &Hub, table: Table, condition: &str) -> Vec<DeviceView> {
    let filter = Filter::parse(condition).unwrap();
    let list = Request::List(List { limit: 1000, ..List::default() });
    let listed = Answers { query: hub.query(), head: hub.state.head(), now_ms: hub.now }.answer(&list);
    let mut views = listed.unwrap().unwrap().views;
    views.retain(|view| {
        let is_match = filter.matches(&search::twin_json(view).unwrap());
        assert_eq!(search::matches(&filter, view).unwrap(), is_match, "{condition}");
        is_match && view.device.key.is_module() == (table == Table::Modules)
    });
    views
}

#[test]
fn plans_read_only_the_rows_that_they_need() {
    let hub = hub_with(
        600,
        |number| json!({"all": true, "third": number % 3, "tenth": number % 10, "n": [number]}),
    );
    for (condition, plan, examined, matched) in [
        ("tags.tenth = 4", "index on tags.tenth", 60, 60),
        ("tags.third IN [0, 1.0]", "index on tags.third", 400, 400),
        ("tags.all AND tags.tenth = 4 AND tags.third = 0", "index on tags.tenth", 60, 20),
        ("tags.all AND ARRAY_CONTAINS(tags.n, 7)", "index on tags.n", 1, 1),
        ("tags.all AND deviceId IN ['d0002', 'd0001', 'x']", "key deviceId", 2, 2),
        ("STARTS_WITH(deviceId, 'd01') OR id = 'd0100' OR id = 'd0599'", "key deviceId", 101, 101),
        ("STARTS_WITH(deviceId, 'd01') OR tags.tenth = 4", "index on tags.tenth or key deviceId", 150, 150),
        ("tags.tenth = 4 OR tags.third > 1", "scan", 600, 240),
        ("NOT tags.tenth = 4", "scan", 600, 540),
        ("properties.reported.a = 1", "scan", 600, 0),
    ] {
        let answers = answers(&hub, Table::Devices, condition, 1000);
        let read: u64 = answers.iter().map(|found| found.examined).sum();
        assert_eq!((answers[0].plan.as_str(), read), (plan, examined), "{condition}");
        let found = views(answers);
        assert_eq!(found.len(), matched, "{condition}");
        assert_eq!(found, expected(&hub, Table::Devices, condition), "{condition}");
    }
}

#[test]
fn a_scan_is_split_into_requests_of_bounded_work() {
    let hub = hub_with(2500, |number| json!({"n": number}));
    let answers = answers(&hub, Table::Devices, "tags.n > 2497", 100);
    let outline: Vec<_> =
        answers.iter().map(|found| (found.examined, found.views.len(), found.is_exhausted)).collect();
    assert_eq!(outline, [(2047, 0, true), (453, 2, false)]);
}

#[test]
fn a_module_query_can_name_its_device() {
    let mut hub = hub_with(2, |number| json!({"site": number}));
    for device in ["d0000", "d0001"] {
        hub.ok(create(&DeviceKey::module(device, "m"), &json!({"site": 0})));
    }
    let found = views(answers(&hub, Table::Modules, "Device.tags.site = 1 AND device.Status = 'enabled'", 5));
    assert_eq!(found.iter().map(|view| view.device.key.text()).collect::<Vec<_>>(), ["d0001/m"]);
}

#[test]
fn configurations_are_part_of_the_twin() {
    let mut hub = hub_with(1, |_| json!({}));
    let assignments = vec![
        AssignmentChange::set(1, assignment_state::APPLIED).named("a-b"),
        AssignmentChange::set(2, assignment_state::TARGETED).named("c"),
        AssignmentChange::set(3, assignment_state::OFFERED),
    ];
    hub.ok(Op::Configure(Configure { key: DeviceKey::device("d0000"), assignments, ..Configure::default() }));
    let found = views(answers(&hub, Table::Devices, "configurations.[[a-b]].status = 'Applied'", 5));
    let shown = json!({"a-b": {"status": "Applied"}, "c": {"status": "Targeted"}});
    assert_eq!(search::twin_json(&found[0]).unwrap()["configurations"], shown);
}

/// Values that are equal in different spellings, or that an index could confuse.
const VALUES: [&str; 11] =
    ["0", "-0.0", "1", "1.0", "0.5", "1e18", "\"1\"", "\"a\"", "\"\"", "true", "false"];
const IDS: [&str; 5] = ["a", "a-1", "aa", "ab", "b"];

fn document() -> impl Strategy<Value = Bytes> {
    let value = prop_oneof![
        4 => select(&VALUES[..]).prop_map(str::to_owned),
        1 => prop::collection::vec(select(&VALUES[..]), 0..3).prop_map(|all| format!("[{}]", all.join(","))),
        1 => select(&VALUES[..]).prop_map(|value| format!("{{\"x\":{value}}}")),
        1 => Just("null".to_owned()),
    ];
    (value.clone(), value).prop_map(|(x, y)| format!("{{\"x\":{x},\"y\":{y}}}").into())
}

fn change() -> impl Strategy<Value = Op> {
    let key =
        (select(&IDS[..]), select(&["", "", "m"][..])).prop_map(|(id, module)| DeviceKey::module(id, module));
    let paths =
        prop::sample::subsequence(vec![("desired", "x"), ("reported", "x"), ("reported", "y")], 0..=3);
    let path = |(side, name)| IndexPath { segments: ["properties", side, name].map(str::to_owned).to_vec() };
    prop_oneof![
        4 => (key.clone(), document(), document(), any::<bool>()).prop_map(|(key, tags, desired, replace)| {
            Op::PatchTwin(PatchTwin { key, tags, desired, replace, condition: Condition::any() })
        }),
        3 => (key.clone(), document()).prop_map(|(key, patch)| Op::Report(Report { key, auth_version: None, patch })),
        2 => key.clone().prop_map(|key| create(&key, &json!({"x": 1}))),
        1 => key.prop_map(|key| kit::delete(key, Condition::any())),
        1 => paths.prop_map(move |paths| Op::SetIndexes(SetIndexes { paths: paths.into_iter().map(path).collect() })),
        2 => (0..4u32).prop_map(|twins| Op::Reindex(Reindex { twins })),
    ]
}

fn condition() -> impl Strategy<Value = String> {
    let path = select(vec![
        "tags.x",
        "tags.y",
        "tags.x.x",
        "tags.x[0]",
        "properties.desired.x",
        "properties.reported.x",
        "properties.reported.y",
        "properties.reported.$version",
        "properties.desired.$metadata.x.$lastUpdatedVersion",
        "deviceId",
        "moduleId",
        "modelId",
        "capabilities.iotEdge",
    ]);
    let value = select([&VALUES[..], &["null", "undefined", "'m'", "1000000000000000001"]].concat());
    let test = (path, value.clone(), value, 0..7).prop_map(|(path, one, other, form)| match form {
        0 | 1 => format!("{path} = {one}"),
        2 => format!("{path} IN [{one}, {other}]"),
        3 => format!("ARRAY_CONTAINS({path}, {one})"),
        4 => format!("{path} != {one}"),
        5 => format!("STARTS_WITH({path}, 'a')"),
        _ => path.to_owned(),
    });
    test.prop_recursive(2, 6, 3, |inner| {
        let parts = prop::collection::vec(inner.clone(), 2..4);
        prop_oneof![
            1 => inner.prop_map(|part| format!("NOT ({part})")),
            2 => parts.clone().prop_map(|parts| format!("({})", parts.join(" AND "))),
            3 => parts.prop_map(|parts| format!("({})", parts.join(" OR "))),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Twins change while indexes are declared, built and removed. Pages of any size then give the reference's rows in order.
    #[test]
    fn results_with_and_without_an_index_agree(
        changes in prop::collection::vec(change(), 10..40),
        conditions in prop::collection::vec(condition(), 12),
        limit in 1..4u32,
    ) {
        let mut hub = Hub::for_fleet(&[]);
        for id in IDS {
            hub.ok(create(&DeviceKey::device(id), &json!({})));
            hub.ok(create(&DeviceKey::module(id, "m"), &json!({})));
        }
        for change in changes {
            hub.apply(change);
        }
        for (condition, table) in conditions.iter().zip([Table::Devices, Table::Modules].into_iter().cycle()) {
            let found = views(answers(&hub, table, condition, limit));
            prop_assert_eq!(found, expected(&hub, table, condition), "{}", condition);
        }
    }
}
