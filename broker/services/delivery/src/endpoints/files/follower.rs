//! Plans and writes the files of one partition. The parent module states the invariants.

use std::time::Duration;

use async_trait::async_trait;
use fleetline_backup::Store;
use fleetline_batch::BatchHeader;
use fleetline_hub::stream::HubError;
use fleetline_routes::Output;
use fleetline_runtime::documents::{Versioned, hub_error};
use fleetline_runtime::follower::Handler;
use fleetline_runtime::page::Page;
use fleetline_runtime::readers::ReaderId;
use fleetline_types::Offset;
use tokio::time::Instant;

use super::name::file_name;
use super::storage::exists;
use super::upload::Upload;
use super::{FileEndpoint, MINUTE_MS, PLANS, Plan};
use crate::destination::{Destination, Failure};
use crate::owner_name::reader_id;
use crate::parked::settlement::Replayed;
use crate::route_matching::Selection;
use crate::source::Source;

const READ_BYTES: u64 = 1 << 20;
const READ_WAIT_MAX: Duration = Duration::from_secs(5);

/// The follower of one endpoint in one partition.
pub(super) struct FileFollower {
    endpoint: FileEndpoint,
    source: Source,
    /// The matches of earlier records have been counted, also by an attempt that failed.
    counted: Offset,
}

/// The first record of a file.
#[derive(Clone, Copy)]
struct FirstMatch {
    offset: Offset,
    enqueued_ms: u64,
}

/// Why a file wasn't written.
#[derive(derive_more::From)]
enum Interruption {
    /// The partition can't be read or written.
    Hub(HubError),
    /// The storage has failed, for this reason.
    Storage(String),
}

#[async_trait]
impl Handler for FileFollower {
    async fn handle(&mut self, page: Page) -> Result<Offset, HubError> {
        self.source.advanced(page.first);
        self.source.reader.windows.observe(&page);
        let selection = self.source.select(&page, page.first, self.counted).await?;
        let Some(output) = selection.outputs.first() else {
            self.count(&selection);
            self.source.advanced(selection.next);
            return Ok(selection.next);
        };
        let first_match =
            FirstMatch { offset: output.message.offset, enqueued_ms: output.message.enqueued.0 };
        drop(selection);
        match self.next_file(page, first_match).await {
            Ok(next) => {
                self.source.advanced(next);
                Ok(next)
            }
            Err(Interruption::Hub(error)) => Err(error),
            Err(Interruption::Storage(reason)) => {
                self.source.progress.failed(&Failure::endpoint(&reason));
                Err(HubError::Unavailable(format!("the endpoint's storage ({reason})")))
            }
        }
    }

    fn reader(&self) -> Option<ReaderId> {
        Some(reader_id(&self.endpoint.context.name))
    }
}

impl FileFollower {
    pub(super) fn new(endpoint: FileEndpoint, source: Source) -> FileFollower {
        FileFollower { endpoint, source, counted: Offset(0) }
    }

    fn count(&mut self, selection: &Selection) {
        self.source.progress.count(selection);
        self.counted = self.counted.max(selection.counted_until());
    }

    /// Finishes the stored plan or a new plan, and returns the offset after it. `first_match` is in `page`.
    async fn next_file(&mut self, page: Page, first_match: FirstMatch) -> Result<Offset, Interruption> {
        let from = page.first;
        let store = self.endpoint.storage.open().await?;
        let context = &self.endpoint.context;
        let devices = context.cluster.devices();
        let stored = PLANS.get(&*devices, page.partition, &context.name).await.map_err(hub_error)?;
        let Versioned { version, value } = stored;
        let plan = match value {
            Some(plan) if plan.generation == context.generation && plan.next > from.0 => plan,
            previous => {
                let plan = self.plan(&store, page, first_match, previous).await?;
                let put = PLANS.put(&*devices, self.source.partition(), &context.name, version, Some(&plan));
                if put.await.map_err(hub_error)?.version().is_none() {
                    return Err(HubError::Unavailable(
                        "the partition (another leader has planned a file)".to_owned(),
                    )
                    .into());
                }
                plan
            }
        };
        if !exists(&store, &self.endpoint.storage.path(&plan.name)?).await? {
            self.write(store, &plan, from.max(Offset(plan.first))).await?;
        }
        Ok(Offset(plan.next))
    }

