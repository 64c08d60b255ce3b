//! Runs fixed seeds and regression seeds, and checks that a seed repeats exactly.
#![allow(clippy::unwrap_used)]

use fleetline_sim::{CatchUp, Fault, Impairment, Options, Report, Situations, run, run_noting};

/// Seeds up to this number run twice.
const REPEATED: u64 = 4;
const STALLED_APPLY: &str = "apply waits for a stalled state store";

/// Runs a seed. The same seed must give the same trace, including each acknowledgement and its virtual time. Tokio's
/// random generator is seeded only with the flag `tokio_unstable`, which `.cargo/config.toml` sets.
fn run_seed(seed: u64) -> Report {
    let options = Options::from_seed(seed, 20);
    let once =
        || run(&options).unwrap_or_else(|error| panic!("{options:?}: {error}; again: make sim SEED={seed}"));
    let report = once();
    if cfg!(tokio_unstable) && seed <= REPEATED {
        assert_eq!(report, once(), "seed {seed} doesn't repeat");
    }
    report
}

/// The fixed seeds pass. Together they have enough acknowledged records and faults to be meaningful.
#[test]
fn fixed_seeds_hold() {
    // Use two threads, because this is the longest test.
    let reports: Vec<Report> = std::thread::scope(|scope| {
        let parts = [1, 2].map(|first| scope.spawn(move || (first..=16).step_by(2).map(run_seed).collect()));
        parts.into_iter().flat_map(|part| -> Vec<Report> { part.join().unwrap() }).collect()
    });
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let acknowledged = sum(|report| report.acknowledged);
    let faults = sum(|report| report.faults);
    let operations = sum(|report| report.operations);
    let epochs = sum(|report| report.epochs);
    let changes = sum(|report| report.device_changes);
    let records = sum(|report| report.device_records);
    assert!(acknowledged > 5_000 && faults > 30, "vacuous: {acknowledged} acknowledged, {faults} faults");
    assert!(operations > 50_000 && epochs > 200, "vacuous: {operations} operations, {epochs} epochs");
    assert!(changes > 3_000 && records > 500, "vacuous: {changes} changes and {records} records of devices");
}

/// The runs with MQTT topics pass, and a seed repeats exactly.
#[test]
fn topics_hold() {
    let run_seed = |seed: u64| {
        let options = Options::of_topics(seed, 20);
        let once = || {
            let again = format!("again: make sim SEED={seed} ARGS=--topics");
            run(&options).unwrap_or_else(|error| panic!("{options:?}: {error}; {again}"))
        };
        let report = once();
        if cfg!(tokio_unstable) && seed <= REPEATED {
            assert_eq!(report, once(), "seed {seed} doesn't repeat");
        }
        report
    };
    let reports: Vec<Report> = (1..=12).map(run_seed).collect();
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let acknowledged = sum(|report| report.acknowledged);
    let faults = sum(|report| report.faults);
    assert!(acknowledged > 5_000 && faults > 50, "vacuous: {acknowledged} acknowledged, {faults} faults");
}

/// Indexes and counts stay exact on every replica, and each job changes each device once.
#[test]
fn fleet_state_holds() {
    let run_seed = |seed| {
        let again = format!("again: make sim SEED={seed} ARGS='--fleet-state --seconds 10'");
        run(&Options::of_fleet_state(seed, 10)).unwrap_or_else(|error| panic!("{error}; {again}"))
    };
    let reports: Vec<Report> = (1..=4).map(run_seed).collect();
    let changes: u64 = reports.iter().map(|report| report.job_changes).sum();
    let faults: u64 = reports.iter().map(|report| report.faults).sum();
    assert!(changes > 50 && faults > 3, "vacuous: jobs have changed {changes} devices under {faults} faults");
}

/// Jobs, configurations, rollouts and registrations keep their promises under faults and after a restore.
#[test]
fn fleet_services_hold() {
    let run_seed = |seed| {
        let again = format!("again: make sim SEED={seed} ARGS=--fleet-services");
        run(&Options::of_fleet_services(seed, 20)).unwrap_or_else(|error| panic!("{error}; {again}"))
    };
    let reports: Vec<Report> = (1..=6).map(run_seed).collect();
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let (changes, registrations) = (sum(|report| report.job_changes), sum(|report| report.acknowledged));
    assert!(
        changes > 100 && registrations > 100,
        "vacuous: {changes} changes, {registrations} registrations"
    );
    assert!(sum(|report| report.faults) > 10, "vacuous: {reports:?}");
    if cfg!(tokio_unstable) {
        assert_eq!(run_seed(1), reports[0], "seed 1 doesn't repeat");
    }
}

/// Routes copy each message once and in order under faults, after a replay and after a restore.
#[test]
fn routes_hold() {
    let run_seed = |seed| {
        let again = format!("again: make sim SEED={seed} ARGS=--routes");
        run(&Options::of_routes(seed, 20)).unwrap_or_else(|error| panic!("{error}; {again}"))
    };
    let reports: Vec<Report> = (1..=6).map(run_seed).collect();
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    assert!(
        sum(|report| report.acknowledged) > 600 && sum(|report| report.faults) > 10,
        "vacuous: {reports:?}"
    );
    if cfg!(tokio_unstable) {
        assert_eq!(run_seed(1), reports[0], "seed 1 doesn't repeat");
    }
}

