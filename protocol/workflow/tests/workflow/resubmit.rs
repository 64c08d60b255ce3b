//! Resubmitting a run from a step with a corrected definition.

use fleetline_workflow::mock::{MockRun, VirtualHost};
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
    correct(old, &failed(old), new, from)
}

fn failed(old: &Json) -> MockRun {
    let replies = json!({
        "Ticket": { "body": { "key": "PLANT-17" } },
        "Login": { "body": { "token": "zebra" } },
        "Slow": [{ "delay": "PT9S" }, { "delay": "PT2S" }, { "delay": "PT5S" }],
        "Picky": [{ "statusCode": 400 }, {}],
    });
    run_workflow(&compile(old), json!("reading"), replies)
}

fn correct(old: &Json, failed: &MockRun, new: &Json, from: &str) -> Result<MockRun, String> {
    let (old, new) = (compile(old), compile(new));
    let host = &mut VirtualHost::new(&new, START_MS + 3_600_000);
    let run = Run::resubmit_corrected(
        old.plan,
        &failed.journal,
        (new.plan.clone(), "2", host),
        from,
        "again",
        START_MS + 3_600_000,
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
        ("actions.Prepare.actions.Ticket.inputs.retryPolicy", json!({ "type": "none" })),
        ("actions.Prepare.actions.Ticket.inputs.authentication", json!({ "type": "Raw", "value": "new" })),
        ("actions.Text.inputs", json!("@concat('h', 'ot')")),
        ("actions.Prepare.actions.Log", after("Ticket", ok())),
        ("actions.Each.actions.Log", ok()),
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
        (
            "actions.Prepare.actions.Ticket.inputs.uri",
            json!("https://other.invalid/"),
            "Ticket has succeeded with other",
        ),
        ("actions.Text.inputs", json!("very hot"), "Ticket has succeeded with other"),
        ("actions.Prepare.actions.Log", after("Ticket", http()), "Log would run"),
        ("actions.Each.actions.Log", http(), "; resubmit from Each or"),
        ("actions.Approved.expression", json!("@false"), "Note would be skipped"),
        ("actions.Text", after("Declare", fail()), "in which Text fails with InvalidTemplate"),
        ("actions.Approval.runAfter.Each", json!(["Failed"]), "Note would be skipped"),
        ("actions.Approved.actions.Note.runAfter.Command", json!(["Failed"]), "Note would be skipped"),
    ] {
        let error = resubmit(&incident(), &with(corrected(), path, value), "Note").unwrap_err();
        assert!(error.contains(expected), "{path}: {error}");
    }
}

#[test]
fn variables_and_loops_are_evaluated_again() {
    let without_count = with(corrected(), "actions.Approved.actions.Count", ok());
    for (new, expected) in [
        (with(corrected(), "actions.Each.foreach", "@range(0, 3)"), "PLANT-17 31"),
        (with(corrected(), "actions.Approved.actions.Count.inputs.value", 2), "PLANT-17 22"),
        (without_count, "PLANT-17 20"),
    ] {
        let run = resubmit(&incident(), &new, "Note").unwrap();
        assert_eq!((result(&run, "Note"), calls(&run)), (json!(expected), vec!["Mail"]));
    }
}

#[test]
fn a_removed_step_has_no_effect_on_the_kept_steps() {
    let version = |before_order: &str, note: Json| {
        json!({
            "Declare": variable("integer"),
            "Order": after(before_order, action("Compose", json!({ "id": "@guid()", "setpoint": "@variables('v')" }))),
            "Note": after("Order", note),
        })
    };
    let old = definition(with(version("Override", fail()), "Override", after("Declare", change("Set", 140))));
    let new = definition(version("Declare", compose("@outputs('Order').setpoint")));
    assert_eq!(result(&resubmit(&old, &new, "Note").unwrap(), "Note"), json!(0));
}

#[test]
fn unrepeatable_values_stay_as_the_kept_calls_have_sent_them() {
    let stamp = "@{guid()} @{rand(0, 1000000)} @{utcNow()} @{workflow().run.name}";
    let body = json!({ "stamp": "@outputs('Stamp')", "nonce": "@guid()", "site": "@appsetting('TOKEN')" });
    let version = |note: Json| {
        definition(json!({
            "Pause": wait(30),
            "Stamp": after("Pause", compose(stamp)),
            "Ticket": after("Stamp", with(http(), "inputs.body", body.clone())),
            "Poll": after("Ticket", with(until("@equals(rand(0, 4), 0)", json!({ "Check": http() })), "limit.count", 5)),
            "Note": after("Poll", note),
        }))
    };
    let (old, new) = (version(fail()), version(compose("@outputs('Stamp')")));
    let first = failed(&old);
    // The second attempt has another ID and another time than the run that has computed the values.
    let second = correct(&old, &first, &old, "Note").unwrap();
    for earlier in [&first, &second] {
        let run = correct(&old, earlier, &new, "Note").unwrap();
        assert_eq!((result(&run, "Note"), calls(&run).len()), (result(&first, "Stamp"), 0));
        assert_eq!(step(&run, "Poll").iteration_count, step(&first, "Poll").iteration_count);
    }
    let error = resubmit(&old, &with(new, "actions.Stamp.inputs", "id @{guid()}"), "Note").unwrap_err();
    assert!(error.starts_with("Ticket has succeeded with other inputs"), "{error}");
}

