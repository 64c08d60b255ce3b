//! The stored forms of plans and journals, and what happens when they or a definition are damaged.

use fleetline_expression::{Object, Value};
use fleetline_workflow::mock::MockRun;
use fleetline_workflow::{Plan, Run, Status, Workflow, history};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::{Value as Json, json};

use crate::integration::kit::*;

/// A definition whose run records every kind of event.
fn sample() -> Json {
    let call = with(http(), "inputs.retryPolicy", json!({ "type": "fixed", "count": 1, "interval": "PT5S" }));
    definition(json!({
        "A": variable("array"),
        "B": after("A", foreach("@range(0, 2)", json!({ "C": change("AppendToArray", "@item()") }))),
        "D": until("@true", json!({ "E": wait(1) })),
        "F": scope(json!({ "G": with(webhook(), "limit.timeout", "PT1M"), "H": after("G", ok()) })),
        "I": with(call, "runtimeConfiguration.paginationPolicy.minimumItemCount", 2),
        "J": after("B I", with(compose("@variables('v')"), "trackedProperties.n", "@length(result('B'))")),
    }))
}

fn sample_run() -> (Workflow, MockRun) {
    let workflow = compile(&sample());
    let replies = json!({ "G": { "callback": false }, "I": [{ "error": "lost" }, { "body": { "value": [1.0], "nextLink": "/2" } }] });
    let run = finish(&workflow, start(&workflow, json!(1)), replies);
    (workflow, run)
}

/// In the sample file, `#1 ` stands for the version byte at the start of the plan and of each turn.
#[test]
fn version_1_is_pinned() {
    let pinned: Vec<String> =
        include_str!("journal-v1.txt").split("#1 ").skip(1).map(|part| format!("\u{1}{part}")).collect();
    let (workflow, run) = sample_run();
    let written = [workflow.plan.to_bytes(), b"\n".to_vec(), run.journal.concat()].concat();
    assert_eq!(String::from_utf8(written).unwrap(), pinned.concat());
    let plan = Plan::from_bytes(pinned[0].as_bytes()).unwrap();
    assert_eq!(history(plan.into(), &pinned[1..], true).unwrap(), run.history);
}

#[test]
fn unknown_versions_and_missing_turns_are_refused() {
    let (workflow, run) = sample_run();
    let fold = |turns: &[&[u8]]| Run::fold(workflow.plan.clone(), turns).unwrap_err().to_string();
    assert!(fold(&[b"\x02{}"]).contains("unknown version 2"));
    assert!(fold(&[&run.journal[1]]).contains("doesn't begin with a trigger"));
    assert!(fold(&[&run.journal[0][..20]]).contains("malformed"));
    assert!(Plan::from_bytes(b"\x02{}").is_err());
}

#[test]
fn small_objects_count_with_their_size_in_memory() {
    let workflow = compile(&definition(json!({ "A": compose("@triggerBody()") })));
    let started = start(&workflow, json!(vec![json!({ "a": 1 }); 1000]));
    let least = 1000 * (size_of::<Object>() + size_of::<(String, Value)>());
    assert!(started.memory_bytes() > least);
    let journal = finish(&workflow, started, json!({})).journal;
    assert!(Run::fold(workflow.plan.clone(), journal).unwrap().memory_bytes() > 2 * least);
}

fn pointers(value: &Json, here: &str, found: &mut Vec<String>) {
    let entries = value.as_object().into_iter().flatten().map(|(key, inner)| (key.clone(), inner));
    let items =
        value.as_array().into_iter().flatten().enumerate().map(|(index, inner)| (index.to_string(), inner));
    for (key, inner) in entries.chain(items) {
        found.push(format!("{here}/{key}"));
        pointers(inner, &format!("{here}/{key}"), found);
    }
}

/// Replaces one part of `value` with an extreme value, or with another part of the same type.
fn damage(value: &mut Json, [target, source]: [Index; 2], is_extreme: bool) {
    let mut all = Vec::new();
    pointers(value, "", &mut all);
    let target = target.get(&all);
    let kind = std::mem::discriminant(value.pointer(target).unwrap());
    let parts = all.iter().map(|pointer| value.pointer(pointer).unwrap());
    let similar: Vec<&Json> = parts.filter(|part| std::mem::discriminant(*part) == kind).collect();
    let extremes =
        json!([null, 0, 511, u32::MAX, i64::MAX, i64::MIN, "", "@triggerBody()", "Running", [], {}]);
    let replacement =
        if is_extreme { source.get(extremes.as_array().unwrap()) } else { *source.get(&similar) }.clone();
    *value.pointer_mut(target).unwrap() = replacement;
}

