//! What the devices send in each round.
//!
//! A script has one word for each round, and each letter of [`body`] in a word is one message. A digit names the component of
//! the word's further messages. A script that starts with `@` uploads a buffer: its readings have creation times, one step apart.

use serde_json::{Value, json};

pub(super) const ROUNDS: usize = 9;
pub(super) const SCRIPTS: [&str; 22] = [
    // It is healthy.
    ". . . . . . . . .",
    // It overheats once.
    "H H . . . . . . .",
    // It is never hot for long enough.
    "h . h . h . h . h",
    // Its first alarm outlasts readings that don't clear it. Its second duration restarts after the outage.
    "H H w b . H H . .",
    // It falls silent, and returns.
    ". . - - - . . . .",
    // Its silence alarm is active throughout the outage.
    ". . - - - - - - -",
    // It dies during the outage.
    ". . . . . . - - -",
    // It is never active.
    "- - - - - - - - -",
    // One reading holds until another reading contradicts it.
    "H b b b b b b b .",
    // Its alarms start to clear, and are interrupted.
    "H H . H . H H . .",
    // One component stays hot, and the other stays cool.
    "1H2. 1H2. 2. 1H 2. 1H2. 2. 1H2. 1.",
    // Two components and the device itself have incidents that overlap.
    "1H 2H H 1. 2. 1H . 2H 1.",
    // Failed readings neither interrupt a duration nor clear an alarm.
    "H n x H n . n x n",
    // Its numbers are strings.
    "Q Q n q q Q x Q q",
    // The fields of a condition arrive separately, with kills between them.
    "H b P N n p . P H",
    // One comparison is remembered throughout the outage.
    "P N b b b b H n p",
    // A field that was never known doesn't keep an alarm active.
    "P P p p p P p p p",
    // The fields of different components aren't combined.
    "1H 2P 1H 2P 2H 2p 1P 1n 1.",
    // A whole incident is in one upload. The second reading of 70 ends exactly at `clearFor`, so only the third clears it.
    "@HHHHH... . . . . . . . .",
    // It is hot for exactly `for`, and then for one step more.
    "@HHH. . HHHH. . . . . . .",
    // A reading without a result ends no duration. Its second incident begins before the outage, and is raised after it.
    "@HHHnnx . . . . HH HHH.. . .",
    // The readings of another component end no duration.
    "@1H2.... 1H 1...2H 2HHHH 2. 1. 2. 1. 2.",
];

/// The body for a letter.
fn body(letter: char) -> Option<Value> {
    Some(match letter {
        '.' => json!({ "temp": 70 }),
        'w' => json!({ "temp": 78 }),
        'h' => json!({ "temp": 82 }),
        'H' => json!({ "temp": 90 }),
        'q' => json!({ "temp": "70" }),
        'Q' => json!({ "temp": "90" }),
        'n' => json!({ "temp": null }),
        'x' => json!({ "temp": "fault" }),
        'p' => json!({ "bar": 4 }),
        'P' => json!({ "bar": 8 }),
        'N' => json!({ "bar": null }),
        'b' => json!({ "battery": 50 }),
        _ => return None,
    })
}

/// The creation times of buffered readings.
#[derive(Clone, Copy)]
pub(super) struct Buffer {
    pub(super) first_ms: u64,
    pub(super) step_ms: u64,
}

/// The bodies of one round. They have the `component` and the `createdMs` of their messages, which no rule reads from there.
pub(super) fn bodies(script: &str, round: usize, buffer: Buffer) -> Vec<Value> {
    let mut created_ms = script.starts_with('@').then_some(buffer.first_ms);
    let mut bodies = Vec::new();
    for word in script.split(' ').take(round + 1) {
        bodies.clear();
        let mut component = None;
        for letter in word.chars() {
            if letter.is_ascii_digit() {
                component = Some(format!("sensor{letter}"));
            } else if let Some(mut body) = body(letter) {
                body["component"] = json!(component);
                body["createdMs"] = json!(created_ms);
                bodies.push(body);
                created_ms = created_ms.map(|at_ms| at_ms + buffer.step_ms);
            }
        }
    }
    bodies
}

/// The messages that this many devices send in the busiest round.
pub(super) fn busiest_round(devices: u32) -> u64 {
    let buffer = Buffer { first_ms: 0, step_ms: 0 };
    let messages = |round| SCRIPTS.iter().map(|script| bodies(script, round, buffer).len()).sum::<usize>();
    ((0..ROUNDS).map(messages).max().unwrap_or(0) * devices as usize / SCRIPTS.len()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_continues_in_the_next_round_and_a_component_does_not() {
        assert!(SCRIPTS.iter().all(|script| script.split(' ').count() == ROUNDS));
        let expected = [
            json!({ "temp": null, "component": null, "createdMs": 120 }),
            json!({ "bar": 8, "component": "sensor2", "createdMs": 130 }),
        ];
        assert_eq!(bodies("@1H. - n2P", 2, Buffer { first_ms: 100, step_ms: 10 }), expected);
    }
}
