//! Each check of `operations` finds its violation, and accepts the nearest behavior that is correct.

use std::ops::Range;

use fleetline_checker::operations::{
    Census, Credential, Failure, Fault, HealthReport, Login, Observations, Probe, Replica, Revocation,
    check_copies, check_health, check_leaders, check_revocation, check_service,
};

const REPLICAS: usize = 3;

fn fault(seconds: Range<u64>, impaired: usize) -> Fault {
    let issues = vec!["disk-stalled".to_owned()];
    let (from, to) = (seconds.start * 1000, seconds.end * 1000);
    Fault { name: "a fault".to_owned(), from, to, impaired, issues, ..Fault::default() }
}

/// 200 s in which a device tries each second and fails in `outage`. Health reports `issue` in `reported`.
fn observe(outage: Range<u64>, issue: &str, reported: Range<u64>, faults: &[Fault]) -> Observations {
    let probe = |second: u64| Probe {
        node: 1,
        partition: 0,
        from: second * 1000,
        to: second * 1000 + 500,
        was_ready: true,
        error: outage.contains(&second).then(|| "refused".to_owned()),
    };
    let report = |second: u64| {
        let issues = reported.contains(&second).then(|| (issue.to_owned(), String::new()));
        HealthReport {
            from: second * 1000,
            to: second * 1000 + 500,
            issues: Some(issues.into_iter().collect()),
        }
    };
    let (probes, health) = ((0..200).map(probe).collect(), (0..200).map(report).collect());
    Observations { faults: faults.to_vec(), probes, health, ..Observations::default() }
}

#[track_caller]
fn assert_violated(result: Result<(), Failure>, part: &str) {
    assert!(matches!(&result, Err(Failure::Violated(text)) if text.contains(part)), "{result:?}");
}

#[test]
fn an_outage_may_last_15_seconds() {
    let check = |outage| check_service(&observe(outage, "", 0..0, &[fault(10..100, 1)]), REPLICAS);
    assert_eq!(check(10..25), Ok(()));
    assert_violated(check(10..26), "from 10.0 s to 25.5 s (a fault): refused");
}

#[test]
fn an_outage_counts_only_with_a_majority() {
    let two = [fault(10..60, 1), fault(20..50, 1)];
    assert_eq!(check_service(&observe(10..65, "", 0..0, &two), REPLICAS), Ok(()));
    assert_violated(check_service(&observe(10..70, "", 0..0, &two), REPLICAS), "from 51.0 s");
    assert_violated(check_service(&observe(10..65, "", 0..0, &two), 5), "from 10.0 s");
    let between_attempts = Fault { from: 20_600, to: 20_900, ..fault(0..0, Fault::ALL) };
    assert_eq!(check_service(&observe(10..30, "", 0..0, &[between_attempts]), REPLICAS), Ok(()));
}

#[test]
fn a_node_that_is_not_ready_may_refuse() {
    let mut observed = observe(10..100, "", 0..0, &[]);
    observed.probes[20..95].iter_mut().for_each(|probe| probe.was_ready = false);
    assert_eq!(check_service(&observed, REPLICAS), Ok(()));
}

#[test]
fn health_must_name_the_cause_after_30_seconds() {
    let check =
        |issue, reported| check_health(&observe(10..80, issue, reported, &[fault(10..80, 1)]), REPLICAS);
    assert_eq!(check("disk-stalled", 40..80), Ok(()));
    assert_violated(check("disk-stalled", 41..80), "at 40.0 s health reports nothing");
    assert_violated(check("disk-stalled", 40..60), "at 60.0 s health reports nothing");
    assert_violated(check("node-away", 10..80), "reports only");
}

#[test]
fn health_must_name_a_fault_that_devices_do_not_notice() {
    let faults = [Fault { must_be_reported: true, ..fault(10..80, 1) }];
    assert_eq!(check_health(&observe(0..0, "disk-stalled", 40..80, &faults), REPLICAS), Ok(()));
    assert_violated(check_health(&observe(0..0, "", 0..0, &faults), REPLICAS), "reports nothing");
    assert_eq!(check_health(&observe(0..0, "", 0..0, &[fault(10..80, 1)]), REPLICAS), Ok(()));
}

#[test]
fn health_must_answer_while_there_is_a_majority() {
    let check = |impaired| {
        let mut observed = observe(10..80, "", 0..0, &[fault(10..80, impaired)]);
        observed.health[10..80].iter_mut().for_each(|report| report.issues = None);
        check_health(&observed, REPLICAS)
    };
    assert_violated(check(1), "gives no report");
    assert_eq!(check(Fault::ALL), Ok(()));
}