#[test]
fn a_setting_counts_in_the_body_of_a_kept_call_but_not_in_its_address() {
    for (field, is_refused) in [("headers.X-Key", false), ("queries.code", false), ("body.setpoint", true)] {
        let ticket = with(http(), &format!("inputs.{field}"), "@parameters('key')");
        let old = definition(json!({ "Ticket": ticket, "Note": after("Ticket", fail()) }));
        let new = with(old.clone(), "parameters.key.defaultValue", "other");
        assert_eq!(resubmit(&old, &new, "Note").is_err(), is_refused, "{field}");
    }
}

#[test]
fn parallel_iterations_keep_their_order_and_their_own_results() {
    let inner = json!({
        "Slow": with(http(), "inputs.body", "@item()"), "Add": after("Slow", change("AppendToArray", "@item()")),
    });
    let old = definition(json!({
        "Declare": variable("array"),
        "Each": after("Declare", foreach("@range(0, 3)", inner)),
        "Note": after("Each", fail()),
    }));
    let new = with(old.clone(), "actions.Note.inputs", "@variables('v')");
    let run = resubmit(&old, &new, "Note").unwrap();
    assert_eq!((result(&run, "Note"), calls(&run).len()), (json!([1, 2, 0]), 0));
    for (elements, expected) in
        [("@range(1, 3)", "Slow has succeeded with other"), ("@range(0, 4)", "Slow would run")]
    {
        let error = resubmit(&old, &with(new.clone(), "actions.Each.foreach", elements), "Note").unwrap_err();
        assert!(error.starts_with(expected) && error.contains("from Each"), "{error}");
    }
}

#[test]
fn a_failed_parallel_call_is_made_again_with_its_new_inputs_unless_that_repeats_a_success() {
    let each = foreach("@range(0, 2)", json!({ "Picky": with(http(), "inputs.body", "@item()") }));
    let old = definition(json!({ "Each": each, "Note": fail() }));
    let with_elements =
        |elements: &str| resubmit(&old, &with(old.clone(), "actions.Each.foreach", elements), "Note");
    let run = with_elements("@createArray(7, 1)").unwrap();
    assert_eq!(run.calls.iter().map(|call| call.inputs["body"].to_serde()).collect::<Json>(), json!([7]));
    let error = with_elements("@createArray(1)").unwrap_err();
    assert!(error.starts_with("Picky has succeeded, and would be called again"), "{error}");
}

#[test]
fn a_parallel_deadline_that_has_ended_the_run_begins_again() {
    let terminate = |status: &str| action("Terminate", json!({ "runStatus": status }));
    let old = definition(json!({
        "A_pause": wait(1),
        "A_reminder": after("A_pause", http()),
        "Deadline": after("A_reminder", wait(4)),
        "Give_up": after("Deadline", terminate("Failed")),
        "Slow": after("Ticket", http()),
        "Stop": after("Slow", terminate("Succeeded")),
        "Ticket": http(),
    }));
    let (workflow, first) = (compile(&old), failed(&old));
    assert_eq!(first.history.status.name(), "Failed");
    let same = Run::resubmit_from(workflow.plan.clone(), &first.journal, "Slow", "again", START_MS).unwrap();
    for run in [finish(&workflow, same, json!({})), correct(&old, &first, &old, "Slow").unwrap()] {
        assert_eq!((run.history.status.name(), calls(&run)), ("Succeeded", vec!["Slow"]));
    }

    let at_once =
        definition(json!({ "Slow": http(), "Ticket": http(), "Stop": after("Ticket", terminate("Failed")) }));
    let journal = failed(&at_once).journal;
    let error = Run::resubmit_from(compile(&at_once).plan, &journal, "Slow", "again", START_MS).unwrap_err();
    assert!(error.starts_with("Stop would end the new run"), "{error}");
}

#[test]
fn a_step_gets_the_corrected_values_of_the_steps_that_it_reads() {
    let old = definition(json!({
        "A": compose("@parameters('base')"), "B": after("A", compose("@outputs('A')")), "C": after("B", fail()),
    }));
    let new = with(old.clone(), "actions.C.inputs", "@outputs('B')");
    assert_eq!(result(&resubmit(&old, &new, "C").unwrap(), "C"), json!("https://erp.invalid"));
    for path in ["actions.A.inputs", "parameters.base.defaultValue"] {
        assert_eq!(
            result(&resubmit(&old, &with(new.clone(), path, "other"), "C").unwrap(), "C"),
            json!("other")
        );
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
    let computed = "@concat('hun', 'ter2')";
    let ticket = with(with(http(), "inputs.body", computed), "inputs.queries.code", computed);
    let new = definition(json!({
        "Prepare": scope(json!({ "Ticket": ticket })), "Plain": compose("visible"), "Note": after("Prepare", compose(copy)),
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
fn a_change_that_a_new_run_would_notice_takes_effect_or_is_refused() {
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
    let reported = with(new.clone(), "actions.Note", after("Ticket", with(http(), "inputs.body", reads)));
    let changed =
        with(with(reported, "actions.Repeat.limit.count", 9), "parameters.key.defaultValue", "other");
    let sent = resubmit(&old, &changed, "Note").unwrap().calls[0].inputs["body"].to_text().into_owned();
    assert!(sent.starts_with("OTHER other ") && sent.ends_with(" 9 reading"), "{sent}");
    for (path, value, expected) in [
        ("actions.Guard.expression", json!("@true"), "Stop would end the new run"),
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
