//! Runs an import or export job on the leader of the catalog partition.
//!
//! An import stores its progress after each piece, and a new leader continues there. Each piece is one revision of the job's pass,
//! so a piece that was interrupted applies no line twice. An export starts again after a failover.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fleetline_hub::devices::hub::AskError;
use fleetline_iothub::limits::{IMPORT_PIECE_BYTES_MAX, IMPORT_PIECE_LINES_MAX};
use fleetline_runtime::outbound;
use fleetline_saved::lines::next_piece;

use super::Transfer;
use super::container::{Blob, BlobError};
use super::export::{self, Place};
use super::import::{apply_once, parse_piece};
use super::job::{Job, Location, Phase, Progress, Status};
use super::parse::{Occurrences, Piece, Problem};
use super::stored::keep_thumbprints;
use crate::partition_pass::{self, PassSpec};

/// How many jobs are kept.
const JOBS_KEPT: usize = 100;
/// The pause before a job continues after an error of the cluster.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A pass's revision is the phase above this many bits of the offset.
const OFFSET_BITS: u32 = 48;

/// Why a job's work has stopped.
#[derive(derive_more::From)]
enum Halt {
    /// The job fails with this reason.
    #[from]
    Failed(String),
    /// The job must be read again: the cluster didn't answer, or somebody else has changed the job.
    Interrupted(String),
}

impl From<BlobError> for Halt {
    fn from(error: BlobError) -> Halt {
        Halt::Failed(error.to_string())
    }
}

impl From<AskError> for Halt {
    fn from(error: AskError) -> Halt {
        Halt::Interrupted(error.to_string())
    }
}

