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
fn a_lower_retention_warns_a_script_and_asks_a_person() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&mut command(directory.path(), "serve"));
    let run = |line: &str| outputs(directory.path(), line);
    let https = |line: &str| format!("{line} --https {}", node.address("https"));
    run(&https("stream create orders --partitions 1 --retention 1d"));
    std::fs::write(directory.path().join("hub.yaml"), "streams:\n  orders: { retentionMs: 5m }\n").unwrap();
    for (line, change) in [
        ("cluster retention 6m 50GiB".to_owned(), "the hub from 90 days to 6 minutes"),
        (https("stream update orders --retention 6m"), "the stream orders from 1 day to 6 minutes"),
    ] {
        let (succeeds, text) = at_terminal(directory.path(), &line, "n\n");
        assert!(!succeeds, "{text}");
        assert_has(&text, &[change, "Continue?", "nothing was changed"]);
        assert_has(&run(&line).1, &[change]);
        assert_eq!(run(&line).1, "", "{line} lowers nothing the second time");
    }
    let (succeeds, text) = at_terminal(directory.path(), &https("apply hub.yaml"), "");
    assert!(succeeds, "{text}");
    assert_has(&text, &["the stream orders from 6 minutes to 5 minutes"]);
    for (line, answer) in [
        ("cluster retention 5m 50GiB", "y\n"),
        ("cluster retention 4m 50GiB --yes", ""),
        ("cluster retention 7d 50GiB", ""),
        ("cluster retention 1h 1GiB", ""),
    ] {
        let (succeeds, text) = at_terminal(directory.path(), line, answer);
        assert!(succeeds && text.contains("streams are kept for"), "{text}");
    }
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
