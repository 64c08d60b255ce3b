//! Guarded bulks, job results, assignments and `Report`, their read requests and their stored forms.

use bytes::Bytes;
use fleetline_devices::assignment_state::{APPLIED, DONE, STARTED};
use fleetline_devices::job_state::{CALLING, COMPLETED, FAILED, WAITING};
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_state::KeyKind;
use fleetline_types::GroupId;
use prost::Message;

use crate::integration::kit::*;

fn key(device: &str) -> DeviceKey {
    DeviceKey::device(device)
}

fn configure(device: &str, desired: &'static str, change: AssignmentChange) -> Configure {
    Configure { key: key(device), desired: desired.into(), assignments: vec![change], ..Configure::default() }
}

/// Asks as another node does.
fn ask(hub: &Hub, ask: FleetAsk) -> FleetAnswer {
    let sent = DeviceRequest { request: Some(Request::Fleet(ask)) }.encode_to_vec();
    let request = DeviceRequest::decode(&sent[..]).unwrap().request.unwrap();
    let answers = Answers { query: hub.query(), head: hub.state.head(), now_ms: hub.now };
    answers.answer(&request).unwrap().unwrap().fleet.unwrap()
}

fn counts(hub: &Hub, of: Counted, number: u64) -> Vec<(u32, u64)> {
    ask(hub, FleetAsk::counts(of, vec![number]))
        .counts
        .iter()
        .map(|count| (count.state, count.devices))
        .collect()
}

#[test]
fn a_refused_guard_stops_the_bulk() {
    let mut hub = Hub::for_fleet(&["a"]);
    let step =
        |version| Op::GuardedBulk(GuardedBulk::new(guard(version), [tags("missing", "{}"), tags("a", "{}")]));
    let replies = hub.ok(step(0)).replies;
    assert_eq!(replies.iter().map(|reply| reply.error.is_none()).collect::<Vec<_>>(), [true, false, true]);
    hub.refused(step(0), ErrorCode::PreconditionFailed);
    assert_eq!(hub.ok(step(replies[0].number)).replies[2].twin.as_ref().unwrap().version, 3);
    assert_eq!(hub.query().counts(Counted::Job, &[]).unwrap(), []);

    hub.refused(Op::GuardedBulk(GuardedBulk::default()), ErrorCode::ArgumentInvalid);
    hub.refused(Op::Bulk(Bulk { ops: vec![BulkItem { op: Some(step(0)) }] }), ErrorCode::ArgumentInvalid);
    hub.refused(
        Op::GuardedBulk(GuardedBulk::new(guard(0), vec![tags("a", "{}"); 256])),
        ErrorCode::MessageTooLarge,
    );
}

#[test]
fn a_guarded_bulk_without_room_for_its_documents_changes_nothing() {
    let mut hub = Hub::for_fleet(&[]);
    let bulk = |new_documents| {
        let document = Op::PutDocument(PutDocument { name: "a".into(), ..PutDocument::default() });
        let changes = [document, Op::Emit(Emit::default())];
        Op::GuardedBulk(GuardedBulk { new_documents, ..GuardedBulk::new(guard(0), changes) })
    };
    assert!(hub.apply(bulk(2)).error.is_some(), "the field needs level 4");
    let level = fleetline_types::Feature::Alarms.level();
    hub.state.set_level(level);
    hub.state.set_limits(DeviceLimits { documents_max: 1, ..DeviceLimits::at(level) });
    hub.refused(bulk(2), ErrorCode::IotHubQuotaExceeded);
    assert_eq!((hub.state.head().documents, hub.events().len()), (0, 0));
    hub.state.set_limits(DeviceLimits { documents_max: 2, ..DeviceLimits::at(level) });
    hub.ok(bulk(2));
    assert_eq!((hub.state.head().documents, hub.events().len()), (2, 1));

    let encoded = GuardedBulk { new_documents: 2, ..GuardedBulk::default() }.encode_to_vec();
    assert_eq!(hex(&encoded), "1802");
}

