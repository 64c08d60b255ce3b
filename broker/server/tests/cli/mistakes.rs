//! Commands that an operator gives by mistake, against a real node.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use fleetline_types::utc::format_time;

use super::containers::{Node, assert_has, command};

/// The standard output and the standard error of a command that succeeds.
#[track_caller]
fn outputs(directory: &Path, line: &str) -> (String, String) {
    let output = command(directory, line).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn now() -> String {
    format_time(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64)
}

#[test]
fn times_beyond_a_limit_are_refused_and_a_restore_names_a_deleted_stream() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let run = |line: &str| outputs(directory.path(), line);
    let refusal = |line: &str| {
        let output = command(directory.path(), line).output().unwrap();
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let https = |line: &str| format!("{line} --https {}", node.address("https"));
    run(&https("stream create orders --partitions 2"));
    assert_has(&run("backup create backups").1, &["partition 1 of the stream orders"]);
    run("stream produce --stream orders --count 1");
    let at = now();
    run(&https("stream delete orders --yes"));

    assert_has(
        &refusal(&format!("restore backups --data first --at {at}")),
        &[&format!("no backup reaches {at}"), "fleetline backup create"],
    );
    assert!(!directory.path().join("first").exists());
    assert_has(&refusal("cluster token --valid-for 25h"), &["at most one day"]);

    run("backup create backups");
    let (notes, warning) = run(&format!("restore backups --data second --at {at}"));
    assert_has(&warning, &["for the stream orders,", "can't fill this gap"]);
    assert_eq!(notes.matches("stream orders: as of").count(), 1, "{notes}");
    assert!(notes.contains("deleted before the next backup") && !notes.contains("partition 655"), "{notes}");
}

/// Runs a command at a terminal, and types `answer`. Returns whether the command succeeds, and the terminal's text.
fn at_terminal(directory: &Path, line: &str, answer: &str) -> (bool, String) {
    let fleetline = command(directory, line);
    let mut script = Command::new("script");
    script.env_clear().envs(fleetline.get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.env("BINARY", fleetline.get_program()).current_dir(directory);
    script.args(["-qec", &format!("\"$BINARY\" {line}"), "/dev/null"]);
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    keyboard.write_all(answer.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn only_a_change_that_discards_records_needs_a_confirmation() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let run = |line: &str| outputs(directory.path(), line);
    let https = |line: &str| format!("{line} --https {}", node.address("https"));
    run("cluster retention 6m 50GiB");
    assert_has(&run("cluster retention 7d").0, &["50"]);
    std::fs::write(directory.path().join("hub.yaml"), "streams:\n  orders: { compact: true }\n").unwrap();
    for name in ["empty", "orders", "alarms"] {
        run(&https(&format!("stream create {name} --partitions 1")));
    }
    for name in ["orders", "orders", "alarms"] {
        run(&format!("stream produce --stream {name} --count 1"));
    }
    run(&https("stream delete empty"));
    for (line, amount) in [
        (https("stream delete orders"), "discard 2 records of the stream orders"),
        (https("apply hub.yaml"), "discard up to 1 record of the stream orders"),
    ] {
        let (succeeds, text) = at_terminal(directory.path(), &line, "n\n");
        assert!(!succeeds, "{text}");
        assert_has(&text, &[amount, "Continue?", "nothing was changed"]);
        let refused = command(directory.path(), &line).stdin(Stdio::null()).output().unwrap();
        assert_eq!(refused.status.code(), Some(2));
        assert_has(&String::from_utf8_lossy(&refused.stderr), &[&format!("{amount}\n"), "--yes"]);
    }
    assert_has(&run(&https("apply hub.yaml --dry-run")).0, &["! discards up to 1 record"]);
    let (succeeds, text) = at_terminal(directory.path(), &https("stream delete orders"), "y\n");
    assert!(succeeds && text.contains("deleted the stream orders"), "{text}");
    run(&https("stream delete alarms --yes"));
}

#[test]
fn two_commands_for_one_node_do_not_share_the_restart_lock() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let mut first = command(directory.path(), "cluster rolling-restart 1 -- true");
    let mut first = first.stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(first.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(progress.any(|line| line.contains("node 1 has not restarted yet")));

    let (second, marker) = ("cluster rolling-restart 1 --wait 1s -- touch ran", directory.path().join("ran"));
    let refused = command(directory.path(), second).output().unwrap();
    first.kill().unwrap();
    first.wait().unwrap();
    assert!(!marker.exists(), "{refused:?}");
    assert_has(
        &String::from_utf8_lossy(&refused.stderr),
        &["restart lock", &format!("process {}", first.id())],
    );

    // The interrupted command has left the lock behind.
    node.run(second, 0);
    assert!(marker.exists());
}