/// Every replica keeps the latest value of each key. Compaction runs under faults, and makes replicas need snapshots.
#[test]
fn compaction_holds() {
    let run_seed = |seed: u64| {
        let run = run_noting(&Options::of_compaction(seed, 20));
        let again = format!("again: make sim SEED={seed} ARGS=--compaction");
        (run.report.unwrap_or_else(|error| panic!("{error}; {again}")), run.situations)
    };
    let (reports, situations): (Vec<Report>, Vec<Situations>) = (2..=7).map(run_seed).unzip();
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    assert!(sum(|report| report.compacted) > 600 && sum(|report| report.faults) > 10, "vacuous: {reports:?}");
    if cfg!(feature = "zoo") {
        for wanted in ["a snapshot is installed", STALLED_APPLY] {
            assert!(situations.iter().any(|reached| reached.contains_key(wanted)), "not reached: {wanted}");
        }
    }
    if cfg!(tokio_unstable) {
        assert_eq!(run_seed(2).0, reports[0], "seed 2 doesn't repeat");
    }
}

/// The first seeds that choose stalls pass, and their stalls reach apply.
#[test]
#[cfg_attr(not(feature = "zoo"), ignore = "needs the feature `zoo`")]
fn state_stalls_hold() {
    let stalling = (1..=16).map(|seed| Options::from_seed(seed, 10)).filter(|options| options.state_stalls);
    let waits = stalling.take(2).map(|options| {
        let run = run_noting(&options);
        run.report.unwrap_or_else(|error| panic!("{options:?}: {error}"));
        run.situations.get(STALLED_APPLY).copied().unwrap_or(0)
    });
    assert!(waits.sum::<u64>() > 0, "apply has never waited");
}

/// A single node loses only its damaged records, and a seed repeats exactly.
#[test]
fn one_node_holds() {
    let run_seed = |seed| {
        let again = format!("again: make sim SEED={seed} ARGS='--one-node --seconds 10'");
        run(&Options::of_one_node(seed, 10)).unwrap_or_else(|error| panic!("{error}; {again}"))
    };
    let reports: Vec<Report> = (2..=7).map(run_seed).collect();
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    assert!(
        sum(|report| report.acknowledged) > 600 && sum(|report| report.faults) > 10,
        "vacuous: {reports:?}"
    );
    if cfg!(tokio_unstable) {
        assert_eq!(run_seed(2), reports[0], "seed 2 doesn't repeat");
    }
}

/// One seed of each directed run in which retention overtakes a replica or a backup.
#[test]
fn replicas_and_backups_catch_up() {
    for seed in 1..=CatchUp::ALL.len() as u64 {
        let again = format!("again: make sim SEED={seed} ARGS=--catch-up");
        run(&Options::of_catch_up(seed)).unwrap_or_else(|error| panic!("{error}; {again}"));
    }
}

/// Each impairment of a leader, on three nodes and on five.
#[test]
fn an_impaired_leader_costs_neither_availability_nor_copies() {
    for seed in 1..=2 * Impairment::ALL.len() as u64 {
        let again = format!("again: make sim SEED={seed} ARGS=--impaired");
        let report = run(&Options::of_impairment(seed)).unwrap_or_else(|error| panic!("{error}; {again}"));
        assert!(report.faults > 0 && report.acknowledged > 0, "the fault had no effect: {report:?}; {again}");
    }
}

/// Retention continues on full disks. A replica must not stop when it can't write a snapshot.
#[test]
fn retention_frees_full_disks() {
    run(&Options::from_seed(310, 20)).unwrap();
}

/// Seeds that have found bugs. Each bug also has a smaller regression test.
#[test]
fn bugs_stay_fixed() {
    let found = [
        (1021, "a leader whose log has damage can't send a snapshot"),
        (1085, "on a full disk old entries are copied forward for ever"),
        (1116, "a log that has lost its end drops all before it"),
        (3083, "damage that only reading finds stops the start"),
        (50022, "a full replica has no room for the snapshot that it needs"),
    ];
    for (seed, bug) in found {
        run(&Options::from_seed(seed, 20)).unwrap_or_else(|error| panic!("seed {seed}, {bug}: {error}"));
    }
}

#[test]
fn a_quiet_partition_frees_its_log() {
    for seed in 1..=3 {
        let options =
            Options { quiet: true, no_copy: false, restore: false, ..Options::hunting(seed, 3, None) };
        run(&options).unwrap_or_else(|error| panic!("{options:?}: {error}"));
    }
}

/// Ordinary seeds have too few partitions for a node to share its rounds.
#[test]
#[cfg_attr(not(feature = "zoo"), ignore = "needs the feature `zoo`")]
fn shared_rounds_hold() {
    let waits = (1..=2).map(|seed| {
        let options = Options {
            nodes: 3,
            voters: 3,
            partitions: 24,
            producers: 2,
            devices: 0,
            members: 0,
            functions: false,
            moves: false,
            large_twin: false,
            quiet: false,
            faults: vec![Fault::Kill, Fault::PowerCut, Fault::HandOver],
            fault_every_ms: 1000,
            delay_ms: 1,
            disk_us: 15_000,
            ..Options::from_seed(seed, 4)
        };
        let run = run_noting(&options);
        run.report.unwrap_or_else(|error| panic!("{options:?}: {error}"));
        run.situations.get("a small round waits for other groups").copied().unwrap_or(0)
    });
    assert!(waits.sum::<u64>() > 0, "no round was shared");
}
