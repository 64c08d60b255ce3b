//! The definitions and journals of workflows. All calls go to mocks.
//!
//! Random bytes are rarely valid JSON, so most inputs are read as a list of edits to a sample.

use std::sync::{Arc, LazyLock};

use fleetline_workflow::mock::{self, MockRun, Mocks, VirtualHost};
use fleetline_workflow::project::{self, File, Inputs};
use fleetline_workflow::{Bindings, Checked, Firing, Plan, Run, Workflow, check, history};
use serde_json::{Value as Json, json};

use crate::input::{Input, plans};
use crate::{Seen, Target};

pub(crate) const DEFINITIONS: Target = Target {
    name: "workflow-definition",
    about: "a definition is refused with a cause, or its stored plan and journal give the history of its run",
    run: definitions,
    seeds: || [SAMPLE.into(), TEMPLATE.into()].into_iter().chain(edits()).collect(),
    len_max: 4096,
    quick: 400,
};

pub(crate) const JOURNALS: Target = Target {
    name: "workflow-journal",
    about: "a damaged journal is refused, or its run can be shown, continued and read again",
    run: journals,
    seeds: || [SAMPLE_RUN.1.journal[0].clone()].into_iter().chain(edits()).collect(),
    len_max: 4096,
    quick: 400,
};

const START_MS: i64 = 1_767_225_600_000;
/// A run that takes more turns or operations is failed, so that loops don't use up the fuzzer's time.
const TURNS_MAX: usize = 40;
const OPERATIONS_MAX: usize = 20_000;

const SAMPLE: &str = r#"{"parameters":{"key":{"type":"SecureString","defaultValue":"k"}},
"triggers":{"T":{"type":"Request"}},"actions":{
"A":{"type":"InitializeVariable","inputs":{"variables":[{"name":"v","type":"array"}]}},
"B":{"type":"Foreach","foreach":"@range(0,2)","runAfter":{"A":["Succeeded"]},"actions":{
  "C":{"type":"AppendToArrayVariable","inputs":{"name":"v","value":"@item()"}}}},
"D":{"type":"Until","expression":"@false","limit":{"count":2},"actions":{
  "E":{"type":"Wait","inputs":{"interval":{"count":1,"unit":"Second"}}}}},
"F":{"type":"If","expression":{"less":[1,2]},"actions":{"G":{"type":"HttpWebhook","limit":{"timeout":"PT1M"},
  "inputs":{"subscribe":{"method":"POST","uri":"https://a.invalid/","body":"@parameters('key')"}}}}},
"H":{"type":"Http","inputs":{"method":"GET","uri":"https://a.invalid/",
  "retryPolicy":{"type":"fixed","count":1,"interval":"PT5S"}}},
"I":{"type":"ParseJson","inputs":{"content":"@triggerBody()","schema":{"type":"array"}}},
"J":{"type":"Switch","expression":"@length(result('B'))","runAfter":{"B":["Succeeded","Failed"]},
  "cases":{"one":{"case":1,"actions":{"K":{"type":"Table","inputs":{"from":"@triggerBody()","format":"CSV"}}}}}},
"L":{"type":"Response","inputs":{"statusCode":200},"trackedProperties":{"n":1},"runAfter":{"H":["Succeeded"]}}}}"#;

const TEMPLATE: &str = r#"{"parameters":{"n":{"type":"string","defaultValue":"flow"}},
"variables":{"v":"[concat(parameters('n'),format('-{0}',1))]"},
"resources":[{"type":"Microsoft.Logic/workflows","name":"[variables('v')]","properties":{"definition":{
"triggers":{"T":{"type":"Recurrence","recurrence":{"frequency":"Week","interval":1,"schedule":{"hours":[8]}}}},
"actions":{"A":{"type":"Compose","inputs":"[resourceGroup().name]"}}}}}]}"#;

static SAMPLE_RUN: LazyLock<(Workflow, MockRun)> = LazyLock::new(|| {
    let (mut sample, template) = (compile(SAMPLE), compile(TEMPLATE));
    assert_eq!([sample.problems, template.problems].concat(), []);
    let workflow = sample.workflows.remove(0);
    let run = finish(&workflow, start(&workflow));
    (workflow, run)
});

fn edits() -> impl Iterator<Item = Vec<u8>> {
    plans().into_iter().map(|plan| plan[2..26].to_vec())
}

fn compile(text: &str) -> Checked {
    let files = [File { path: "flow/workflow.json".into(), text: text.into() }];
    let project = project::read(&files, &Inputs { app: "app".into(), ..Inputs::default() });
    check(
        &project,
        &Bindings { app: "app", allow_unbound: true, shows_responses: true, ..Bindings::default() },
    )
}

