//! Short runs of the scenarios `apps` and `backups` of `fleetline-jepsen fleet`.

mod common;

use std::error::Error;

use serde_json::Value;

/// Runs a scenario, requires the verdict `valid`, and returns the scenario's figures.
fn run(scenario: &str) -> Result<Value, Box<dyn Error>> {
    let output =
        common::jepsen().args(["fleet", "--only", scenario, "--seconds", "30", "--every", "10"]).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    let line: Value = serde_json::from_slice(&output.stdout)?;
    assert!(line["verdict"] == "valid", "{line:#}");
    Ok(line[scenario].clone())
}

#[test]
fn changed_apps_count_each_record_once() {
    let figures = run("apps").unwrap();
    assert!(figures["rounds"].as_u64() >= Some(4) && figures["records"].as_u64() >= Some(20), "{figures:#}");
}

#[test]
fn backups_under_load_are_restored() {
    let figures = run("backups").unwrap();
    assert!(
        figures["restores"].as_u64() >= Some(3) && figures["processed_jobs"].as_u64() > Some(0),
        "{figures:#}"
    );
}
