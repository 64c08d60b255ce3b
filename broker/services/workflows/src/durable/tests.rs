//! Tests of the decider with scripted answers, for orders of events that real workers can't be made to produce.
//! `jepsen/interop/functions/durable.js` runs the real packages.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_runs::{RunHead, RunId, RunStatus};
use fleetline_workflow::Status;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};

use super::calls::{Call, Calls, Reply};
use super::execution::{EVENTS_MAX, Orchestration};
use super::instance::Instance;
use super::journal::{self, End, ExternalEvent, Outcome, Signal, Start, to_json, to_raw};
use crate::engine::{Decision, Execution, Input, Journal, Work};

#[derive(Default)]
struct Recorded(Mutex<Vec<(u64, Call)>>);

impl Calls for Recorded {
    fn work(self: Arc<Self>, id: u64, call: Call) -> Work {
        self.0.lock().push((id, call));
        Work {
            id,
            host: None,
            bytes: 0,
            at_most_once: false,
            can_wait: true,
            responses: None,
            future: Box::pin(std::future::pending()),
        }
    }
}

/// Plays the engine for one instance. The head has the current time.
struct Driver {
    calls: Arc<Recorded>,
    head: RunHead,
    turns: Vec<Bytes>,
    orchestration: Orchestration,
}

impl Driver {
    /// An instance whose first episode has answered with these actions.
    fn new(actions: &Json) -> Driver {
        let calls = Arc::new(Recorded::default());
        let head = RunHead::default();
        let orchestration = Orchestration::start(calls.clone(), &head, Start::default());
        let mut driver = Driver { calls, head, turns: Vec::new(), orchestration };
        driver.turn(Vec::new());
        driver.answer(actions);
        driver
    }

    fn turn(&mut self, inputs: Vec<Input>) -> Decision {
        let decision = self.orchestration.turn(self.head.updated_ms, inputs);
        if decision.restart {
            self.turns.clear();
        }
        self.turns.push(decision.events.clone().into());
        self.head.set_status(decision.status);
        decision
    }

    fn fail_over_at(&mut self, now_ms: u64) -> Decision {
        self.calls.0.lock().clear();
        self.orchestration = Orchestration::resume(self.calls.clone(), &self.head, &self.turns).unwrap();
        self.head.updated_ms = now_ms;
        self.turn(Vec::new())
    }

    fn signal(&mut self, signal: &Signal) -> Decision {
        self.turn(vec![Input::Signal(to_json(signal).into())])
    }

    fn raise(&mut self, name: &str, value: usize) -> Decision {
        self.signal(&Signal::Raise(ExternalEvent { name: name.to_owned(), input: to_raw(&value) }))
    }

    fn take_call(&mut self, is_wanted: impl Fn(&Call) -> bool) -> (u64, Call) {
        self.calls.0.lock().extract_if(.., |(_, call)| is_wanted(call)).next().expect("no such call is open")
    }

    fn result_of(&mut self, activity: &str, outcome: Outcome) -> Input {
        let (id, _) = self.take_call(|call| matches!(call, Call::Activity(call) if call.name == activity));
        reply(id, Reply::Finished(outcome))
    }

    /// Answers the open episode. Returns the type of each new message, with its task's number or its event's value.
    fn answer(&mut self, actions: &Json) -> Json {
        let (id, Call::Episode(call)) = self.take_call(|call| matches!(call, Call::Episode(_))) else {
            panic!()
        };
        let state = json!({ "isDone": false, "actions": [actions] });
        self.turn(vec![reply(id, Reply::Episode(Ok(state.to_string().into())))]);
        let context: Json = serde_json::from_slice(&call.input).unwrap();
        let new = context["history"].as_array().unwrap().iter().filter(|event| event["IsPlayed"] == false);
        let summary = |event: &Json| {
            let subject =
                ["TaskScheduledId", "TimerId", "Input"].iter().find_map(|field| event.get(field))?;
            Some(json!([event["EventType"], subject]))
        };
        new.filter_map(summary).collect()
    }

    fn failure(&self) -> String {
        let Some(End::Failed(message)) = Instance::fold(&self.turns).unwrap().end else {
            panic!("it hasn't failed")
        };
        message
    }
}

fn reply(id: u64, reply: Reply) -> Input {
    Input::Result { id, payload: Box::new(reply) }
}

fn activity(name: &str) -> Json {
    json!({ "actionType": 0, "functionName": name, "input": "\"secret\"" })
}

