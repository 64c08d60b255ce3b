//! [`RouteOwner`], an endpoint of routes as the [`Owner`] of parked messages.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_hub::viewer::Viewer;
use fleetline_routes::{Output, Rules, Scope};
use fleetline_runtime::cursor::{Checkpoint, CursorStore};
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId, Term};
use tokio::time::sleep;

use crate::active_endpoint::{ActiveEndpoint, Target};
use crate::outlet::Outlet;
use crate::outputs::Outputs;
use crate::owner::Owner;
use crate::partitions::group_name;
use crate::records::messages_of;
use crate::route_matching::{Selection, Selector};
use crate::route_versions::reader::Reader;

/// The outputs stay in memory during a call of the destination, so pages are small.
const READ_BYTES: u64 = 64 << 10;

/// One endpoint in one partition.
pub(crate) struct RouteOwner {
    pub(crate) endpoint: Arc<ActiveEndpoint>,
    pub(crate) partition: PartitionId,
    pub(crate) reader: Arc<Reader>,
    pub(crate) term: Term,
}

impl RouteOwner {
    async fn read(&self, from: Offset, bytes: u64, wait: Duration) -> Result<Page, HubError> {
        Page::read(&*self.endpoint.cluster.hub(), self.partition, from, bytes, wait).await
    }

    fn rules(&self) -> Result<Arc<Rules>, HubError> {
        let plan = self.endpoint.plan();
        let pipeline = plan
            .pipeline
            .as_ref()
            .map_err(|reason| HubError::Unavailable(format!("the endpoint ({reason})")))?;
        Ok(pipeline.rules.clone())
    }

    /// Whether the routes of the page's time or the current routes have a window.
    async fn has_window(&self, page: &Page, current: &Rules) -> Result<bool, HubError> {
        if current.window_ms().is_some() {
            return Ok(true);
        }
        let span = self.reader.span(page.first..page.next).await?;
        Ok(span.is_exact && span.rules_or(current).window_ms().is_some())
    }
}

fn outputs_of(page: &Page, selection: Selection) -> Outputs {
    let bytes = selection.decoded_bytes + page.batches.iter().map(|stored| stored.batch.len()).sum::<usize>();
    Outputs { lag: page.lag_from(selection.next), outputs: selection.outputs, next: selection.next, bytes }
}

#[async_trait]
impl Owner for RouteOwner {
    fn outlet(&self) -> Option<Arc<Outlet>> {
        let plan = self.endpoint.usable_plan()?;
        let (Target::Batches(outlet) | Target::Own(_, outlet)) = &plan.pipeline.as_ref().ok()?.target;
        Some(outlet.clone())
    }

    async fn outputs_from(&self, from: Offset, wait: Duration) -> Result<Outputs, HubError> {
        let page = self.read(from, READ_BYTES, wait).await?;
        let rules = self.rules()?;
        let selection = Selector::of(&self.reader, &rules).select(&page, page.first).await?;
        let open_for = selection.wait.map(|open_for| open_for.min(wait)).filter(|time| !time.is_zero());
        let outputs = outputs_of(&page, selection);
        drop(page);
        if let Some(time) = open_for {
            sleep(time).await;
        }
        Ok(outputs)
    }

    async fn rebuild(&self, offset: Offset, _sender: &str, is_held: bool) -> Result<Outputs, HubError> {
        let mut page = self.read(offset, 1, Duration::ZERO).await?;
        if page.skipped > 0 {
            return Ok(Outputs::default());
        }
        page.next = page.next.min(Offset(offset.0 + 1));
        let rules = self.rules()?;
        // Other routes could put the record into another window, or make another record the first of its window.
        let uses_history = is_held || self.has_window(&page, &rules).await?;
        let reader = uses_history.then_some(&*self.reader);
        let selector = Selector { reader, is_resend: true, ..Selector::of(&self.reader, &rules) };
        let selection = selector.select(&page, page.first).await?;
        Ok(outputs_of(&page, selection))
    }

    async fn has_aggregated(&self, offset: Offset, route: &str) -> Result<bool, HubError> {
        let mut page = self.read(offset, 1, Duration::ZERO).await?;
        page.next = page.next.min(Offset(offset.0 + 1));
        let message =
            messages_of(&page, &self.reader.origin, Viewer::HUB).find(|found| found.offset == offset);
        // The endpoint has passed the records before its start without evaluating them.
        let Some(message) = message.filter(|found| found.enqueued.0 >= self.reader.windows.start_ms) else {
            return Ok(false);
        };
        let rules = self.rules()?;
        if !self.reader.span(page.first..page.next).await?.rules_or(&rules).aggregates(route, &message) {
            return Ok(false);
        }
        let selector = Selector { is_resend: true, ..Selector::of(&self.reader, &rules) };
        let selection = selector.select(&page, page.first).await?;
        let has_defect = |output: &Output| {
            output.defect.is_some() && (*output.route == *route || output.scope == Scope::Message)
        };
        Ok(selection.wait.is_none() && selection.lost == 0 && !selection.outputs.iter().any(has_defect))
    }

    async fn save_checkpoint(&self, next: Offset) -> Result<(), HubError> {
        let group = group_name(&self.endpoint.name, self.endpoint.generation);
        Checkpoint::new(&*self.endpoint.cluster, &group, self.partition, self.term).save(next).await
    }
}
