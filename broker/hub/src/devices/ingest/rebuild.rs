//! Rebuilds a batch without the records of ended sessions.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, BatchReader, RecordRef, RecordView};

use crate::devices::connections::{Dropped, Link};

/// Consecutive records of one connection in a batch.
#[derive(Clone, Debug)]
pub(super) struct Run {
    pub(super) link: Arc<Link>,
    pub(super) count: u32,
    /// The number of its last record.
    pub(super) up_to: u64,
    /// The byte offset of its first record in the batch.
    pub(super) byte_offset: usize,
}

/// Copies the records of open sessions from `batch` into the empty `builder`, and returns their runs. The other links
/// learn that their records are `dropped`.
///
/// If a record is lost here, its session ends, because no later record may be acknowledged. The device resends it in
/// its next session. The records of that run that were already copied stay, as a run that acknowledges nothing.
pub(super) fn rebuild(batch: &Bytes, runs: &[Run], builder: &mut BatchBuilder, dropped: Dropped) -> Vec<Run> {
    let mut kept = Vec::with_capacity(runs.len());
    let mut records = match BatchReader::new(batch.clone()) {
        Ok(records) => records.map(Some).chain(std::iter::repeat_with(|| None)),
        Err(error) => {
            tracing::error!(%error, "an ingest batch is unreadable; closing the sessions of its records");
            for run in runs {
                end(run);
                run.link.report_dropped(dropped);
            }
            return kept;
        }
    };
    for run in runs {
        let mut has_ended = run.link.is_over();
        let before = builder.count();
        let byte_offset = builder.len();
        for view in records.by_ref().take(run.count as usize) {
            if !has_ended && !matches!(view, Some(Ok(view)) if push_view(builder, &view)) {
                end(run);
                has_ended = true;
            }
        }
        match (has_ended, builder.count() - before) {
            (false, _) => kept.push(Run { byte_offset, ..run.clone() }),
            (true, 0) => run.link.report_dropped(dropped),
            (true, count) => {
                run.link.report_dropped(Dropped::MaybeStored);
                kept.push(Run { count, up_to: 0, byte_offset, ..run.clone() });
            }
        }
    }
    kept
}

/// Ends the session of a run.
fn end(run: &Run) {
    tracing::error!(device = run.link.key.text(), "a record of an open batch was lost; closing its session");
    metrics::counter!("fleetline_ingest_sessions_ended_total").increment(1);
    run.link.end_up_to(run.link.epoch());
}

/// Adds a record; `false` when it doesn't fit.
fn push_view(builder: &mut BatchBuilder, view: &RecordView) -> bool {
    let system: Vec<(u8, Bytes)> = view.system().collect();
    let system: Vec<(u8, &[u8])> = system.iter().map(|(id, value)| (*id, value.as_ref())).collect();
    let properties: Vec<(Bytes, Bytes)> = view.properties().collect();
    let properties: Vec<(&[u8], &[u8])> =
        properties.iter().map(|(name, value)| (name.as_ref(), value.as_ref())).collect();
    let record = RecordRef {
        device: &view.device,
        time: view.time,
        endpoints: view.endpoints,
        system: &system,
        properties: &properties,
        body: &view.body,
    };
    builder.push(&record).is_ok()
}

#[cfg(test)]
mod tests {
    use fleetline_batch::{Compression, Producer};
    use fleetline_devices::DeviceKey;
    use fleetline_types::TimestampMs;

    use super::*;
    use crate::devices::connections::{Connections, Registered};

    /// Three connections, and a batch with two records from each. The records have these sizes.
    fn fixture(sizes: [usize; 6]) -> (Vec<Registered>, Bytes, Vec<Run>) {
        let connections = Connections::new(1);
        let mut builder = BatchBuilder::new(64 << 10);
        let mut runs = Vec::new();
        let mut devices = Vec::new();
        for (device, sizes) in ["a", "b", "c"].into_iter().zip(sizes.chunks(2)) {
            let registered = connections.register(DeviceKey::device(device));
            registered.link.opened(7);
            for size in sizes {
                let body = vec![0; *size];
                let record = RecordRef {
                    device: device.as_bytes(),
                    time: TimestampMs(1),
                    endpoints: 0,
                    system: &[],
                    properties: &[],
                    body: &body,
                };
                builder.push(&record).unwrap();
            }
            runs.push(Run { link: registered.link.clone(), count: 2, up_to: 2, byte_offset: 0 });
            devices.push(registered);
        }
        (devices, builder.finish(Producer::default(), Compression::None).unwrap(), runs)
    }

    /// The device, count and acknowledged number of each run, and whether each device's session has ended.
    fn outcome(kept: &[Run], devices: &[Registered]) -> (Vec<(String, u32, u64)>, Vec<bool>) {
        let kept = kept.iter().map(|run| (run.link.key.text(), run.count, run.up_to)).collect();
        (kept, devices.iter().map(|registered| registered.link.is_over()).collect())
    }

    /// The records of ended sessions are removed, and the others stay.
    #[test]
    fn records_of_ended_sessions_are_removed() {
        let (devices, batch, runs) = fixture([10; 6]);
        devices[1].link.end_up_to(7);
        let mut builder = BatchBuilder::new(64 << 10);
        let kept = rebuild(&batch, &runs, &mut builder, Dropped::NotStored);
        let expected = vec![("a".into(), 2, 2), ("c".into(), 2, 2)];
        assert_eq!(outcome(&kept, &devices), (expected, vec![false, true, false]));
        assert_eq!(builder.count(), 4);
    }

    /// A record that doesn't fit ends its session. The copied part of its run is counted, but not acknowledged.
    #[test]
    fn a_record_that_does_not_fit_ends_its_session() {
        let (devices, batch, runs) = fixture([10, 10, 10, 2000, 10, 10]);
        let mut builder = BatchBuilder::new(1000);
        let kept = rebuild(&batch, &runs, &mut builder, Dropped::NotStored);
        let expected = vec![("a".into(), 2, 2), ("b".into(), 1, 0), ("c".into(), 2, 2)];
        assert_eq!(outcome(&kept, &devices), (expected, vec![false, true, false]));
        // The counts match the records, so the batch can be rebuilt again.
        let batch = builder.finish(Producer::default(), Compression::None).unwrap();
        let again = rebuild(&batch, &kept, &mut builder, Dropped::NotStored);
        let expected = vec![("a".into(), 2, 2), ("c".into(), 2, 2)];
        assert_eq!(outcome(&again, &devices).0, expected);
        assert_eq!(builder.count(), 4);
    }

    /// An unreadable batch acknowledges nothing, and ends all its sessions. A run with missing records ends its
    /// session too.
    #[test]
    fn an_unreadable_batch_ends_its_sessions() {
        let (devices, batch, mut runs) = fixture([10; 6]);
        let mut builder = BatchBuilder::new(64 << 10);
        let kept = rebuild(&batch.slice(..batch.len() - 1), &runs, &mut builder, Dropped::NotStored);
        assert_eq!(outcome(&kept, &devices), (vec![], vec![true; 3]));
        assert!(builder.is_empty());
        let (devices, batch, _) = fixture([10; 6]);
        for (run, registered) in runs.iter_mut().zip(&devices) {
            run.link = registered.link.clone();
        }
        runs[2].count = 3;
        let kept = rebuild(&batch, &runs, &mut builder, Dropped::NotStored);
        let expected = vec![("a".into(), 2, 2), ("b".into(), 2, 2), ("c".into(), 2, 0)];
        assert_eq!(outcome(&kept, &devices), (expected, vec![false, false, true]));
    }
}
