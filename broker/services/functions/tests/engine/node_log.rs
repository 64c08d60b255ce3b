//! What the node's own log says about functions.

use fleetline_worker::LogLevel;

use super::fakes::{Rig, handler, outputs};

#[tokio::test]
async fn failures_reach_the_log_of_the_node_at_a_limited_rate() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let core = &rig.services[0].core;
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish();
    // With only one subscriber in the process, another test's thread that reaches the log line first would disable it.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    tracing::subscriber::with_default(subscriber, || {
        for _ in 0..100 {
            core.say_failed("app", "noisy", "an invocation", "KeyError", "first frame\nsecond frame");
        }
        core.say_failed("app", "quiet", "an invocation", "TypeError", "");
        core.say("app", "other", LogLevel::Information, "no failure");
    });
    let log = std::fs::read_to_string(file.path()).unwrap();
    assert!(log.lines().count() < 100 && log.lines().all(|line| line.contains("WARN")), "{log}");
    assert!(
        log.contains("second frame") && log.contains("TypeError") && !log.contains("no failure"),
        "{log}"
    );
}