    /// Chooses the name before it waits for the range, so that a storage that fails is reported at once.
    async fn plan(
        &self,
        store: &Store,
        page: Page,
        first_match: FirstMatch,
        previous: Option<Plan>,
    ) -> Result<Plan, Interruption> {
        let FileEndpoint { context, setting, storage, .. } = &self.endpoint;
        let minute = first_match.enqueued_ms / MINUTE_MS;
        // A reader may have removed the earlier files of this minute, and would take a file with the same name for a repeat.
        // After a replay, the previous plan's file may still be in flight to the storage.
        let mut number = previous.filter(|plan| plan.minute == minute).map_or(0, |plan| plan.number + 1);
        let name = loop {
            let format = &setting.file_name_format;
            let name = file_name(format, &context.hub_name, page.partition, minute, number);
            if !exists(store, &storage.path(&name)?).await? {
                break name;
            }
            number += 1;
        };
        let first = page.first.0;
        let next = self.end_of_range(page, first_match).await?.0;
        if self.source.rules.window_ms().is_some() {
            // This waits for the last window of the range, which would otherwise keep an upload open.
            let mut last = self.read(Offset(next.saturating_sub(1)), Duration::ZERO).await?;
            last.next = last.next.min(Offset(next));
            self.source.select(&last, last.first, self.counted).await?;
        }
        Ok(Plan { generation: context.generation, first, next, name, minute, number })
    }

    /// Waits until the range that starts with `page` is old or large enough. Only the headers of batches are decoded.
    async fn end_of_range(&self, mut page: Page, first_match: FirstMatch) -> Result<Offset, HubError> {
        let setting = &self.endpoint.setting;
        let period_ms = u64::from(setting.batch_frequency_in_seconds) * 1000;
        let end_ms = first_match.enqueued_ms.saturating_add(period_ms);
        let now_ms = self.endpoint.context.cluster.devices().now_ms();
        // The previous leader's clock may have been ahead of this node's clock.
        let deadline = Instant::now() + Duration::from_millis(end_ms.saturating_sub(now_ms).min(period_ms));
        let mut bytes = 0;
        loop {
            for stored in &page.batches {
                bytes += BatchHeader::parse(&stored.batch).map_or(0, |header| u64::from(header.raw_len));
                let is_beyond = stored.enqueued.0 >= end_ms || bytes > setting.max_chunk_size_in_bytes;
                if is_beyond && stored.base_offset > first_match.offset {
                    return Ok(stored.base_offset);
                }
            }
            let wait = deadline.saturating_duration_since(Instant::now());
            if wait.is_zero() && page.lag == 0 {
                return Ok(page.next);
            }
            page = self.read(page.next, wait.min(READ_WAIT_MAX)).await?;
        }
    }

    /// Writes the plan's records from `from` on. There is no file if none of them matches any more.
    async fn write(&mut self, store: Store, plan: &Plan, from: Offset) -> Result<(), Interruption> {
        let selected = self.selected_names(from, Offset(plan.next)).await?;
        let uploads = self.endpoint.uploads.clone();
        let _permit = uploads.acquire().await;
        let mut upload = Upload::new(&self.endpoint, store, plan, selected)?;
        match self.fill(&mut upload, from, Offset(plan.next)).await {
            Ok(replayed) => {
                let (messages, bytes) = upload.finish().await?;
                if messages > 0 {
                    self.source.delivered(messages, bytes);
                }
                self.source.parking.add_replayed(replayed);
                Ok(())
            }
            Err(interruption) => {
                upload.abort().await;
                Err(interruption)
            }
        }
    }

    /// The names that the current routes select, and then those that only the routes of these records select.
    async fn selected_names(&self, mut from: Offset, end: Offset) -> Result<Vec<String>, HubError> {
        let mut names = self.source.rules.selected_names();
        while from < end {
            let span = self.source.reader.span(from..end).await?;
            let mut earlier = span.rules_or(&self.source.rules).selected_names();
            earlier.retain(|name| !names.contains(name));
            names.append(&mut earlier);
            from = span.until;
        }
        Ok(names)
    }

    /// Appends the outputs of a range. Returns those that settle dead letters when the file is complete.
    async fn fill(
        &mut self,
        upload: &mut Upload,
        mut from: Offset,
        end: Offset,
    ) -> Result<Replayed, Interruption> {
        let mut replayed = Replayed::default();
        while from < end {
            let mut page = self.read(from, READ_WAIT_MAX).await?;
            page.first = page.first.min(end);
            page.next = page.next.min(end);
            if page.gaps.count(from..page.first) > 0 {
                self.source.parking.record_loss(from..page.first).await?;
            }
            from = page.first;
            while from < page.next {
                let mut selection = self.source.select(&page, from, self.counted).await?;
                self.count(&selection);
                from = selection.next;
                let outputs = std::mem::take(&mut selection.outputs);
                let inspect = |output: &Output| self.endpoint.inspect(output);
                let outputs = self.source.park_undeliverable(outputs, &inspect).await?;
                self.source.parking.find_replayed(&outputs, &mut replayed);
                upload.append(outputs).await?;
            }
        }
        Ok(replayed)
    }

    async fn read(&self, from: Offset, wait: Duration) -> Result<Page, HubError> {
        let hub = self.endpoint.context.cluster.hub();
        Page::read(&*hub, self.source.partition(), from, READ_BYTES, wait).await
    }
}
