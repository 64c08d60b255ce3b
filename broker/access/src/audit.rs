//! The audit log: one JSON line for each change of the hub or the cluster, and for each read of keys.
//!
//! ```text
//! {"time":"2026-12-21T17:05:09Z","caller":"policy iothubowner","address":"10.1.2.3","action":"delete device",
//!  "object":"thermostat-7","outcome":"done","request":"9f3c…"}
//! ```
//!
//! Front ends and services write it through an [`AuditTrail`](crate::decision::AuditTrail). Each node stores the lines of its
//! own requests in its data directory. In the line of a refused request, the caller is the identity that the request claimed.
//! The lines of authorized requests are also replicated, through a [`Feed`].
//!
//! Invariants:
//! 1. No line contains a key or a request body. The field `details` has the difference of a change, without its secrets.
//! 2. There are three sets of files, each with its own size limit: `hub`, `devices` ([`Kind`]) and `refused`. A caller
//!    without permission can write only to `refused`, so it cannot push a change out of the log.
//! 3. If the log is required, an operation runs only after a line with the outcome `begun` is on disk.
//! 4. The response to a request of [`Kind::Hub`] waits until its line is replicated, but only for a limited time. Actions
//!    whose name starts with `read` don't wait.
//!
//! Telemetry and other actions of devices are not audited.

mod feed;
mod files;
mod search;

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use fleetline_native::HubError;
use fleetline_types::utc::format_time;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

pub use self::feed::Feed;
use self::feed::{Progress, Receipt};
use self::files::{CHUNK_BYTES_MAX, Files};
pub use self::files::{Chunk, time_of};
use self::search::TimeRanges;
pub use self::search::{Found, Matches, Position, Search};

/// Lines that wait for the disk. Lines of refused requests may use half of them, and lines about devices leave an eighth.
const QUEUE_LINES_MAX: usize = 1024;
/// Bytes of an object's name that are stored.
const OBJECT_BYTES_MAX: usize = 16 << 10;
/// Bytes of a caller's name that are stored.
const CALLER_BYTES_MAX: usize = 1 << 10;
/// Bytes of each text that are stored for a refused request.
const REFUSED_TEXT_BYTES_MAX: usize = 300;

/// Bytes of one detail that are stored.
const DETAIL_BYTES_MAX: usize = 4 << 10;
/// Bytes of the escaped details in one line. Further details continue in another line of the same request.
const LINE_DETAILS_BYTES_MAX: usize = 28 << 10;
/// The lines of one request.
const REQUEST_LINES_MAX: usize = 32;

/// The subject of a request, which selects the files for its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The hub or the cluster: identities, settings, apps and nodes.
    Hub,
    /// Frequent requests about a single device: its twin, messages and methods, and reads of its identity. Also the sign-ins
    /// to function apps.
    Devices,
}

/// An audited request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditEvent {
    /// Its subject.
    pub kind: Kind,
    /// The identity that the caller claims.
    pub caller: String,
    /// The caller's address.
    pub address: IpAddr,
    /// The name of the operation.
    pub action: &'static str,
    /// The object of the operation.
    pub object: String,
    /// The request's ID, as in its response.
    pub request: String,
}

/// The name of a caller that was identified while its request was handled, as in an OIDC sign-in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerName(pub String);

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// The operation is about to run.
    Begun,
    /// It has succeeded.
    Done,
    /// The caller lacks the permission.
    Refused,
    /// It has failed and changed nothing.
    Failed,
    /// It may have taken effect.
    Unknown,
}

impl Outcome {
    /// The outcome of an operation that ended with this error.
    pub fn of(error: &HubError) -> Outcome {
        match error {
            HubError::Forbidden(_) => Outcome::Refused,
            error if error.is_definite() => Outcome::Failed,
            _ => Outcome::Unknown,
        }
    }
}

/// Whether the caller has proved that it may perform the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    Authorized,
    Unverified,
}

/// The names of the sets of files, by index.
const FILE_SETS: [&str; 3] = ["hub", "devices", "refused"];
const HUB_FILES: usize = 0;
const DEVICE_FILES: usize = 1;
const REFUSED_FILES: usize = 2;

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    caller: &'a str,
    address: IpAddr,
    action: &'a str,
    object: &'a str,
    outcome: Outcome,
    request: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    details: &'a [&'a str],
}