#[test]
fn a_job_records_each_outcome() {
    let mut hub = Hub::for_fleet(&["a", "b"]);
    let changes = [tags("a", "{}"), tags("a", "{}"), tags("b", "[]"), tags("b", "{}"), tags("missing", "{}")];
    let replies = hub.ok(Op::GuardedBulk(GuardedBulk::new(guard(0), changes).for_job(7))).replies;
    assert!(replies.iter().all(|reply| reply.twin.is_none()));
    hub.ok(delete(key("a"), Condition::any()));
    let results = ask(&hub, FleetAsk::results(7, 0, Bytes::new(), 9)).results;
    let found: Vec<_> =
        results.iter().map(|result| (&*result.key.device, result.row.state, result.row.error_code)).collect();
    let (malformed, missing) = (ErrorCode::IotHubFormatError.number(), ErrorCode::DeviceNotFound.number());
    assert_eq!(found, [("a", COMPLETED, 0), ("b", FAILED, malformed), ("missing", FAILED, missing)]);
    assert_eq!(counts(&hub, Counted::Job, 7), [(COMPLETED, 1), (FAILED, 2)]);
}

#[test]
fn a_result_changes_only_from_the_expected_state() {
    let mut hub = Hub::for_fleet(&[]);
    let note = |expected, state| NoteResult::new(7, key("a"), expected, state);
    hub.ok(Op::NoteResult(note(Some(0), CALLING)));
    hub.refused(Op::NoteResult(note(Some(0), CALLING)), ErrorCode::PreconditionFailed);
    hub.refused(Op::NoteResult(note(None, 0)), ErrorCode::ArgumentInvalid);
    hub.now += 5;
    let answered = |bytes| {
        let mut note = note(Some(CALLING), COMPLETED);
        note.result.payload = vec![b'1'; bytes].into();
        Op::NoteResult(note)
    };
    hub.refused(answered(JOB_PAYLOAD_MAX + 1), ErrorCode::MessageTooLarge);
    hub.ok(answered(JOB_PAYLOAD_MAX));
    let row = hub.query().job_result(7, &key("a")).unwrap().unwrap();
    assert_eq!((row.created_ms, row.changed_ms, row.payload.len()), (START, START + 5, JOB_PAYLOAD_MAX));
    assert_eq!(counts(&hub, Counted::Job, 7), [(COMPLETED, 1)]);
}

/// Later changes of the same entry must not see the deleted rows, which are still in the store.
#[test]
fn a_dropped_job_is_gone_within_its_round() {
    let mut hub = Hub::for_fleet(&[]);
    let note = |job, device| Op::NoteResult(NoteResult::new(job, key(device), Some(0), WAITING));
    for job in [u64::MAX - 1, u64::MAX] {
        hub.ok(note(job, "a"));
    }
    let ops = [note(u64::MAX, "b"), Op::DropJob(DropJob { job: u64::MAX }), note(u64::MAX, "a")];
    let replies = hub.ok(Op::Bulk(Bulk { ops: ops.map(|op| BulkItem { op: Some(op) }).into() })).replies;
    assert_eq!(replies, vec![DeviceReply::default(); 3]);
    assert_eq!(counts(&hub, Counted::Job, u64::MAX), [(WAITING, 1)]);
    let jobs = |device, jobs| -> Vec<u64> {
        ask(&hub, FleetAsk::results_of(key(device), jobs)).results.iter().map(|result| result.job).collect()
    };
    assert_eq!(jobs("a", vec![]), [u64::MAX - 1, u64::MAX]);
    assert_eq!((jobs("a", vec![u64::MAX, 3]), jobs("b", vec![]).len()), (vec![u64::MAX], 0));
}

#[test]
fn results_and_assigned_devices_come_in_pages() {
    let devices = ["a", "b", "c", "d", "e"];
    let mut hub = Hub::for_fleet(&devices);
    for (device, state) in devices.into_iter().zip([STARTED, DONE, STARTED, DONE, STARTED]) {
        hub.now += 1;
        hub.ok(Op::Configure(configure(device, "", AssignmentChange::set(9, state))));
        hub.ok(Op::NoteResult(NoteResult::new(9, key(device), None, state)));
    }
    let pages = |question: &dyn Fn(Bytes) -> FleetAsk| {
        let (mut pages, mut from) = (Vec::new(), Bytes::new());
        while pages.is_empty() || !from.is_empty() {
            let FleetAnswer { results, views, next, .. } = ask(&hub, question(from));
            let keys = results
                .into_iter()
                .map(|result| result.key)
                .chain(views.into_iter().map(|view| view.device.key));
            pages.push(keys.map(|key| key.device).collect::<String>());
            from = next;
        }
        pages
    };
    assert_eq!(pages(&|from| FleetAsk::results(9, 0, from, 2)), ["ab", "cd", "e"]);
    assert_eq!(pages(&|from| FleetAsk::results(9, STARTED, from, 2)), ["ac", "e"]);
    assert_eq!(pages(&|from| FleetAsk::assigned(9, vec![], None, from, 2)), ["ab", "cd", "e"]);
    assert_eq!(pages(&|from| FleetAsk::assigned(9, vec![DONE], None, from, 2)), ["bd"]);
    assert_eq!(pages(&|from| FleetAsk::assigned(9, vec![], Some(START + 3), from, 2)), ["ab", "c", ""]);
    assert!(ask(&hub, FleetAsk::indexes()).indexes.unwrap().is_complete());
}

