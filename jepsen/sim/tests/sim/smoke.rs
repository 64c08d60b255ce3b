//! One run with faults for each kind of simulation. These are the seeds of `make test`; `seeds.rs` has many more.

use fleetline_sim::{Options, Report, run};

/// Runs the options, and asserts that the run passes and has met both clients and faults.
fn passes(options: &Options) -> Report {
    let report = run(options).unwrap_or_else(|error| panic!("{options:?}: {error}"));
    assert!(report.acknowledged > 0 && report.faults > 0, "the run has tested nothing: {report:?}");
    report
}

#[test]
fn cluster() {
    assert!(passes(&Options::from_seed(1, 20)).device_changes > 0);
}

#[test]
fn one_node() {
    passes(&Options::of_one_node(1, 10));
}

#[test]
fn compaction() {
    assert!(passes(&Options::of_compaction(1, 20)).compacted > 0);
}

#[test]
fn topics() {
    passes(&Options::of_topics(1, 20));
}

#[test]
fn fleet_state() {
    assert!(passes(&Options::of_fleet_state(2, 10)).job_changes > 0);
}

#[test]
fn fleet_services() {
    assert!(passes(&Options::of_fleet_services(1, 20)).job_changes > 0);
}

#[test]
fn routes() {
    passes(&Options::of_routes(1, 20));
}