impl Line<'_> {
    fn text(mut self) -> String {
        loop {
            let text = serde_json::to_string(&self).unwrap_or_default();
            // Escaping can make an object six times as long, and a line must fit into a chunk.
            if text.len() < CHUNK_BYTES_MAX || self.object.is_empty() {
                return text;
            }
            self.object = cut(self.object, self.object.len() / 2);
        }
    }
}

fn cut(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// The details of each line of a request. There is at least one line.
fn details_by_line(details: &[String]) -> Vec<Vec<&str>> {
    let (mut lines, mut line, mut bytes) = (Vec::new(), Vec::new(), 0);
    for detail in details.iter().map(|detail| cut(detail, DETAIL_BYTES_MAX)) {
        let size = serde_json::to_string(detail).map_or(0, |text| text.len() + 1);
        if bytes + size > LINE_DETAILS_BYTES_MAX {
            if lines.len() + 1 == REQUEST_LINES_MAX {
                line.push("further details are left out");
                break;
            }
            lines.push(std::mem::take(&mut line));
            bytes = 0;
        }
        line.push(detail);
        bytes += size;
    }
    lines.push(line);
    lines
}

type Work = Box<dyn FnOnce(&[Files]) + Send>;

/// A task for the thread that owns the files.
enum Job {
    /// `end` gets the position after the line, or `None` if the write has failed.
    Write {
        files: usize,
        line: String,
        sync: bool,
        end: Option<oneshot::Sender<Option<u64>>>,
    },
    Access(Work),
}

impl Job {
    fn write(trust: Trust, now_ms: u64, event: &AuditEvent, details: &[String], outcome: Outcome) -> Job {
        let (files, caller_max, object_max) = match event.kind {
            _ if trust == Trust::Unverified || outcome == Outcome::Refused => {
                (REFUSED_FILES, REFUSED_TEXT_BYTES_MAX, REFUSED_TEXT_BYTES_MAX)
            }
            Kind::Hub => (HUB_FILES, CALLER_BYTES_MAX, OBJECT_BYTES_MAX),
            Kind::Devices => (DEVICE_FILES, CALLER_BYTES_MAX, OBJECT_BYTES_MAX),
        };
        let line = |details: &Vec<&str>| {
            let line = Line {
                time: format_time(now_ms),
                caller: cut(&event.caller, caller_max),
                address: event.address,
                action: event.action,
                object: cut(&event.object, object_max),
                outcome,
                request: cut(&event.request, caller_max),
                details,
            };
            line.text()
        };
        let details = details_by_line(if files == REFUSED_FILES { &[] } else { details });
        let line = details.iter().map(line).collect::<Vec<_>>().join("\n");
        Job::Write { files, line, sync: false, end: None }
    }

    /// Makes a write report the position after its line. With `is_synced`, it does so when the line is on disk.
    fn report_end(&mut self, is_synced: bool) -> oneshot::Receiver<Option<u64>> {
        let (sender, receiver) = oneshot::channel();
        if let Job::Write { sync, end, .. } = self {
            (*sync, *end) = (is_synced, Some(sender));
        }
        receiver
    }

    fn run(self, sets: &mut [Files], progress: &[Arc<Progress>]) {
        match self {
            Job::Write { files, line, sync, end } => {
                let written = sets[files].write(&line, sync);
                match &written {
                    Ok(_) => progress[files].written.notify_one(),
                    Err(error) => {
                        count_lost_line();
                        tracing::error!(%error, "the audit log can't be written");
                    }
                }
                if end.is_some_and(|end| end.send(written.ok()).is_err()) {
                    tracing::trace!("a request has stopped waiting for the audit log");
                }
            }
            Job::Access(work) => work(sets),
        }
    }
}

/// A node's audit log.
#[derive(derive_more::Debug)]
#[debug("Audit {{ is_on: {}, is_required: {is_required}, .. }}", self.is_on())]
pub struct Audit {
    jobs: Option<mpsc::Sender<Job>>,
    is_required: bool,
    /// For each set of files.
    progress: [Arc<Progress>; 3],
    awaits_replication: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Its lock also lets only one search read files at a time.
    time_ranges: Arc<tokio::sync::Mutex<TimeRanges>>,
}

impl Audit {
    fn new(jobs: Option<mpsc::Sender<Job>>, is_required: bool) -> Arc<Audit> {
        Arc::new(Audit {
            jobs,
            is_required,
            progress: Default::default(),
            awaits_replication: OnceLock::new(),
            time_ranges: Arc::default(),
        })
    }

    /// A log that records nothing.
    pub fn off() -> Arc<Audit> {
        static OFF: OnceLock<Arc<Audit>> = OnceLock::new();
        OFF.get_or_init(|| Audit::new(None, false)).clone()
    }

    /// A log in the directory `folder`. With `is_required`, an operation that cannot be logged doesn't run.
    ///
    /// # Errors
    /// If the directory cannot be created or read.
    pub fn open(folder: &Path, is_required: bool) -> io::Result<Arc<Audit>> {
        let mut sets =
            FILE_SETS.into_iter().map(|name| Files::open(folder, name)).collect::<io::Result<Vec<_>>>()?;
        let (jobs, mut queue) = mpsc::channel::<Job>(QUEUE_LINES_MAX);
        let log = Audit::new(Some(jobs), is_required);
        let progress = log.progress.clone();
        std::thread::Builder::new().name("audit".to_owned()).spawn(move || {
            while let Some(job) = queue.blocking_recv() {
                job.run(&mut sets, &progress);
            }
        })?;
        Ok(log)
    }

    /// The sets of files to replicate. Each may have only one reader.
    pub fn feeds(&self) -> Vec<Feed> {
        let Some(jobs) = &self.jobs else { return Vec::new() };
        let feed = |set: usize| Feed { jobs: jobs.clone(), set, progress: self.progress[set].clone() };
        [HUB_FILES, DEVICE_FILES].map(feed).into()
    }

    /// Makes changes of the hub wait for [`Feed::set_replicated`] whenever `condition` holds. Only the first call counts.
    pub fn await_replication_if(&self, condition: impl Fn() -> bool + Send + Sync + 'static) {
        self.awaits_replication.get_or_init(|| Box::new(condition));
    }

    /// Whether the log records anything.
    pub fn is_on(&self) -> bool {
        self.jobs.is_some()
    }

    /// If the log is required, records that an authorized operation is about to run.
    ///
    /// # Errors
    /// If the line cannot be written. The operation must then not run.
    pub async fn begin(&self, now_ms: u64, event: &AuditEvent) -> Result<(), HubError> {
        self.begin_as(Trust::Authorized, now_ms, event).await
    }

    pub(crate) async fn begin_as(
        &self,
        trust: Trust,
        now_ms: u64,
        event: &AuditEvent,
    ) -> Result<(), HubError> {
        let Some(jobs) = self.jobs.as_ref().filter(|_| self.is_required) else { return Ok(()) };
        let unavailable = || HubError::Unavailable("the required audit log".to_owned());
        let mut job = Job::write(trust, now_ms, event, &[], Outcome::Begun);
        let written = job.report_end(true);
        jobs.send(job).await.map_err(|_| unavailable())?;
        written.await.ok().flatten().map(drop).ok_or_else(unavailable)
    }

    /// Records the outcome of an operation.
    pub async fn end(&self, now_ms: u64, event: &AuditEvent, outcome: Outcome) {
        if let Some(receipt) = self.end_as(Trust::Authorized, now_ms, event, &[], outcome).await {
            receipt.replicated().await;
        }
    }

    /// Queues the line. Returns a receipt if the response should wait for its replication.
    pub(crate) async fn end_as(
        &self,
        trust: Trust,
        now_ms: u64,
        event: &AuditEvent,
        details: &[String],
        outcome: Outcome,
    ) -> Option<Receipt> {
        let jobs = self.jobs.as_ref()?;
        let mut job = Job::write(trust, now_ms, event, details, outcome);
        let is_awaited = matches!(job, Job::Write { files: HUB_FILES, .. })
            && outcome != Outcome::Failed
            && !event.action.starts_with("read ")
            && self.awaits_replication.get().is_some_and(|condition| condition());
        let receipt = is_awaited
            .then(|| Receipt { progress: self.progress[HUB_FILES].clone(), end: job.report_end(false) });
        if self.is_required {
            drop(jobs.send(job).await);
        } else {
            queue_or_drop(jobs, job);
        }
        receipt
    }

    /// Records an outcome without waiting. If the disk is too slow, the line is lost and counted.
    pub(crate) fn end_now(
        &self,
        trust: Trust,
        now_ms: u64,
        event: &AuditEvent,
        details: &[String],
        outcome: Outcome,
    ) {
        if let Some(jobs) = &self.jobs {
            queue_or_drop(jobs, Job::write(trust, now_ms, event, details, outcome));
        }
    }

    /// The newest lines since a time, oldest first.
    ///
    /// # Errors
    /// If the files cannot be read.
    pub async fn read(&self, since_ms: u64, lines_max: usize) -> io::Result<Vec<String>> {
        let search = Search { since_ms, limit: lines_max, ..Search::default() };
        Ok(self.search(search, usize::MAX).await?.lines)
    }

    /// The newest lines that match, with at most about `bytes_max` bytes. The writer doesn't wait for a search.
    ///
    /// # Errors
    /// If the files cannot be read.
    pub async fn search(&self, search: Search, bytes_max: usize) -> io::Result<Found> {
        let Some(jobs) = &self.jobs else { return Ok(Found::default()) };
        let paths =
            with_sets(jobs, |sets| sets.iter().map(Files::paths).collect::<io::Result<Vec<_>>>()).await?;
        let mut ranges = self.time_ranges.clone().lock_owned().await;
        let scan = move || ranges.scan(&paths.concat(), Matches::new(search, bytes_max));
        tokio::task::spawn_blocking(scan).await.map_err(io::Error::other)?
    }
}

fn queue_or_drop(jobs: &mpsc::Sender<Job>, job: Job) {
    let reserved = match job {
        Job::Write { files: REFUSED_FILES, .. } => QUEUE_LINES_MAX / 2,
        Job::Write { files: DEVICE_FILES, .. } => QUEUE_LINES_MAX / 8,
        _ => 0,
    };
    if jobs.capacity() < reserved || jobs.try_send(job).is_err() {
        count_lost_line();
    }
}

fn stopped() -> io::Error {
    io::Error::other("the audit log has stopped")
}

/// Runs `work` on the thread that owns the sets of files.
async fn with_sets<T: Send + 'static>(
    jobs: &mpsc::Sender<Job>,
    work: impl FnOnce(&[Files]) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    let work = Box::new(move |sets: &[Files]| drop(sender.send(work(sets))));
    jobs.send(Job::Access(work)).await.map_err(|_| stopped())?;
    result.await.map_err(|_| stopped())?
}