#[test]
fn health_must_be_clear_a_minute_after_the_last_repair() {
    let check =
        |reported, faults: &[Fault]| check_health(&observe(0..0, "damaged", reported, faults), REPLICAS);
    assert_eq!(check(10..80, &[fault(10..20, 1)]), Ok(()));
    assert_violated(check(10..81, &[fault(10..20, 1)]), "60.0 s after the last repair");
    assert_eq!(check(10..130, &[fault(10..20, 1), fault(60..70, 1)]), Ok(()));
    assert_eq!(check(10..200, &[Fault { to: u64::MAX, ..fault(10..20, 1) }]), Ok(()));
}

#[test]
fn a_revoked_credential_must_be_refused_at_once() {
    let credential = Credential { kind: "key", number: 1 };
    let check = |logins: &[(u64, bool)], kinds: &[&str]| {
        let logins =
            logins.iter().map(|&(from, was_accepted)| Login { credential, node: 2, from, was_accepted });
        let revocations = vec![Revocation { credential, returned: 100 }];
        check_revocation(
            &Observations { logins: logins.collect(), revocations, ..Observations::default() },
            kinds,
        )
    };
    assert_eq!(check(&[(100, true), (101, false)], &["key"]), Ok(()));
    assert_violated(
        check(&[(50, true), (101, true)], &["key"]),
        "node 2 accepted a key at 0.1 s, 1 ms after",
    );
    // It never worked, it wasn't tried afterwards, or a kind is missing.
    assert!(matches!(check(&[(50, false), (101, false)], &["key"]), Err(Failure::Vacuous(_))));
    assert!(matches!(check(&[(50, true)], &["key"]), Err(Failure::Vacuous(_))));
    assert!(matches!(check(&[(50, true), (101, false)], &["key", "password"]), Err(Failure::Vacuous(_))));
}

/// A census of partition 0: the nodes that answer, and the group's members. Each member that answers has a replica.
fn census(second: u64, wanted: usize, answering: &[u64], members: &[u64]) -> Census {
    let replica = Replica { members: members.iter().copied().collect(), led_term: Some(1) };
    let replicas = |node: &u64| members.contains(node).then(|| (0, replica.clone())).into_iter().collect();
    Census {
        at: second * 1000,
        wanted,
        nodes: answering.iter().map(|node| (*node, replicas(node))).collect(),
    }
}

/// Nodes 1 to 3 have the partition, and then the cluster looks as given for 20 s.
fn copies_after_change(wanted: usize, answering: &[u64], members: &[u64]) -> Result<(), Failure> {
    let later = (1..20).map(|second| census(second, wanted, answering, members));
    let censuses = [census(0, 3, &[1, 2, 3], &[1, 2, 3])].into_iter().chain(later).collect();
    check_copies(&Observations { censuses, ..Observations::default() })
}

#[test]
fn a_copy_may_be_deleted_only_if_it_is_replaced_or_unwanted() {
    assert_violated(copies_after_change(3, &[1, 2], &[1]), "node 2 deleted its copy of partition 0");
    assert_violated(copies_after_change(3, &[1, 2, 3], &[1, 2]), "leaves 2 of 3 copies");
    assert_eq!(copies_after_change(3, &[1, 2], &[1, 2]), Ok(()));
    assert_eq!(copies_after_change(1, &[1, 2], &[1]), Ok(()));
    assert_eq!(copies_after_change(3, &[1, 2, 3, 4], &[1, 2, 4]), Ok(()));
    assert_eq!(copies_after_change(3, &[1, 2, 3], &[1, 2, 4]), Ok(()));
}

#[test]
fn a_replica_may_be_dropped_and_fetched_again() {
    let members = |second| if (5..10).contains(&second) { &[1, 2][..] } else { &[1, 2, 3] };
    let censuses = (0..30).map(|second| census(second, 3, &[1, 2, 3], members(second))).collect();
    assert_eq!(check_copies(&Observations { censuses, ..Observations::default() }), Ok(()));
}

#[test]
fn leaders_must_settle_when_all_nodes_are_slow() {
    let check = |is_uniform, term: fn(u64) -> u64| {
        let census = |second| {
            let replica = Replica { led_term: Some(term(second)), ..Replica::default() };
            Census { at: second * 1000, wanted: 3, nodes: [(1, [(0, replica)].into())].into() }
        };
        let faults = vec![Fault { is_uniform, ..fault(0..60, 0) }];
        check_leaders(&Observations {
            faults,
            censuses: (0..60).map(census).collect(),
            ..Observations::default()
        })
    };
    assert_eq!(check(true, |second| second.min(17)), Ok(()));
    assert_violated(check(true, |second| second / 10), "partition 0 had leaders");
    assert_eq!(check(false, |second| second / 10), Ok(()));
}

#[test]
fn no_observations_show_nothing() {
    let nothing = Observations::default();
    for result in
        [check_service(&nothing, REPLICAS), check_health(&nothing, REPLICAS), check_copies(&nothing)]
    {
        assert!(matches!(result, Err(Failure::Vacuous(_))), "{result:?}");
    }
}