fn start(workflow: &Workflow) -> Run {
    let firing =
        Firing { trigger: "T".into(), outputs: json!({ "body": [{ "a": 1 }] }).into(), ..Firing::default() };
    Run::start(workflow.plan.clone(), "run", "1", firing, START_MS)
}

fn finish(workflow: &Workflow, run: Run) -> MockRun {
    let replies =
        json!({ "H": [{ "statusCode": 500 }, { "statusCode": 202, "headers": { "location": "/2" } }, {}] });
    let mut host = VirtualHost::new(workflow, START_MS);
    host.operations_left = OPERATIONS_MAX;
    let mut turns = 0;
    mock::complete(run, &Mocks::parse(&replies.into()).unwrap(), &mut host, |run, inputs, host| {
        turns += 1;
        if turns == TURNS_MAX {
            host.operations_left = 0;
        }
        run.turn(inputs, host)
    })
}

fn pointers(value: &Json, here: String, found: &mut Vec<String>) {
    for (key, inner) in value.as_object().into_iter().flatten() {
        pointers(inner, format!("{here}/{key}"), found);
    }
    for (index, inner) in value.as_array().into_iter().flatten().enumerate() {
        pointers(inner, format!("{here}/{index}"), found);
    }
    found.push(here);
}

/// Replaces up to three parts of a document with other parts, numbers or text.
fn edited(mut document: Json, input: &mut Input<'_>) -> Json {
    for _ in 0..=input.below(3) {
        let mut all = Vec::new();
        pointers(&document, String::new(), &mut all);
        let [target, source] =
            [(); 2].map(|()| &all[usize::from(u16::from_le_bytes([input.byte(), input.byte()])) % all.len()]);
        let replacement = match input.below(6) {
            0 => json!(input.number() as i64),
            1 => json!(!input.number() as i64),
            2 => json!(input.text(16)),
            3 => {
                json!([null, [], {}, "@triggerBody()", "Running", "Skipped", "Scope"])[input.below(7)].take()
            }
            _ => document.pointer(source).unwrap().clone(),
        };
        *document.pointer_mut(target).unwrap() = replacement;
    }
    document
}

fn definitions(data: &[u8], seen: &mut Seen) {
    let checked = if data.starts_with(b"{") {
        compile(&String::from_utf8_lossy(data))
    } else {
        let mut input = Input::new(data);
        let sample = input.pick(&[SAMPLE, SAMPLE, TEMPLATE]).parse().unwrap();
        compile(&edited(sample, &mut input).to_string())
    };
    assert!(!checked.workflows.is_empty() || !checked.problems.is_empty());
    seen.count("problems", checked.problems.len());
    for workflow in &checked.workflows {
        let run = finish(workflow, start(workflow));
        assert!(run.history.status.has_ended());
        run.history.steps.iter().for_each(|step| seen.note(&step.type_name, &step.status));
        let stored = Arc::new(Plan::from_bytes(&workflow.plan.to_bytes()).unwrap());
        assert_eq!(history(stored, &run.journal, true).unwrap(), run.history);
    }
}

/// The first events of the sample's journal after some edits, each as its own turn.
fn edited_journal(input: &mut Input<'_>) -> Vec<Vec<u8>> {
    let text = String::from_utf8(SAMPLE_RUN.1.journal.concat()).unwrap().replace('\u{1}', "");
    let kept = text.lines().take(1 + input.below(text.lines().count()));
    let events = edited(kept.map(|line| line.parse::<Json>().unwrap()).collect(), input);
    events.as_array().into_iter().flatten().map(|event| format!("\u{1}{event}\n").into_bytes()).collect()
}

fn journals(data: &[u8], seen: &mut Seen) {
    let workflow = &SAMPLE_RUN.0;
    let plan = || workflow.plan.clone();
    let mut turns =
        if data.starts_with(b"\x01{") { vec![data.to_vec()] } else { edited_journal(&mut Input::new(data)) };
    if let Ok(run) = Run::resubmit_from(plan(), &turns, "D", "again", START_MS) {
        seen.note("resubmitted", &finish(workflow, run).history.status);
    }
    let folded = Run::fold(plan(), &turns);
    assert_eq!(history(plan(), &turns, false).is_ok(), folded.is_ok());
    match folded {
        Ok(run) => {
            seen.mark("open calls", run.open_calls().len());
            let run = finish(workflow, run);
            run.history.steps.iter().for_each(|step| seen.note(&step.type_name, &step.status));
            turns.extend(run.journal);
            assert_eq!(history(plan(), &turns, true).unwrap(), run.history);
        }
        Err(damaged) => seen.mark(&damaged.0, 0),
    }
}