fn count_lost_line() {
    metrics::counter!("fleetline_audit_lost_total").increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: Kind, object: &str) -> AuditEvent {
        AuditEvent {
            kind,
            caller: "policy \"x\"\n".to_owned(),
            address: IpAddr::from([10, 1, 2, 3]),
            action: "delete device",
            object: object.to_owned(),
            request: "r1".to_owned(),
        }
    }

    /// Lines of all files are read in time order, also after a restart. A caller's text cannot break a line, and the
    /// texts of a refused request are cut.
    #[tokio::test]
    async fn lines() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit::open(folder.path(), false).unwrap();
        audit.end(2_000, &event(Kind::Hub, "b"), Outcome::Done).await;
        audit.end(1_000, &event(Kind::Devices, &"é".repeat(9000)), Outcome::Refused).await;
        audit.end(3_000, &event(Kind::Hub, "c"), Outcome::Unknown).await;
        let read = async |audit: &Audit, since, most| -> Vec<serde_json::Value> {
            let lines = audit.read(since, most).await.unwrap();
            lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
        };
        let all = read(&audit, 0, 9).await;
        assert_eq!(
            all.iter().map(|line| line["outcome"].as_str().unwrap()).collect::<Vec<_>>(),
            ["refused", "done", "unknown"]
        );
        assert_eq!(all[0]["object"].as_str().unwrap().len(), REFUSED_TEXT_BYTES_MAX);
        assert_eq!((&all[1]["caller"], &all[1]["address"]), (&"policy \"x\"\n".into(), &"10.1.2.3".into()));
        assert_eq!(read(&audit, 2_000, 1).await[0]["object"], "c");
        drop(audit);
        let again = Audit::open(folder.path(), true).unwrap();
        assert_eq!(read(&again, 2_000, 9).await.len(), 2);
        again.begin(4_000, &event(Kind::Hub, "d")).await.unwrap();
        assert_eq!(read(&again, 4_000, 9).await[0]["outcome"], "begun");
        let off = Audit::off();
        off.begin(0, &event(Kind::Hub, "e")).await.unwrap();
        assert!(!off.is_on() && off.read(0, 9).await.unwrap().is_empty());
    }

    fn is_ready(future: std::pin::Pin<&mut impl Future>) -> bool {
        future.poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_ready()
    }

    #[tokio::test]
    async fn a_change_waits_for_its_replication_unless_an_earlier_line_is_overdue() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit::open(folder.path(), false).unwrap();
        audit.await_replication_if(|| true);
        let feed = audit.feeds().remove(0);
        let waits = |kind, outcome| !is_ready(std::pin::pin!(audit.end(0, &event(kind, "a"), outcome)));
        assert!(!waits(Kind::Devices, Outcome::Done) && !waits(Kind::Hub, Outcome::Refused));
        assert!(waits(Kind::Hub, Outcome::Done));
        // Nothing replicates the line, so this ends at the time limit.
        audit.end(0, &event(Kind::Hub, "b"), Outcome::Done).await;
        assert!(!waits(Kind::Hub, Outcome::Done));
        feed.set_replicated(feed.next_chunk(0).await.unwrap().end());
        let change = event(Kind::Hub, "c");
        let mut waiting = std::pin::pin!(audit.end(0, &change, Outcome::Done));
        assert!(!is_ready(waiting.as_mut()));
        feed.set_replicated(feed.next_chunk(0).await.unwrap().end());
        assert!(is_ready(waiting));
    }

    #[tokio::test]
    async fn an_escaped_line_fits_into_a_chunk() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit::open(folder.path(), false).unwrap();
        audit.end(0, &event(Kind::Hub, &"\u{1}".repeat(OBJECT_BYTES_MAX)), Outcome::Done).await;
        let chunk = audit.feeds()[0].next_chunk(0).await.unwrap();
        serde_json::from_slice::<serde_json::Value>(&chunk.bytes).unwrap();
    }

    #[tokio::test]
    async fn long_details_continue_in_further_lines() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit::open(folder.path(), false).unwrap();
        let details: Vec<String> = (0..300).map(|number| format!("{number:\"<400}")).collect();
        audit.end_now(Trust::Authorized, 0, &event(Kind::Hub, "a"), &details, Outcome::Done);
        let lines = audit.read(0, 100).await.unwrap();
        assert!(lines.len() > 1 && lines.iter().all(|line| line.len() < CHUNK_BYTES_MAX));
        let parse =
            |line: &String| serde_json::from_str::<serde_json::Value>(line).unwrap()["details"].take();
        let found = lines.iter().flat_map(|line| serde_json::from_value::<Vec<String>>(parse(line)).unwrap());
        assert_eq!(std::collections::BTreeSet::from_iter(found), details.into_iter().collect());
    }

    /// An operation that cannot be logged is refused only if the log is required.
    #[tokio::test]
    async fn required() {
        let folder = tempfile::tempdir().unwrap();
        for is_required in [true, false] {
            let path = folder.path().join(is_required.to_string());
            let audit = Audit::open(&path, is_required).unwrap();
            // A folder stands where the file would be made.
            std::fs::create_dir(path.join("hub-00000001.jsonl")).unwrap();
            let begun = audit.begin(0, &event(Kind::Hub, "a")).await;
            assert_eq!(begun.is_err(), is_required, "{begun:?}");
        }
    }
}
