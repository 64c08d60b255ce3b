//! A sample of the planted bugs, with one test for each. `make mutation-tests` checks all of them.

use fleetline_sim::{Options, RecordedSeeds, mutants, run};

/// How many seeds a test tries, the recorded seed included.
const SEEDS_MAX: usize = 40;

/// Asserts that some seed fails with the bug and passes without it.
fn find(name: &str) {
    let mutant = mutants().find(|mutant| *mutant == name);
    assert!(mutant.is_some(), "no planted bug has the name {name}");
    let recorded = RecordedSeeds::read().unwrap();
    let found = recorded.search_order(name).take(SEEDS_MAX).find(|seed| {
        let options = Options::hunting(*seed, RecordedSeeds::SECONDS, mutant);
        eprintln!("{name}: seed {seed}");
        run(&options).is_err() && run(&Options { mutant: None, ..options }).is_ok()
    });
    let seed = found.unwrap_or_else(|| panic!("none of {SEEDS_MAX} seeds finds the bug: {name}"));
    if found != recorded.get(name) {
        eprintln!("{name}: record seed {seed} with `make mutation-tests ARGS=--record`");
    }
}

/// Asserts that the directed run of a bug needs no search: each seed passes without the bug, and reports `violation` with it.
fn find_with_each_seed(name: &'static str, violation: &str) {
    for seed in 1..=3 {
        let options = Options::hunting(seed, RecordedSeeds::SECONDS, Some(name));
        let control = run(&Options { mutant: None, ..options.clone() });
        assert!(control.is_ok(), "seed {seed} without the bug: {control:?}");
        let found = run(&options);
        assert!(found.as_ref().is_err_and(|error| error.contains(violation)), "seed {seed}: {found:?}");
    }
}

#[test]
fn stale_answers_confirm_a_read() {
    find_with_each_seed("answers from before a read confirm it", "after epoch 4 was acknowledged");
}

#[test]
fn stale_replica_is_trusted_after_a_checkpoint() {
    find_with_each_seed("a checkpoint forgets that a replica is distrusted", "has forgotten entry");
}

macro_rules! tests {
    ($($test:ident: $bug:literal,)*) => {
        $(
            #[test]
            fn $test() {
                find($bug);
            }
        )*
    };
}

tests! {
    // Consensus, streams, devices and MQTT topics.
    entries_are_acknowledged_before_they_are_on_disk: "entries are acknowledged before they are on disk",
    a_vote_counts_before_it_is_on_disk: "a vote counts before it is on disk",
    a_round_is_dropped_when_the_state_store_stalls: "a round is dropped when the state store stalls",
    a_checkpoint_may_go_back: "a checkpoint may go back",
    a_takeover_doesnt_fence_the_last_connection: "a takeover doesn't fence the last connection",
    a_living_node_may_be_given_up: "a living node may be given up",
    a_message_of_qos_2_that_comes_again_is_stored_again: "a message of QoS 2 that comes again is stored again",
    a_will_is_sent_although_its_client_is_back: "a will is sent although its client is back",
    a_restored_reader_stays_beyond_the_end_of_its_partition: "a restored reader stays beyond the end of its partition",
    // Wrong clocks, damaged state, frozen nodes, the largest twin and an operator.
    retention_goes_by_the_leaders_wall_clock: "retention goes by the leader's wall clock",
    a_quiet_partition_keeps_its_log: "a quiet partition keeps its log",
    a_clock_that_jumps_is_believed_at_once: "a clock that jumps is believed at once",
    a_damaged_state_is_opened_as_empty: "a damaged state is opened as empty",
    a_silent_leader_is_never_replaced: "a silent leader is never replaced",
    an_event_that_fits_no_record_stops_the_partition: "an event that fits no record stops the partition",
    a_node_may_be_given_up_although_a_majority_needs_it: "a node may be given up although a majority needs it",
    // Fleet management.
    an_index_row_outlives_its_value: "an index row outlives its value",
    an_incomplete_index_is_used: "an incomplete index is used",
    a_removed_assignment_stays_in_the_counts: "a removed assignment stays in the counts",
    a_guarded_bulk_ignores_its_guard: "a guarded bulk ignores its guard",
    a_cancelled_job_goes_on: "a cancelled job goes on",
    a_removed_configuration_leaves_its_properties: "a removed configuration leaves its properties",
    registration_enables_a_disabled_device: "registration enables a disabled device",
    silent_devices_arent_counted: "silent devices aren't counted",
    a_rollout_goes_on_after_a_restore: "a rollout goes on after a restore",
    // Routing.
    a_routes_checkpoint_passes_an_undelivered_message: "a route's checkpoint passes an undelivered message",
    a_refused_guard_appends_anyway: "a refused guard appends anyway",
    a_refused_message_isnt_parked: "a refused message isn't parked",
    a_position_of_an_earlier_generation_is_believed: "a position of an earlier generation is believed",
    a_restored_position_keeps_its_old_offset: "a restored position keeps its old offset",
    an_old_kafka_generation_may_commit: "an old Kafka generation may commit",
    a_routed_qos_0_message_bypasses_the_log: "a routed QoS 0 message bypasses the log",
}