#[test]
fn configure_changes_desired_properties_and_assignments_together() {
    let mut hub = Hub::for_fleet(&["a"]);
    hub.open(&key("a"), place(1, 1));
    hub.events();
    let applied = || AssignmentChange::set(5, APPLIED).named("fast").expecting(0);
    let change = configure("a", r#"{"x":1}"#, applied());
    let refusals = [
        (Configure { if_version: 2, ..change.clone() }, ErrorCode::PreconditionFailed),
        (Configure { if_reported_version: 2, ..change.clone() }, ErrorCode::PreconditionFailed),
        (configure("a", r#"{"x":1}"#, applied().expecting(APPLIED)), ErrorCode::PreconditionFailed),
        (configure("a", "[]", applied()), ErrorCode::IotHubFormatError),
        (configure("b", "", applied()), ErrorCode::DeviceNotFound),
    ];
    for (refused, code) in refusals {
        hub.refused(Op::Configure(refused), code);
    }
    assert_eq!(
        hub.ok(Op::Configure(Configure { if_version: 1, if_reported_version: 1, ..change })).number,
        2
    );
    assert!(hub.effects.iter().any(|effect| matches!(effect, Effect::Wake { wake: Wake::Desired, .. })));
    assert_eq!(hub.event_names(), ["updateTwin a"]);

    hub.now += 5;
    for change in [AssignmentChange::set(5, APPLIED), AssignmentChange::set(4, STARTED)] {
        assert_eq!(hub.ok(Op::Configure(configure("a", "", change))).number, 2);
        assert_eq!(hub.effects, [], "assignments alone emit no event");
    }
    let stored = [
        Assignment { number: 4, state: STARTED, since_ms: START + 5, name: String::new(), fallbacks: 0 },
        Assignment { number: 5, state: APPLIED, since_ms: START, name: "fast".into(), fallbacks: 0 },
    ];
    assert_eq!(hub.query().twin(&key("a")).unwrap().unwrap().assignments, stored);
    assert_eq!(counts(&hub, Counted::Assignment, 5), [(APPLIED, 1)]);
    hub.ok(delete(key("a"), Condition::any()));
    assert_eq!(hub.query().counts(Counted::Assignment, &[]).unwrap(), []);
}

#[test]
fn assignments_are_limited() {
    let mut hub = Hub::for_fleet(&["a"]);
    let assignments =
        (1..=ASSIGNMENTS_MAX as u64).map(|number| AssignmentChange::set(number, APPLIED)).collect();
    hub.ok(Op::Configure(Configure { key: key("a"), assignments, ..Configure::default() }));
    hub.refused(
        Op::Configure(configure("a", "", AssignmentChange::set(0, APPLIED))),
        ErrorCode::IotHubQuotaExceeded,
    );
    hub.refused(Op::Configure(configure("a", "", AssignmentChange::set(1, 256))), ErrorCode::ArgumentInvalid);
}

#[test]
fn a_report_needs_current_credentials_but_no_session() {
    let mut hub = Hub::for_fleet(&["a"]);
    hub.events();
    let checked = hub.auth(&key("a"));
    let by_device = || report(&key("a"), Some(checked), r#"{"x":1}"#);
    assert_eq!(hub.ok(by_device()).number, 2);
    assert_eq!(hub.event_names(), ["updateTwin a"]);
    hub.ok(disable(key("a"), true));
    hub.refused(by_device(), ErrorCode::DeviceDisabled);
    assert_eq!(hub.ok(report(&key("a"), None, "{}")).number, 3);
    hub.ok(disable(key("a"), false));
    hub.refused(by_device(), ErrorCode::ServerBusy);
}

#[test]
fn a_change_of_the_edge_capability_emits_an_event_from_level_3_on() {
    let events = |mut hub: Hub| {
        hub.events();
        [true, false, true].map(|edge| {
            hub.ok(put_spec(key("a"), DeviceSpec { edge, ..DeviceSpec::default() }, Condition::any()));
            hub.event_names().join(", ")
        })
    };
    assert_eq!(events(Hub::with(&["a"])), [""; 3]);
    let created = "createDeviceIdentity a/$edgeAgent, createDeviceIdentity a/$edgeHub";
    assert_eq!(events(Hub::for_fleet(&["a"])), [created, "updateTwin a", "updateTwin a"]);
}

#[test]
fn the_level_of_a_bulk_is_that_of_its_changes() {
    let bulk = |op| Bulk { ops: [tags("a", "{}"), op].map(|op| BulkItem { op: Some(op) }).into() };
    let closing =
        |expiry_secs| bulk(Op::CloseSession(CloseSession { expiry_secs, ..CloseSession::default() }));
    assert_eq!([None, Some(5)].map(|expiry| DeviceCommand::new(Op::Bulk(closing(expiry))).level()), [1, 2]);

    let commit = Commit { changes: bulk(Op::DropJob(DropJob { job: 1 })), ..Commit::default() };
    assert_eq!(commit.changes.level(), 3);
    Hub::with(&["a"]).refused(Op::Bulk(commit.changes), ErrorCode::ArgumentInvalid);
    assert_eq!([2, 3].map(|level| DeviceLimits::at(level).documents_max), [1_000_000, 20_000_000]);
}

/// A restore raises versions and rewrites every twin.
#[test]
fn a_restore_keeps_indexes_results_and_assignments() {
    let mut hub = Hub::for_fleet(&["a"]);
    hub.ok(set_indexes(&["properties.desired.x"]));
    hub.ok(Op::GuardedBulk(GuardedBulk::new(guard(0), [tags("a", r#"{"site":1}"#)]).for_job(7)));
    hub.ok(Op::Configure(configure("a", r#"{"x":1}"#, AssignmentChange::set(5, APPLIED))));
    let fleet_rows = |hub: &Hub| {
        hub.store.rows().into_iter().filter(|(row, _)| row.kind >= KeyKind::Index).collect::<Vec<_>>()
    };
    let before = fleet_rows(&hub);
    let group = GroupId::of_partition(PARTITION);
    after_restore::Renewal::new(group, after_restore::Wishes::default()).in_place(&hub.store).unwrap();
    assert!(hub.query().twin(&key("a")).unwrap().unwrap().version > after_restore::STEP);
    assert_eq!(fleet_rows(&hub), before);
    check_head(&hub.store);
}

#[test]
fn a_restore_adopts_documents_that_only_the_newer_backup_has() {
    use after_restore::documents::{AfterRestore, DocumentKind, NewerDocuments};

    let mut hub = Hub::for_fleet(&[]);
    hub.ok(guard(0));
    let adopt = AfterRestore::FollowNewerAndAdopt(|_, _| None, |_| Some((Bytes::from("locked"), "is new")));
    let follow = AfterRestore::FollowNewer(|_, _| None);
    let kinds =
        [("p", adopt), ("q", follow)].map(|(prefix, after_restore)| DocumentKind { prefix, after_restore });
    let mut newer = NewerDocuments::new(&kinds);
    for name in ["pass", "p1", "q1"] {
        newer.note(KeyKind::Document, name.as_bytes(), &DocumentRow::default().encode_to_vec()).unwrap();
    }
    assert_eq!(newer.apply(&hub.store, PARTITION).unwrap(), ["1: is new"]);
    let stored = hub.query().documents("", "", 9).unwrap();
    let stored: Vec<_> = stored.iter().map(|(name, row)| (name.as_str(), row.value.len())).collect();
    assert_eq!(stored, [("p1", "locked".len()), ("pass", 0)]);
    check_head(&hub.store);
}

#[test]
fn an_import_can_keep_the_status_and_the_credentials() {
    let mut hub = Hub::for_fleet(&[]);
    let auth =
        AuthRow { kind: AuthKind::SelfSigned as i32, primary_thumbprint: "AB".into(), ..AuthRow::default() };
    let locked = DeviceSpec { disabled: true, status_reason: "stolen".into(), auth, ..DeviceSpec::default() };
    hub.ok(put_spec(key("a"), locked.clone(), Condition::absent()));
    let mut import = |keeps_status, keeps_auth| {
        let put = PutDevice { key: key("a"), condition: Condition::upsert(), ..PutDevice::default() };
        let import = ImportDevice { put, keeps_status, keeps_auth, ..ImportDevice::default() };
        hub.ok(Op::ImportDevice(Box::new(import))).device.unwrap().spec
    };
    assert_eq!(import(true, true), locked);
    assert_eq!(import(false, true), DeviceSpec { auth: locked.auth, ..DeviceSpec::default() });
    assert_eq!(import(true, false), DeviceSpec::default());
}

#[test]
fn the_stored_form_of_an_import_is_pinned() {
    for (keeps_status, keeps_auth, flag) in [(true, false, "3001"), (false, true, "3801")] {
        let import = ImportDevice {
            put: PutDevice { key: key("d"), condition: Condition::upsert(), ..PutDevice::default() },
            reported: "{}".into(),
            desired_version: 3,
            reported_version: 4,
            model_id: "m".into(),
            keeps_status,
            keeps_auth,
        };
        let command = DeviceCommand::new(Op::ImportDevice(Box::new(import)));
        let (head, body) = command.encode_entry();
        assert_eq!(hex(&body), format!("e2011c0a0d0a030a016412021a001a02080312027b7d180320042a016d{flag}"));
        assert_eq!(DeviceCommand::decode_entry(&head, &body).unwrap(), command);
    }
}

/// These bytes are in logs and on disks, so they must never change.
#[test]
fn stored_forms_are_pinned() {
    let result = JobResultRow {
        state: 4,
        error_code: 5,
        error_text: "e".into(),
        created_ms: 6,
        changed_ms: 7,
        status: Some(0),
        payload: "1".into(),
        generation: String::new(),
    };
    let change = AssignmentChange::set(5, 2).expecting(0).named("n");
    let path = IndexPath { segments: vec!["p".into()] };
    let operations = [
        (
            Op::GuardedBulk(GuardedBulk::new(Op::Reindex(Reindex { twins: 2 }), []).for_job(7)),
            "aa01090a05da010208021007",
        ),
        (
            Op::NoteResult(NoteResult { job: 7, key: key("d"), expected: Some(0), result }),
            "b2011b080712030a016418002210080410051a01652006280730003a0131",
        ),
        (Op::DropJob(DropJob { job: 7 }), "ba01020807"),
        (
            Op::Configure(Configure {
                if_version: 1,
                if_reported_version: 2,
                ..configure("d", "{}", change)
            }),
            "c201180a030a01641001180222027b7d2a0908051000180222016e",
        ),
        (report(&key("d"), Some(3), "{}"), "ca010b0a030a016410031a027b7d"),
        (Op::SetIndexes(SetIndexes { paths: vec![path.clone()] }), "d201050a030a0170"),
    ];
    for (op, expected) in operations {
        assert_eq!(hex(&DeviceCommand::new(op).encode_entry().1), expected);
    }
    let assignments = vec![Assignment { number: 5, state: 2, since_ms: 6, name: "n".into(), fallbacks: 0 }];
    assert_eq!(hex(&TwinRow { assignments, ..TwinRow::default() }.encode_to_vec()), "3a0908051002180622016e");
    let declared = vec![DeclaredIndex { number: 16, path, complete: true }];
    let indexes = IndexesRow { built_in_complete: true, declared, build_from: "d".into(), removals: 2 };
    assert_eq!(hex(&indexes.encode_to_vec()), "08011209081012030a017018011a01642002");

    let mut hub = Hub::for_fleet(&["d"]);
    hub.now = 6;
    hub.ok(Op::NoteResult(NoteResult::new(7, key("d"), None, 3)));
    hub.ok(Op::Configure(configure("d", "", AssignmentChange::set(5, 2))));
    let rows = hub.store.rows().into_iter().filter(|(row, _)| row.kind >= KeyKind::Index);
    let rows: Vec<_> =
        rows.map(|(row, value)| format!("{} {} {}", row.kind as u8, hex(&row.key), hex(&value))).collect();
    let expected = [
        "23  0801",
        "23 0400000000000000050264 0000000000000006",
        "24 000000000000000764 080320062806",
        "25 00000000000000000703 0801",
        "25 01000000000000000502 0801",
    ];
    assert_eq!(rows, expected);
}

fn install(version: &str) -> Op {
    let update =
        InstalledUpdate { name: "t".into(), version: version.into(), sha256: "a".into(), offer_id: 7 };
    Op::Configure(Configure { key: key("d"), installed: Some(Box::new(update)), ..Configure::default() })
}

fn set_token(hash: &'static str) -> Op {
    Op::SetUpdateToken(SetUpdateToken { key: key("d"), hash: hash.into() })
}

#[test]
fn installed_updates_and_imported_tokens_are_pinned_and_need_level_4() {
    let mut hub = Hub::for_fleet(&["d"]);
    for (op, expected) in [
        (install("2"), "c201120a030a0164320b0a01741201321a01612007"),
        (set_token("h"), "8202080a030a0164120168"),
    ] {
        assert_eq!(hex(&DeviceCommand::new(op.clone()).encode_entry().1), expected);
        hub.refused(Op::GuardedBulk(GuardedBulk::new(guard(0), [op.clone()])), ErrorCode::ArgumentInvalid);
        hub.refused(op, ErrorCode::ArgumentInvalid);
    }
    let spec = DeviceSpec { update_token_hash: "h".into(), ..DeviceSpec::default() };
    assert_eq!(hex(&spec.encode_to_vec()), "1a00420168");
    let twin = TwinRow { installed: Some(Box::default()), ..TwinRow::default() };
    assert_eq!(hex(&twin.encode_to_vec()), "4a00");
}

#[test]
fn generations_and_fallbacks_are_pinned_and_need_level_5() {
    let mut hub = Hub::for_fleet(&["d"]);
    hub.state.set_level(fleetline_types::Feature::RolloutOperations.level());
    let plain = Configure { key: key("d"), ..Configure::default() };
    let assignments = vec![AssignmentChange { fallbacks: Some(2), ..AssignmentChange::set(5, STARTED) }];
    for (configure, expected) in [
        (Configure { if_generation: "1".into(), ..plain.clone() }, "c201080a030a01643a0131"),
        (Configure { removes_installed: true, ..plain.clone() }, "c201070a030a01644001"),
        (Configure { assignments, ..plain }, "c2010d0a030a01642a06080518052802"),
    ] {
        let op = Op::Configure(configure);
        assert_eq!(hex(&DeviceCommand::new(op.clone()).encode_entry().1), expected);
        hub.refused(op, ErrorCode::ArgumentInvalid);
    }
    assert_eq!(hex(&Assignment { fallbacks: 2, ..Assignment::default() }.encode_to_vec()), "2802");
}

#[test]
fn the_verdict_of_a_deleted_device_remains_from_level_5_on() {
    for (level, verdicts) in [(4, Vec::new()), (5, vec![(fleetline_devices::assignment_state::SILENT, 1)])] {
        let mut hub = Hub::for_fleet(&["d"]);
        hub.state.set_level(level);
        hub.ok(Op::Configure(configure("d", "", AssignmentChange::set(5, STARTED))));
        assert_eq!(counts(&hub, Counted::Rollout, 5), [(STARTED, 1)]);
        hub.ok(delete(key("d"), Condition::any()));
        assert_eq!(counts(&hub, Counted::Rollout, 5), verdicts);
        hub.ok(Op::DropJob(DropJob { job: 5 }));
        assert_eq!(counts(&hub, Counted::Rollout, 5), []);
    }
}

#[test]
fn a_new_installed_update_emits_one_event_and_keeps_the_etag() {
    let mut hub = Hub::for_fleet(&["d"]);
    hub.state.set_level(fleetline_types::Feature::RolloutOperations.level());
    hub.events();
    for _ in 0..2 {
        assert_eq!(hub.ok(install("2")).number, 1);
    }
    let events = hub.events();
    assert_eq!(events.len(), 1);
    assert_eq!(json(&events[0].body)["installedUpdate"]["version"], "2");
}

#[test]
fn an_imported_token_outlasts_updates_of_its_device_but_not_the_device() {
    let mut hub = Hub::for_fleet(&["d"]);
    hub.state.set_level(fleetline_types::Feature::RolloutOperations.level());
    hub.ok(set_token("first"));
    hub.ok(put(key("d"), Condition::any()));
    let old = hub.device(&key("d"));
    assert_eq!(old.spec.update_token_hash, b"first");
    hub.ok(set_token("second"));
    assert!(hub.apply(report(&key("d"), Some(old.auth_version), "{}")).error.is_some());
    hub.ok(delete(key("d"), Condition::any()));
    hub.refused(set_token("third"), ErrorCode::DeviceNotFound);
    hub.ok(put_spec(key("d"), old.spec, Condition::absent()));
    assert!(hub.device(&key("d")).spec.update_token_hash.is_empty());
}
