//! Waits for a condition, or for records. The test runner's time limit ends a wait that never succeeds.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

/// Prints `what`, which explains a test that hangs.
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    eprintln!("waiting for {what}");
    while !condition() {
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Runs `fleetline stream consume --json` until it has printed each of the `last` bodies, and returns all bodies.
pub fn bodies_until(mut consume: Command, last: &[&str]) -> Vec<String> {
    eprintln!("reading up to {last:?}");
    let mut child = consume.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut missing: BTreeSet<&str> = last.iter().copied().collect();
    let mut bodies = Vec::new();
    while !missing.is_empty()
        && let Some(line) = lines.next()
    {
        let record: Value = line.unwrap().parse().unwrap();
        let body = record["body"].as_str().unwrap_or_default();
        missing.remove(body);
        bodies.push(body.to_owned());
    }
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(missing.is_empty(), "the consumer has ended before {missing:?}");
    bodies
}
