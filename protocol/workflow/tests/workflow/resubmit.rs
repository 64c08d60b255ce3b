//! Resubmitting a run from a step with a corrected definition.

use fleetline_workflow::mock::MockRun;
use fleetline_workflow::{Plan, Run, history};
use serde_json::{Value as Json, json};

use crate::integration::kit::*;

fn condition(expression: &str, actions: Json) -> Json {
    json!({ "type": "If", "expression": expression, "actions": actions })
}

/// A ticket and an approval, and then a mistake inside a condition.
fn incident() -> Json {
    let approved = json!({
        "Count": change("Increment", 1),
        "Command": after("Count", http()),
        "Note": after("Command", fail()),
    });
    definition(json!({
        "Declare": variable("integer"),
        "Text": after("Declare", compose("hot")),
        "Prepare": after("Text", scope(json!({ "Ticket": with(http(), "inputs.body", "@outputs('Text')") }))),
        "Each": after("Prepare", foreach("@range(0, 2)", json!({ "Add": change("Increment", 10) }))),
        "Approval": after("Each", webhook()),
        "Approved": after("Approval", condition("@true", approved)),
        "Mail": after("Approved", http()),
    }))
}

const NOTE: &str = "actions.Approved.actions.Note";

fn corrected() -> Json {
    with(incident(), &format!("{NOTE}.inputs"), "@{body('Ticket').key} @{variables('v')}")
}

fn resubmit(old: &Json, new: &Json, from: &str) -> Result<MockRun, String> {
    let (old, new) = (compile(old), compile(new));
    let failed = run_workflow(
        &old,
        json!("reading"),
        json!({ "Ticket": { "body": { "key": "PLANT-17" } }, "Login": { "body": { "token": "zebra" } } }),
    );
    let run = Run::resubmit_corrected(
        old.plan,
        &failed.journal,
        (new.plan.clone(), "2", &new.secrets),
        from,
        "again",
        START_MS,
    )?;
    let stored = Plan::from_bytes(&run.plan().to_bytes()).unwrap();
    let ended = finish(&new, run, json!({}));
    assert_eq!(history(stored.into(), &ended.journal, true).unwrap(), ended.history);
    Ok(ended)
}

fn calls(run: &MockRun) -> Vec<&str> {
    run.calls.iter().map(|call| &*call.action).collect()
}

#[test]
fn earlier_results_are_kept_through_changes_that_leave_them_valid() {
    for (path, value) in [
        ("actions.Mail.description", json!("nothing else changes")),
        // These move all other actions to new positions.
        ("actions.A_handler", after("Prepare:Failed", http())),
        ("actions.A_parallel", ok()),
        ("actions.Prepare.actions.Handler", after("Ticket:Failed", http())),
        ("actions.Each.actions.A_handler", after("Add:Failed", http())),
        ("actions.Approved.else.actions.Refuse", http()),
        ("actions.Prepare.actions.Ticket.inputs.uri", json!("https://other.invalid/")),
        // Only the ticket reads it.
        ("actions.Text.inputs", json!("very hot")),
    ] {
        let run = resubmit(&incident(), &with(corrected(), path, value), "note").unwrap();
        assert_eq!((result(&run, "Note"), calls(&run)), (json!("PLANT-17 21"), vec!["Mail"]), "{path}");
        assert_eq!(run.history.status.name(), "Succeeded", "{path}");
    }
}

#[test]
fn the_first_action_can_be_new() {
    let inserted = with(corrected(), "actions.Approved.actions.Look_up", after("Command", http()));
    let new = with(inserted, &format!("{NOTE}.runAfter"), json!({ "Look_up": ["Succeeded"] }));
    assert_eq!(calls(&resubmit(&incident(), &new, "Look_up").unwrap()), ["Look_up", "Mail"]);
    let error = resubmit(&incident(), &new, "Note").unwrap_err();
    assert!(error.starts_with("Look_up would run") && error.contains("resubmit from Look_up"), "{error}");
}

#[test]
fn a_result_that_does_not_fit_is_refused_by_name() {
    for (path, value, expected) in [
        ("actions.Prepare.actions.Ticket", ok(), "Ticket has another type"),
        ("actions.Prepare.actions.Log", after("Ticket", ok()), "Log would run"),
        ("actions.Each.actions.Log", ok(), "; resubmit from Each or"),
        ("actions.Approved.expression", json!("@false"), "Approved has changed"),
        ("actions.Each.foreach", json!("@range(0, 3)"), "Each has changed"),
        ("actions.Approved.actions.Count.inputs.value", json!(2), "Count has changed"),
        ("actions.Declare", variable("float"), "Declare has changed"),
        ("actions.Approval.runAfter.Each", json!(["Failed"]), "Approval has a result that doesn't fit"),
        ("actions.Approved.actions.Note.runAfter.Command", json!(["Failed"]), "Note would be skipped"),
    ] {
        let error = resubmit(&incident(), &with(corrected(), path, value), "Note").unwrap_err();
        assert!(error.contains(expected), "{path}: {error}");
    }
}

#[test]
fn a_result_is_out_of_date_if_anything_that_it_was_computed_from_has_changed() {
    let old = definition(json!({
        "A": compose("@parameters('base')"), "B": after("A", compose("@outputs('A')")), "C": after("B", fail()),
    }));
    let new = with(old.clone(), "actions.C.inputs", "@outputs('B')");
    assert_eq!(result(&resubmit(&old, &new, "C").unwrap(), "C"), json!("https://erp.invalid"));
    for path in ["actions.A.inputs", "parameters.base.defaultValue"] {
        let error = resubmit(&old, &with(new.clone(), path, "other"), "C").unwrap_err();
        assert!(error.starts_with("A has changed"), "{error}");
    }
}

