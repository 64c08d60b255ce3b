//! Tells a wrong secret from damage.
//!
//! Data that can't be decrypted counts as damaged, and a recovery gives it up. So `broker/node` asks here before it uses a secret.

use fleetline_log::NodeLog;
use fleetline_state::StateStore;

use crate::{Sealer, log, state};

/// Whether the control group has encrypted data, and `sealer` decrypts none of a sample of it. `entries` and `rows` are the
/// stores below the encryption. Blocks.
pub fn is_wrong_secret(sealer: &Sealer, entries: &dyn NodeLog, rows: &dyn StateStore) -> bool {
    let mut results = state::try_settings(sealer, rows).chain(log::try_newest(sealer, entries)).peekable();
    results.peek().is_some() && !results.any(|is_decrypted| is_decrypted)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use fleetline_env::memory::SeededEntropy;
    use fleetline_log::memory::MemLog;
    use fleetline_log::{LogEntry, Payload};
    use fleetline_state::memory::MemState;
    use fleetline_types::{GroupId, LogId};

    use super::*;
    use crate::SealedLog;

    #[test]
    fn one_decryptable_entry_proves_the_secret() {
        let (below, rows) = (Arc::new(MemLog::new()), MemState::new());
        let sealer = |secret| Arc::new(Sealer::new([secret; 32], Arc::new(SeededEntropy::new(1))));
        let is_wrong = |secret| is_wrong_secret(&sealer(secret), &*below, &rows);
        assert!(!is_wrong(3), "nothing is encrypted yet");
        for (index, secret) in [(0, 1), (1, 2)] {
            let payload = Payload { head: Bytes::from_static(b"change"), body: Bytes::new() };
            let entry = LogEntry { id: LogId::new(1, index), kind: 2, payload };
            let sealed = SealedLog::new(below.clone(), sealer(secret), |_, _| false);
            sealed.append(GroupId::CONTROL, vec![entry], Box::new(|done| done.unwrap())).unwrap();
        }
        assert!(!is_wrong(1) && is_wrong(3));
    }
}
