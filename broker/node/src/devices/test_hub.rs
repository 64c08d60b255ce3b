//! Devices on an in-memory hub, for the tests of this module.

use bytes::Bytes;
use fleetline_devices::{
    Condition, Connect, DeviceKey, Op, OpenSession, PatchTwin, Proof, PutDevice, SendCommand, Shown,
};
use fleetline_hub::memory::MemoryHub;

pub(super) fn create(hub: &MemoryHub, device: &str) -> DeviceKey {
    let key = DeviceKey::device(device);
    hub.apply_to(&key, put_device(&key));
    key
}

pub(super) fn put_device(key: &DeviceKey) -> Op {
    Op::PutDevice(PutDevice {
        key: key.clone(),
        new_primary_key: "b25l".to_owned(),
        new_secondary_key: "dHdv".to_owned(),
        ..PutDevice::default()
    })
}

pub(super) fn login(key: &DeviceKey) -> Connect {
    let open = OpenSession { key: key.clone(), ..OpenSession::default() };
    Connect { open, proof: Proof { shown: Some(Shown::Policy(true)) } }
}

pub(super) fn send_command(hub: &MemoryHub, key: &DeviceKey, bytes: usize) {
    let mut send = SendCommand { key: key.clone(), ..SendCommand::default() };
    send.command.body = vec![0; bytes].into();
    hub.apply_to(key, Op::SendCommand(send));
}

pub(super) fn change_desired(hub: &MemoryHub, key: &DeviceKey) {
    let desired = Bytes::from_static(br#"{"a":1}"#);
    let patch = PatchTwin { key: key.clone(), desired, condition: Condition::any(), ..PatchTwin::default() };
    hub.apply_to(key, Op::PatchTwin(patch));
}