fn wait(name: &str) -> Json {
    json!({ "actionType": 6, "externalEventName": name })
}

fn done() -> Outcome {
    Outcome::Returned(to_raw(&"secret"))
}

#[test]
fn a_retry_takes_its_number_before_the_actions_of_the_same_episode() {
    let policy = json!({ "firstRetryIntervalInMilliseconds": 100, "maxNumberOfAttempts": 2 });
    let flaky = json!({ "actionType": 1, "functionName": "flaky", "retryOptions": policy });
    let any = json!({ "actionType": 11, "compoundActions": [activity("a"), wait("e"), flaky] });
    let mut driver = Driver::new(&json!([any]));
    let results = vec![driver.result_of("a", done()), driver.result_of("flaky", Outcome::failed("secret"))];
    driver.turn(results);
    let actions = json!([any, activity("b")]);
    assert_eq!(driver.answer(&actions), json!([[6, 1], [5, 0]]));
    assert_eq!(driver.fail_over_at(99).wake_ms, Some(100));
    driver.fail_over_at(100);
    assert_eq!(driver.answer(&actions), json!([[11, 2]]));
    let results = vec![driver.result_of("b", done()), driver.result_of("flaky", Outcome::failed("secret"))];
    driver.turn(results);
    assert_eq!(driver.answer(&actions), json!([[6, 4], [5, 3]]));
    assert_eq!(driver.answer(&actions), json!([[11, 5]]), "a timer follows the last attempt");
    assert!(driver.fail_over_at(1_000).calls.is_empty());

    let journal = Journal { head: driver.head, turns: driver.turns, engine_error: None };
    for with_content in [true, false] {
        let history = super::history(&journal, with_content).unwrap();
        let statuses: Vec<_> = history.steps.iter().map(|step| step.status).collect();
        assert_eq!(statuses, [Status::Succeeded, Status::Waiting, Status::Failed, Status::Succeeded]);
        assert_eq!(to_raw(&history).get().contains("secret"), with_content);
    }
}

#[test]
fn continuing_as_new_keeps_unseen_events_and_ignores_old_results() {
    let timer = json!({ "actionType": 5, "fireAt": "1970-01-01T00:00:01Z" });
    let mut driver = Driver::new(&json!([activity("a"), wait("e"), timer]));
    let late = driver.result_of("a", done());
    driver.head.updated_ms = 1_000;
    driver.raise("e", 1);
    driver.raise("E", 2);
    assert_eq!(
        driver.answer(&json!([activity("a"), wait("e"), timer, { "actionType": 4 }])),
        json!([[11, 1]])
    );
    assert_eq!(driver.turns.len(), 1);
    driver.fail_over_at(1_000);
    let actions = json!([activity("a"), wait("e"), wait("e")]);
    driver.answer(&actions);
    assert!(driver.turn(vec![late]).events.is_empty());
    assert_eq!([driver.answer(&actions), driver.answer(&actions)], [json!([[15, "1"]]), json!([[15, "2"]])]);
}

#[test]
fn a_parent_finds_a_child_whose_signal_was_lost() {
    let actions = json!([{ "actionType": 2, "functionName": "child" }]);
    let mut driver = Driver::new(&actions);
    let (_, Call::StartChild { id: first, .. }) = driver.take_call(|_| true) else { panic!() };
    driver.fail_over_at(10);
    let (call, Call::StartChild { id, start, .. }) = driver.take_call(|_| true) else { panic!() };
    assert_eq!(id, first);
    let mut wake_ms = driver.turn(vec![reply(call, Reply::ChildStarted(RunId::default()))]).wake_ms;
    for _ in 0..10 {
        wake_ms = driver.fail_over_at(wake_ms.unwrap()).wake_ms;
        driver.take_call(|call| matches!(call, Call::CheckChild(_)));
    }
    let ended = |nonce: &str| Signal::ChildEnded { task: 0, nonce: nonce.to_owned(), outcome: done() };
    assert!(driver.signal(&ended("of another attempt")).events.is_empty());
    driver.turn(vec![reply(call, Reply::Finished(done()))]);
    assert!(driver.signal(&ended(&start.nonce)).events.is_empty());
    assert_eq!(driver.answer(&actions), json!([[8, 0]]));
}

#[test]
fn an_episode_that_ends_after_a_suspension_starts_nothing() {
    let mut driver = Driver::new(&json!([wait("e")]));
    driver.raise("e", 1);
    assert_eq!(driver.signal(&Signal::Suspend(true)).status, RunStatus::Suspended);
    let actions = json!([wait("e"), activity("a")]);
    driver.answer(&actions);
    assert!(driver.fail_over_at(1).calls.is_empty());
    driver.signal(&Signal::Suspend(false));
    assert_eq!(driver.answer(&actions), json!([[15, "1"]]));
}