/// Random actions. `*` is in the place of each name's unique prefix.
fn random_action() -> impl Strategy<Value = Json> {
    let leaves = vec![ok(), fail(), http(), webhook(), wait(2), compose("@guid()"), change("Increment", 1)];
    select(leaves).prop_recursive(3, 12, 3, |inner| {
        let statuses = select(vec!["", "Succeeded", "Failed,TimedOut", "Succeeded,Skipped"]);
        let containers = select(vec![
            scope(json!({})),
            with(scope(json!({})), "limit.timeout", "PT3S"),
            with(foreach("@range(0, 2)", json!({})), "limit.timeout", "PT9S"),
            with(until("@greater(variables('v'), 1)", json!({})), "limit.count", 2),
            json!({ "type": "If", "expression": "@less(rand(0, 3), 2)" }),
        ]);
        (containers, prop::collection::vec((inner, statuses, any::<Index>()), 0..4)).prop_map(
            |(container, members)| {
                let members =
                    members.into_iter().enumerate().map(|(position, (member, statuses, earlier))| {
                        let name = format!("*{position}");
                        let mut member: Json = member.to_string().replace('*', &name).parse().unwrap();
                        if position > 0 && !statuses.is_empty() {
                            member = after(&format!("*{}:{statuses}", earlier.index(position)), member);
                        }
                        (name, member)
                    });
                with(container, "actions", members.collect::<Json>())
            },
        )
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_random_run_ends_the_same_when_it_is_restored_or_resubmitted(action in random_action(), from: Index) {
        let workflow = compile(&definition(json!({ "A": variable("integer"), "B": after("A", action) })));
        let run = run_workflow(&workflow, json!(1), json!({ "*": [{ "statusCode": 500 }, { "delay": "PT1S" }] }));
        prop_assert!(run.history.status.has_ended());
        prop_assert!(run.history.error.is_none_or(|error| error.code == "ActionFailed"));
        let (later, from) = (&run.history.steps[from.index(run.history.steps.len())..], from.get(&run.history.steps));
        if from.status != Status::Skipped && from.repetition_indexes.is_empty() {
            let again = Run::resubmit_from(workflow.plan.clone(), &run.journal, &from.name, "again", START_MS).unwrap();
            let again = finish(&workflow, again, json!({}));
            let copy = Plan::from_bytes(&workflow.plan.to_bytes()).unwrap().into();
            let host = &mut fleetline_workflow::mock::VirtualHost::new(&workflow, START_MS + 7);
            let same = Run::resubmit_corrected(workflow.plan.clone(), &run.journal, (copy, "1", host), &from.name, "again", START_MS);
            let same = finish(&workflow, same.unwrap(), json!({}));
            // A parallel `Until` is evaluated again without the increments of the repeated steps.
            let has_race = later.iter().any(|step| step.type_name == "IncrementVariable")
                && run.history.steps.iter().any(|step| step.type_name == "Until");
            prop_assert!(same.history.status.has_ended());
            if !has_race {
                prop_assert_eq!(&same.journal, &again.journal);
            }
            prop_assert!(again.history.status.has_ended());
            prop_assert_eq!(history(workflow.plan.clone(), &again.journal, true).unwrap(), again.history);
        }
    }

    #[test]
    fn a_damaged_definition_is_refused_or_runs_to_its_end(places: [Index; 2], is_extreme: bool) {
        let mut source = sample();
        damage(&mut source, places, is_extreme);
        let checked = check_text(&source.to_string(), &offline());
        prop_assert!(!checked.workflows.is_empty() || !checked.problems.is_empty());
        for workflow in &checked.workflows {
            prop_assert_eq!(workflow.triggers.len(), workflow.plan.definition()["triggers"].entries().count());
            let run = finish(workflow, start(workflow, json!(1)), json!({}));
            prop_assert!(run.history.status.has_ended());
        }
    }

    #[test]
    fn a_damaged_journal_never_panics(places: [Index; 2], is_extreme: bool, length: Index) {
        static SAMPLE: std::sync::LazyLock<(Workflow, MockRun)> = std::sync::LazyLock::new(sample_run);
        let (workflow, run) = &*SAMPLE;
        let text = String::from_utf8(run.journal.concat()).unwrap().replace('\u{1}', "");
        let kept = text.lines().take(1 + length.index(text.lines().count()));
        let mut events: Json = kept.map(|line| line.parse::<Json>().unwrap()).collect();
        damage(&mut events, places, is_extreme);
        let turns: Vec<String> = events.as_array().unwrap().iter().map(|event| format!("\u{1}{event}")).collect();
        let folded = Run::fold(workflow.plan.clone(), &turns).ok();
        for run in folded.into_iter().chain(Run::resubmit_from(workflow.plan.clone(), &turns, "D", "again", START_MS)) {
            finish(workflow, run, json!({}));
        }
    }
}
