//! The rules that find a binding's event hub.

use fleetline_worker::{Binding, FunctionMetadata};
use fleetline_workers::LoadedFunction;
use serde_json::{Value as Json, json};

use super::*;

/// A function's name, and the event hubs that it reads and writes. `-` stands for no output.
type Function<'a> = (&'a str, &'a str, &'a str);
type Pairs<'a> = &'a [(&'a str, &'a str)];

const TO_HUB: Pairs<'static> = &[("Hub", "Endpoint=sb://hub.example/;EntityPath=hub")];
const TO_ALARMS: Pairs<'static> = &[("Hub", "Endpoint=sb://hub.example/;EntityPath=Alarms")];

fn hubs() -> EventHubs {
    EventHubs {
        names: vec!["hub".to_owned(), "other".to_owned()],
        topics: vec!["machines".to_owned()],
        streams: BTreeSet::from(["alarms".to_owned(), "audit".to_owned()]),
        is_routed: false,
    }
}

fn settings(pairs: Pairs<'_>) -> Settings {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn unresolved(functions: &[Function<'_>]) -> StoredApp {
    with_parameter("e", functions)
}

fn with_parameter(parameter: &str, functions: &[Function<'_>]) -> StoredApp {
    let function = |(name, from, to): &Function<'_>| {
        let trigger = json!({ "type": "eventHubTrigger", "name": parameter, "eventHubName": from, "connection": "Hub" });
        let output = json!({ "type": "eventHub", "direction": "OUT", "name": "$return", "eventHubName": to, "connection": "Out" });
        let parse = |raw: Json| Binding::parse(raw.as_object().unwrap().clone()).unwrap();
        let bindings =
            [trigger, output].into_iter().filter(|raw| raw["eventHubName"] != "-").map(parse).collect();
        let metadata = FunctionMetadata { name: (*name).into(), bindings, ..FunctionMetadata::default() };
        LoadedFunction { metadata, load_error: None }
    };
    StoredApp::new(json!({}), &functions.iter().map(function).collect::<Vec<_>>(), false).unwrap()
}