#[test]
fn a_call_without_a_result_is_repeated_and_not_recorded() {
    let mut driver = Driver::new(&json!([wait("e"), activity("a")]));
    driver.raise("e", 1);
    for _ in ["the activity", "the episode"] {
        let (id, _) = driver.take_call(|_| true);
        let decision = driver.turn(vec![reply(id, Reply::Nothing)]);
        assert!(decision.events.is_empty() && decision.calls.iter().map(|work| work.id).eq([id]));
    }
}

#[test]
fn a_full_buffer_refuses_only_events_that_no_task_waits_for() {
    let mut driver = Driver::new(&json!([wait("e")]));
    assert_eq!(
        (0..=EVENTS_MAX).position(|value| driver.raise("other", value).rejects_signal),
        Some(EVENTS_MAX)
    );
    assert!(!driver.raise("e", 0).rejects_signal);
}

#[test]
fn invalid_answers_fail_the_instance_with_their_cause() {
    for (actions, cause) in [
        (json!([activity("a")]), "task 0 was Event 'e', but is now Activity 'a'"),
        (json!([]), "but is now missing"),
        (json!([wait("e"), { "actionType": 8, "httpRequest": { "tokenSource": {} } }]), "managed identities"),
        (json!([wait("e"), { "actionType": 5, "fireAt": "soon" }]), "`soon` is not a time"),
        (json!([wait("e"), { "actionType": 0, "input": "x".repeat(1 << 20) }]), "the limit is 1048576"),
        (json!(vec![wait("e"); 10_001]), "more than 10000 tasks"),
    ] {
        let mut driver = Driver::new(&json!([wait("e")]));
        driver.raise("e", 1);
        driver.answer(&actions);
        assert!(driver.failure().contains(cause), "{}", driver.failure());
    }
    let mut driver = Driver::new(&json!(vec![activity("a"); 4]));
    let large = Outcome::Returned(to_raw(&"x".repeat(1_000_000)));
    let results = (0..4).map(|_| driver.result_of("a", large.clone())).collect();
    driver.turn(results);
    assert!(driver.failure().contains("continue as new"));
}

/// Partitions hold these bytes, so later releases must read them.
#[test]
fn the_stored_form_is_pinned() {
    let turn = concat!(
        "\x01",
        r#"[1,{"started":{"name":"o","input":1.50,"version":"2","nonce":"n","#,
        r#""parent":{"instance":"p","run":"r","task":3,"depth":1},"generation":4}}]"#,
        r#"[2,{"replayed":{"clockMs":1,"delivered":0,"actions":["#,
        r#"{"activity":{"name":"a","input":null,"retry":{"attempts":3,"firstMs":1.0,"factor":2.0,"maxMs":9.0}}},"#,
        r#"{"child":{"name":"c","input":[],"retry":null,"instance":"i","version":"1"}},"#,
        r#"{"timer":{"dueMs":7}},{"wait":{"name":"e"}},"#,
        r#"{"http":{"method":"PUT","uri":"u","headers":{"a":"b"},"content":"c","polls":true}}],"cancelled":[2]}}]"#,
        r#"[3,{"customStatus":"s"}][3,{"childStarted":{"task":1,"run":"r"}}]"#,
        r#"[3,{"accepted":{"task":4,"location":"l","dueMs":8}}][3,{"raised":{"name":"e","input":{}}}]"#,
        r#"[4,{"finished":{"task":0,"outcome":{"failed":{"message":"m","stack":"s","kind":"k"}}}}]"#,
        r#"[4,{"finished":{"task":0,"outcome":{"fired":4}}}][4,{"finished":{"task":1,"outcome":{"returned":1}}}]"#,
        r#"[5,{"suspended":true}][6,{"ended":{"completed":1}}][6,{"ended":{"failed":"f"}}]"#,
        r#"[6,{"ended":{"terminated":"t"}}]"#,
    );
    let mut written = Vec::new();
    for (at_ms, event) in journal::read(turn.as_bytes()).unwrap() {
        journal::append(&mut written, at_ms, &event);
    }
    assert_eq!(String::from_utf8(written).unwrap(), turn);
    assert!(journal::read(b"\x02").unwrap_err().contains("version 2"));
}
