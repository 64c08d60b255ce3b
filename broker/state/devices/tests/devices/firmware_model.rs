//! Compares imported tokens and installed updates with plain maps, among random changes of identities and twins.

use std::collections::BTreeMap;

use fleetline_devices::*;
use fleetline_types::Feature;
use proptest::prelude::*;

use crate::integration::kit::*;
use crate::integration::steps::{Step, StepKind, resolve, single, target_key, with_setup};

/// A step about firmware, or any other step but a bulk.
pub(crate) fn firmware_step() -> impl Strategy<Value = Step> {
    (single(), 0..3u8)
        .prop_map(|(step, kind)| if kind == 0 { Step { action: StepKind::Firmware, ..step } } else { step })
}

pub(crate) fn firmware_op(step: &Step) -> Op {
    let (key, choice) = (target_key(step.target), step.b % 3);
    if step.a < 128 {
        return Op::SetUpdateToken(SetUpdateToken { key, hash: vec![1; usize::from(choice)].into() });
    }
    let update = InstalledUpdate { offer_id: u32::from(choice), ..InstalledUpdate::default() };
    let installed = (choice > 0).then(|| Box::new(update));
    Op::Configure(Configure { key, installed, ..Configure::default() })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Only their own operations change the two fields, and both end with the identity.
    #[test]
    fn firmware_state_matches_the_model(steps in with_setup(firmware_step(), 100)) {
        let mut hub = Hub::new();
        hub.state.set_level(Feature::RolloutOperations.level());
        let mut model = BTreeMap::<DeviceKey, (Vec<u8>, Option<Box<InstalledUpdate>>)>::new();
        for step in &steps {
            let (op, key) = (resolve(&mut hub, step), target_key(step.target));
            let existed = hub.query().device(&key).unwrap().is_some();
            let is_accepted = hub.apply(op.clone()).error.is_none();
            if step.action == StepKind::Firmware {
                assert_eq!(is_accepted, existed, "{op:?}");
            }
            match &op {
                Op::SetUpdateToken(set) if is_accepted => model.entry(key).or_default().0 = set.hash.to_vec(),
                Op::Configure(configure) if is_accepted && configure.installed.is_some() => {
                    model.entry(key).or_default().1.clone_from(&configure.installed);
                }
                _ => {}
            }
            model.retain(|key, _| hub.query().device(key).unwrap().is_some());
            for row in hub.query().devices(b"", 100).unwrap().rows {
                let twin = hub.query().twin(&row.key).unwrap().unwrap();
                let expected = model.get(&row.key).cloned().unwrap_or_default();
                assert_eq!((row.spec.update_token_hash, twin.installed), expected, "{op:?}");
            }
        }
    }
}