#[test]
fn a_renamed_call_in_a_parallel_branch_is_not_made_again() {
    let old = definition(json!({ "Ticket": http(), "Note": fail() }));
    let error = resubmit(&old, &definition(json!({ "Open": http(), "Note": ok() })), "Note").unwrap_err();
    assert!(error.starts_with("Ticket is missing") && error.contains("Open"), "{error}");
    assert!(calls(&resubmit(&old, &definition(json!({ "Note": ok() })), "Note").unwrap()).is_empty());
}

#[test]
fn the_cases_of_a_switch_are_matched_by_name() {
    let cases = json!({ "Two": { "case": 2, "actions": { "Ticket": http() } } });
    let old = definition(json!({
        "Kind": { "type": "Switch", "expression": "@add(1, 1)", "cases": cases }, "Note": after("Kind", fail()),
    }));
    let one = json!({ "case": 1, "actions": { "Other": http() } });
    let new = with(with(old.clone(), "actions.Kind.cases.One", one), "actions.Note.inputs", "ok");
    let run = resubmit(&old, &new, "Note").unwrap();
    assert_eq!(statuses(&run), "Succeeded: Kind=Succeeded Note=Succeeded Other=Skipped Ticket=Succeeded");
}

#[test]
fn hidden_values_stay_hidden_when_the_correction_no_longer_hides_them() {
    let secure = json!({ "secureData": { "properties": ["outputs"] } });
    let copy = "@{body('Ticket').key} @{triggerBody()}";
    let new = definition(json!({
        "Prepare": scope(json!({ "Ticket": http() })), "Plain": compose("visible"), "Note": after("Prepare", compose(copy)),
    }));
    let failing = with(new.clone(), "actions.Note.inputs", "@div(1, 0)");
    for (path, value, secret) in [
        ("actions.Prepare.actions.Ticket.runtimeConfiguration", secure.clone(), "PLANT-17"),
        ("actions.Prepare.actions.Ticket.inputs.body", json!("@parameters('key')"), SECRET),
        ("actions.Prepare.actions.Ticket.inputs.queries.code", json!("@appsetting('TOKEN')"), SECRET),
        ("triggers.Start.runtimeConfiguration", secure, "reading"),
    ] {
        let run = resubmit(&with(failing.clone(), path, value), &new, "Note").unwrap();
        let shown = serde_json::to_string(&run.history).unwrap();
        assert!(!shown.contains(secret) && shown.contains("visible"), "{path}: {shown}");
        assert_eq!((run.history.status.name(), calls(&run).len()), ("Succeeded", 0));
    }
    assert_eq!(result(&resubmit(&failing, &new, "Note").unwrap(), "Note"), json!("PLANT-17 reading"));
}

#[test]
fn a_masked_token_and_its_copies_stay_hidden_when_the_call_no_longer_has_a_login() {
    let new = definition(json!({
        "Declare": variable("string"),
        "Login": after("Declare", http()),
        "Keep": after("Login", change("Set", "@toUpper(body('Login').token)")),
        "Note": after("Keep", compose("@{variables('v')} @{body('Login').token}")),
    }));
    let login = json!({ "type": "Raw", "value": "@parameters('key')" });
    let old = with(
        with(new.clone(), "actions.Login.inputs.authentication", login),
        "actions.Note.inputs",
        "@div(1, 0)",
    );
    let run = resubmit(&old, &new, "Note").unwrap();
    let shown = serde_json::to_string(&run.history).unwrap().to_lowercase();
    assert!(run.history.status.name() == "Succeeded" && !shown.contains("zebra"), "{shown}");
}

#[test]
fn a_change_that_a_new_run_would_notice_is_refused() {
    let stop = json!({ "Stop": { "type": "Terminate", "inputs": { "runStatus": "Cancelled" } } });
    let count = json!({ "Add": change("Increment", 1) });
    let until = json!({ "type": "Until", "expression": "@false", "limit": { "count": 2 }, "actions": count });
    let old = definition(json!({
        "Declare": variable("integer"),
        "Key": after("Declare", compose("@toUpper(parameters('key'))")),
        "Stamp": after("Key", compose("@{parameters('key')} @{guid()}")),
        "Repeat": after("Stamp", until),
        "Guard": after("Repeat", condition("@false", stop)),
        "Ticket": after("Guard", http()),
        "Note": after("Ticket", fail()),
    }));
    let reads = "@{outputs('Key')} @{outputs('Stamp')} @{variables('v')} @{triggerBody()}";
    let new = with(old.clone(), "actions.Note.inputs", reads);
    assert!(calls(&resubmit(&old, &new, "Note").unwrap()).is_empty());
    for (path, value, expected) in [
        ("actions.Guard.expression", json!("@true"), "Guard has changed"),
        ("actions.Repeat.limit.count", json!(9), "Repeat has changed"),
        ("parameters.key.defaultValue", json!("other"), "Key reads a setting that has changed"),
        ("triggers.Start.splitOn", json!("@triggerBody()"), "Note reads the trigger Start"),
    ] {
        let error = resubmit(&old, &with(new.clone(), path, value), "Note").unwrap_err();
        assert!(error.starts_with(expected), "{path}: {error}");
    }
}

#[test]
fn a_call_that_has_moved_behind_the_action_is_not_made_again() {
    let new = definition(json!({ "Note": ok(), "Ticket": after("Note", http()) }));
    for note in [after("Ticket", fail()), fail()] {
        let error =
            resubmit(&definition(json!({ "Ticket": http(), "Note": note })), &new, "Note").unwrap_err();
        assert!(error.starts_with("Ticket has succeeded"), "{error}");
    }
    assert_eq!(calls(&resubmit(&new, &new, "Note").unwrap()), ["Ticket"]);
}
