//! Random operations of fleet management, mixed with the steps that change identities and twins.

use bytes::Bytes;
use fleetline_devices::*;
use proptest::prelude::*;

use crate::integration::kit::*;
use crate::integration::steps::{Step, StepKind, document, resolve, single, target_key};

/// The paths that steps declare as indexes. `document` gives them values.
pub(crate) const PATHS: [&str; 4] =
    ["properties.desired.x", "properties.desired.x.y", "properties.reported.x.y", "properties.reported.w"];
/// The numbers of jobs and of configurations. The highest has no key after its key range.
pub(crate) const NUMBERS: [u64; 2] = [1, u64::MAX];

/// A step of fleet management, or any other step but a bulk.
pub(crate) fn fleet_step() -> impl Strategy<Value = Step> {
    (single(), any::<bool>())
        .prop_map(|(step, is_fleet)| if is_fleet { Step { action: StepKind::Fleet, ..step } } else { step })
}

pub(crate) fn fleet_op(hub: &mut Hub, step: &Step) -> Op {
    let Step { a, b, .. } = *step;
    let key = target_key(step.target);
    let number = NUMBERS[usize::from(b & 1)];
    let state = u32::from(b / 2 % 4);
    let expected = (a & 16 != 0).then_some(u32::from(b / 8 % 3));
    match a % 16 {
        0..=2 => guarded(hub, step),
        3 | 4 => Op::NoteResult(NoteResult::new(number, key, expected, state + 1)),
        5 => Op::DropJob(DropJob { job: number }),
        6..=9 => {
            let version = hub.query().twin(&key).unwrap().map_or(1, |twin| twin.version);
            Op::Configure(Configure {
                key,
                if_version: [0, 0, version, version + 1][usize::from(a / 64)],
                desired: if a & 32 == 0 { Bytes::new() } else { document(b / 32).into() },
                assignments: vec![AssignmentChange { expected, ..AssignmentChange::set(number, state) }],
                ..Configure::default()
            })
        }
        10 | 11 => report(&key, None, document(b)),
        12 => {
            let chosen = PATHS.into_iter().enumerate().filter(|(bit, _)| b >> bit & 1 == 1);
            set_indexes(&chosen.map(|(_, path)| path).collect::<Vec<_>>())
        }
        _ => Op::Reindex(Reindex { twins: u32::from(b % 4) }),
    }
}

fn guarded(hub: &mut Hub, step: &Step) -> Op {
    let version = hub.query().document("pass").unwrap().map_or(0, |row| row.version);
    let changes =
        [StepKind::PatchTwin, StepKind::Put, StepKind::PatchTwin].into_iter().zip(0..).map(|(action, n)| {
            resolve(
                hub,
                &Step {
                    action,
                    target: (step.target + 3 * n) % 8,
                    a: step.b.rotate_left(n as u32),
                    b: step.a,
                    clock: 0,
                },
            )
        });
    let guard = guard(version + u64::from(step.a / 64 == 3));
    Op::GuardedBulk(GuardedBulk::new(guard, changes).for_job(NUMBERS[usize::from(step.b & 1)]))
}
