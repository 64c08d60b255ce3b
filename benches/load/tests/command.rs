//! The program as it is called: `make bench` relies on its groups, its exit code and its silence on standard output.
#![allow(clippy::unwrap_used)]

use std::process::{Command, Output, Stdio};

fn run(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fleetline-bench"));
    command.args(arguments).stdin(Stdio::null()).output().unwrap()
}

/// Every group is there; a case that isn't starts nothing and is an error.
#[test]
fn groups_are_known() {
    for group in [
        "core", "mqtt", "live", "amqp", "fair", "fleet", "routes", "health", "kafka", "scale", "catch-up",
        "cores", "quic", "working",
    ] {
        let output = run(&[group, "--seconds", "1", "--peers", "1", "--only", "no such case"]);
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && output.stdout.is_empty(), "{group}: {text}");
        assert!(text.contains("no such case"), "{group}: {text}");
    }
    assert_eq!(run(&["others"]).status.code(), Some(2));
}

/// Processes that hold clients end when nobody tells them what to do: their parent has died.
#[test]
fn holders_end_with_their_parent() {
    for holder in ["hold", "listen"] {
        assert!(!run(&[holder]).status.success(), "{holder}");
    }
}

/// The quiet load runs against real processes, and reports their frames, syncs and context switches.
#[test]
fn the_quiet_load_measures_the_minimal_program() {
    let output = run(&["mqtt", "--seconds", "1", "--only", "quiet-plain-200", "--system", "minimal"]);
    let line: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.status.success() && line["case"] == "quiet-plain-200", "{line}");
    for field in ["p50_ms", "frames_per_message", "syncs_per_message", "switches_per_message"] {
        assert!(line[field].as_f64().is_some_and(|value| value > 0.0), "{field}: {line}");
    }
}

#[test]
fn a_missing_binary_is_named() {
    for option in ["--binary", "--baseline"] {
        let output = run(&["working", option, "no-such-binary"]);
        assert!(
            !output.status.success() && String::from_utf8(output.stderr).unwrap().contains("no-such-binary")
        );
    }
}