impl Transfer {
    /// Returns when the job has ended.
    pub(super) async fn run_job(self: Arc<Self>, id: String) {
        while let Err(Halt::Failed(cause) | Halt::Interrupted(cause)) = self.resume(&id).await {
            tracing::warn!(job = id, cause, "an import or export job was interrupted, and will continue");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn resume(&self, id: &str) -> Result<(), Halt> {
        let stored = self.jobs.read().await?.items.get(id).cloned();
        let Some(job) = stored.filter(|job| !job.is_finished()) else { return Ok(()) };
        if job.era != self.fleet.era() {
            return Ok(self.cancel(id, job.number, Some("the hub was restored or recovered")).await?);
        }
        if job.is_cancelling {
            return Ok(self.cancel(id, job.number, None).await?);
        }
        self.forget_old_jobs().await?;
        outbound::allowed(&*self.fleet.cluster).await;
        let mut run = Run { transfer: self, id, job: Job::clone(&job) };
        let outcome = match &job.input {
            Some(input) => run.import(input, &job.output).await,
            None => run.export(&job.output).await,
        };
        let (status, failure) = match outcome {
            Ok(()) => (Status::Completed, None),
            Err(Halt::Failed(reason)) => (Status::Failed, Some(reason)),
            Err(interrupted) => return Err(interrupted),
        };
        tracing::info!(job = id, ?status, failure, "an import or export job has ended");
        run.store(run.job.ended(status, failure, self.fleet.now_ms())).await
    }

    /// Stops the job's steps in all partitions, and only then marks it as cancelled.
    pub(super) async fn cancel(&self, id: &str, number: u64, reason: Option<&str>) -> Result<(), AskError> {
        partition_pass::stop(&self.fleet, number, u64::MAX).await?;
        let end = |job: &Job| match job.ended_ms {
            Some(_) => job.clone(),
            None => job.ended(Status::Cancelled, reason.map(str::to_owned), self.fleet.now_ms()),
        };
        self.jobs.update::<AskError>(id, |job, _| Ok(job.map(end))).await.map(drop)
    }

    async fn forget_old_jobs(&self) -> Result<(), AskError> {
        let jobs = self.jobs.read().await?;
        let mut finished: Vec<_> = jobs.items.iter().filter(|(_, job)| job.is_finished()).collect();
        finished.sort_by_key(|(_, job)| job.created_ms);
        for (id, job) in finished.into_iter().take(jobs.items.len().saturating_sub(JOBS_KEPT)) {
            partition_pass::remove(&self.fleet, job.number).await?;
            self.jobs.update::<AskError>(id, |_, _| Ok(None)).await?;
        }
        Ok(())
    }
}

/// A job that this node is running.
struct Run<'a> {
    transfer: &'a Transfer,
    id: &'a str,
    /// The job as it is stored.
    job: Job,
}

impl<'a> Run<'a> {
    fn blob(&self, location: &'a Location) -> Blob<'a> {
        let Transfer { fleet, http, .. } = self.transfer;
        Blob { fleet, http, container: &location.container, name: &location.name }
    }

    /// Replaces the stored job, unless somebody else has changed it.
    async fn store(&mut self, next: Job) -> Result<(), Halt> {
        let replace = |stored: Option<&Job>, _: &_| {
            if stored == Some(&self.job) {
                Ok(Some(next.clone()))
            } else {
                Err(Halt::Interrupted("the job was changed".to_owned()))
            }
        };
        self.transfer.jobs.update(self.id, replace).await?;
        self.job = next;
        Ok(())
    }

    async fn store_progress(&mut self, progress: Progress, done: u64, all: u64) -> Result<(), Halt> {
        let percent = (100 * done / all.max(1)).min(99) as u8;
        self.store(Job { status: Status::Running, percent, progress, ..self.job.clone() }).await
    }

    async fn export(&mut self, output: &'a Location) -> Result<(), Halt> {
        let fleet = &self.transfer.fleet;
        let (blob, series, mut blocks) = (self.blob(output), fleet.new_number(), 0);
        let mut next = Some(Place::default());
        while let Some(place) = next {
            self.store_progress(
                Progress::default(),
                place.partition.into(),
                fleet.devices.partitions().into(),
            )
            .await?;
            let page = export::page(fleet, place, self.job.exclude_keys).await?;
            if !page.text.is_empty() {
                blob.put_block(series, blocks, page.text.into()).await?;
                blocks += 1;
            }
            next = page.next;
        }
        Ok(blob.commit(series, blocks).await?)
    }

    async fn import(&mut self, input: &'a Location, output: &'a Location) -> Result<(), Halt> {
        let (file, log) = (self.blob(input), self.blob(output));
        if self.job.progress.etag.is_empty() {
            let (size, etag) = file.properties().await?;
            // This removes the log of an earlier job, and shows that the log can be written before any device changes.
            log.commit(self.job.number, 0).await?;
            self.store_progress(Progress { size, etag, ..Progress::default() }, 0, 1).await?;
        }
        let mut buffer = BytesMut::new();
        loop {
            let mut progress = self.job.progress.clone();
            if progress.offset < progress.size {
                let bytes = read_piece(&file, &progress, &mut buffer).await?;
                self.import_piece(bytes, &mut progress, &log).await?;
            } else {
                let phase = match progress.phase {
                    Phase::Check if progress.first_invalid.is_none() => Phase::Devices,
                    Phase::Devices if progress.has_modules => Phase::Modules,
                    _ => break,
                };
                progress = Progress { phase, offset: 0, lines: 0, ..progress };
            }
            let done = progress.phase as u64 * progress.size + progress.offset;
            let all = if progress.has_modules { 3 } else { 2 } * progress.size;
            self.store_progress(progress, done, all).await?;
        }
        let Progress { log_blocks, errors, first_invalid, .. } = &self.job.progress;
        log.commit(self.job.number, *log_blocks).await?;
        match first_invalid {
            Some(first) => Err(Halt::Failed(format!(
                "nothing was imported, because the file is invalid. {} lists {errors} invalid lines. The first is {first}",
                output.name
            ))),
            None => Ok(()),
        }
    }

    async fn import_piece(&self, bytes: Bytes, progress: &mut Progress, log: &Blob<'_>) -> Result<(), Halt> {
        let length = bytes.len() as u64;
        let piece = parse_piece(&self.transfer.fleet, bytes, self.job.allow_short_keys).await?;
        let line_count = piece.line_count;
        let problems = match progress.phase {
            Phase::Check => check(piece, progress),
            Phase::Devices | Phase::Modules => self.apply(piece, progress).await?,
        };
        if !problems.is_empty() {
            progress.errors += problems.len() as u64;
            let entry = |problem: Problem| {
                format!("{}\n", serde_json::json!(Problem { line: progress.lines + problem.line, ..problem }))
            };
            let text: String = problems.into_iter().map(entry).collect();
            log.put_block(self.job.number, progress.log_blocks, text.into()).await?;
            progress.log_blocks += 1;
        }
        progress.offset += length;
        progress.lines += line_count;
        Ok(())
    }

    async fn apply(&self, piece: Piece, progress: &mut Progress) -> Result<Vec<Problem>, Halt> {
        let mut lines = piece.lines;
        lines.retain(|line| line.key.is_module() == (progress.phase == Phase::Modules));
        keep_thumbprints(&self.transfer.fleet, &mut lines).await?;
        let count = lines.len() as u64;
        let spec = PassSpec::new(self.job.number, ((progress.phase as u64) << OFFSET_BITS) + progress.offset);
        let outcome = apply_once(&self.transfer.fleet, spec, lines).await;
        let outcome = outcome.ok_or_else(|| Halt::Interrupted("the job was stopped".to_owned()))?;
        if let unknown @ 1.. = count.saturating_sub(outcome.lines()) {
            let text = "lines were applied while a leader changed: their results are not counted or logged";
            progress.notes.add(text, Occurrences { count: unknown, line: progress.lines + 1 });
        }
        progress.counts.add(outcome.counts);
        Ok([outcome.errors, outcome.skipped].concat())
    }
}

/// Adds a piece's notes to the progress, and returns its invalid lines.
fn check(piece: Piece, progress: &mut Progress) -> Vec<Problem> {
    progress.has_modules |= piece.lines.iter().any(|line| line.key.is_module());
    for (text, found) in &piece.notes.0 {
        progress.notes.add(text, Occurrences { line: progress.lines + found.line, ..*found });
    }
    if let (None, Some(problem)) = (&progress.first_invalid, piece.invalid.first()) {
        let (line, column) = (progress.lines + problem.line, problem.column.unwrap_or(1));
        progress.first_invalid = Some(format!("line {line}, column {column}: {}", problem.error_status));
    }
    piece.invalid
}

/// The piece that starts at the progress's offset. It depends only on that offset, so a new leader gets the same lines. `buffer`
/// keeps the bytes that were read beyond the piece.
async fn read_piece(file: &Blob<'_>, progress: &Progress, buffer: &mut BytesMut) -> Result<Bytes, Halt> {
    let left = progress.size - progress.offset;
    let (buffered, wanted) = (buffer.len() as u64, left.min(IMPORT_PIECE_BYTES_MAX as u64));
    if buffered < wanted {
        buffer.extend_from_slice(
            &file.read(progress.offset + buffered, wanted - buffered, &progress.etag).await?,
        );
    }
    match next_piece(buffer, IMPORT_PIECE_LINES_MAX, wanted == left) {
        0 => Err(Halt::Failed(format!(
            "line {} is longer than {IMPORT_PIECE_BYTES_MAX} bytes",
            progress.lines + 1
        ))),
        length => Ok(buffer.split_to(length).freeze()),
    }
}