fn resolved(
    functions: &[Function<'_>],
    pairs: Pairs<'_>,
    hubs: &EventHubs,
    previous: Option<(&StoredApp, &Settings)>,
) -> Result<StoredApp, String> {
    let (mut stored, settings) = (unresolved(functions), settings(pairs));
    let specs = FunctionSpec::all(stored.functions(), &settings, &BTreeSet::new());
    resolve(&mut stored, &specs, &settings, hubs, super::targets(previous, hubs))
        .map_err(|error| error.to_string())?;
    Ok(stored)
}

/// The event hub of each binding. A named stream has a star.
fn targets(stored: &StoredApp, pairs: Pairs<'_>) -> String {
    let settings = settings(pairs);
    let uses =
        Use::all(&FunctionSpec::all(stored.functions(), &settings, &BTreeSet::new()), &settings, &hubs());
    let describe = |one: &Use| match one.name.as_str() {
        TELEMETRY => "hub".to_owned(),
        name if stored.named_streams.contains(name) => format!("*{name}"),
        name => name.to_owned(),
    };
    uses.iter().map(describe).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn check(functions: &[Function<'_>], pairs: Pairs<'_>, expected: &str) {
    assert_eq!(targets(&resolved(functions, pairs, &hubs(), None).unwrap(), pairs), expected);
}

#[test]
fn names_without_a_connection_string() {
    check(&[("f", "messages/events", "Messages/Events")], &[], "hub hub");
    check(&[("f", "HUB", "other")], &[], "hub hub");
    check(&[("f", "", "-")], &[], "hub");
    check(&[("f", "Machines", "hub")], &[], "machines hub");
    check(&[("f", "%FROM%", "to-{deviceId}")], &[("FROM", "hub")], "hub");
    check(&[("f", "hub", "mid"), ("g", "Mid", "-")], &[], "hub mid mid");
    check(&[("f", "ALARMS", "audit")], &[], "*alarms *audit");
    // A named stream takes precedence over a private step.
    check(&[("f", "hub", "alarms"), ("g", "alarms", "-")], &[], "hub *alarms *alarms");
}

#[test]
fn the_connection_string_overrides_every_name() {
    for name in ["", "src", "messages/events", "audit", "machines"] {
        check(&[("f", name, "-")], TO_HUB, "hub");
        check(&[("f", name, "-")], TO_ALARMS, "*alarms");
        check(&[("f", name, "-")], &[("ConnectionStrings:hub", "EntityPath=Machines")], "machines");
        check(&[("f", "alarms", name)], &[("Out", "EntityPath=hub")], "*alarms hub");
    }
    // Two names from a template are no step.
    check(&[("f", "x", "-"), ("g", "x", "x")], &[TO_HUB[0], ("Out", "EntityPath=audit")], "hub hub *audit");
    check(&[("f", "audit", "-")], &[("Hub", "EntityPath=elsewhere")], "*audit");
}

#[test]
fn the_routed_built_in_endpoint_is_the_stream_events() {
    let routed = EventHubs { is_routed: true, ..hubs() };
    for (name, pairs, expected, is_built_in) in [
        ("src", TO_HUB, "*events", true),
        ("events", &[][..], "*events", false),
        ("hub", &[][..], "hub", false),
    ] {
        let stored = resolved(&[("f", name, "-")], pairs, &routed, None).unwrap();
        assert_eq!((targets(&stored, pairs).as_str(), stored.reads_routed_events), (expected, is_built_in));
    }
}

#[test]
fn an_unchanged_binding_keeps_its_event_hub() {
    let mut later = EventHubs { is_routed: true, ..hubs() };
    later.streams.extend(["src", "mid"].map(str::to_owned));
    let apps: [(&[Function<'_>], Pairs<'_>); 2] =
        [(&[("f", "src", "-")], TO_HUB), (&[("f", "hub", "mid"), ("g", "mid", "-")], &[])];
    for (functions, pairs) in apps {
        let before = resolved(functions, pairs, &hubs(), None).unwrap();
        let after = resolved(functions, pairs, &later, Some((&before, &settings(pairs)))).unwrap();
        assert_eq!(targets(&after, pairs), targets(&before, pairs));
    }

    // A stored binding can use a stream that its connection string hides.
    let functions = [("f", "audit", "-")];
    let mut old = unresolved(&functions);
    old.named_streams.insert("audit".to_owned());
    let old_settings = settings(TO_HUB);
    let previous = Some((&old, &old_settings));
    assert_eq!(targets(&resolved(&functions, TO_HUB, &hubs(), previous).unwrap(), TO_HUB), "*audit");
    assert_eq!(targets(&resolved(&functions, TO_ALARMS, &hubs(), previous).unwrap(), TO_ALARMS), "*alarms");
    let deleted = EventHubs { streams: BTreeSet::new(), ..hubs() };
    assert!(
        resolved(&functions, TO_HUB, &deleted, previous).unwrap_err().contains("reads event hub \"audit\"")
    );
}

#[test]
fn a_trigger_keeps_its_event_hub_through_a_broken_version_and_with_another_parameter() {
    let (functions, settings) = ([("f", "src", "-")], settings(TO_HUB));
    let routed = EventHubs { is_routed: true, ..hubs() };
    let replace = |before: &StoredApp, mut next: StoredApp| {
        let specs = FunctionSpec::all(next.functions(), &settings, &BTreeSet::new());
        resolve(&mut next, &specs, &settings, &routed, super::targets(Some((before, &settings)), &routed))
            .unwrap();
        next
    };
    let first = resolved(&functions, TO_HUB, &hubs(), None).unwrap();
    assert_eq!(targets(&replace(&first, with_parameter("event", &functions)), TO_HUB), "hub");

    let mut broken = unresolved(&functions);
    broken.leave_out("f", "ImportError".to_owned());
    let broken = replace(&first, broken);
    assert_eq!(targets(&replace(&broken, unresolved(&functions)), TO_HUB), "hub");
}

#[test]
fn a_disabled_function_with_an_unknown_name_is_only_left_out() {
    let functions = [("f", "hub", "-"), ("g", "samples-workitems", "-")];
    let stored = resolved(&functions, &[("AzureWebJobs.g.Disabled", "true")], &hubs(), None).unwrap();
    let errors: Vec<bool> = stored.functions().iter().map(|(_, error)| error.is_some()).collect();
    assert_eq!(errors, [false, true]);
}

#[test]
fn event_hubs_that_are_not() {
    for (functions, part) in [
        (&[("f", "src", "-")][..], "function f (binding e) reads event hub \"src\""),
        (&[("f", "hub", "dst")], "function f (binding $return) writes to event hub \"dst\""),
        (
            &[("f", "hub", "mid"), ("g", "mid", "dst")],
            "function g (binding $return) writes to event hub \"dst\"",
        ),
        // No function can write to an event hub of topics.
        (&[("f", "hub", "machines")], "writes to event hub \"machines\""),
        // Nobody else writes there, so nothing would ever start it.
        (&[("f", "loop", "loop")], "reads event hub \"loop\""),
    ] {
        let pairs = [("Hub", "Endpoint=sb://elsewhere/;EntityPath=src")];
        let text = resolved(functions, &pairs, &hubs(), None).unwrap_err();
        assert!(
            text.contains(part)
                && text.contains("--event-hubs")
                && text.contains("\"messages/events\", also called \"hub\""),
            "{text}"
        );
        assert!(!text.contains("\"mid\""), "{text}");
    }
}
