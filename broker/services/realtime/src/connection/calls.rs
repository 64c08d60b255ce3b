//! A client's method calls and their results: the part of a [`Core`] that talks to the user's code.
//!
//! Calls are handled sequentially, in order. A call with streams is queued once its streams have ended
//! (`client_streams.rs`).

use std::collections::VecDeque;

use fleetline_realtime_protocol::session::Sent;
use fleetline_realtime_protocol::upstream::UpstreamEvent;
use fleetline_realtime_protocol::{Completion, Invocation, StreamItem};
use futures::future::BoxFuture;

use super::client_streams::{Ended, Uploads};
use super::{Core, Done};
use crate::client_events::{EventPayload, Reply};

/// The next step of a connection's task for its user's code.
#[derive(Debug)]
pub(super) enum Task {
    Connected,
    Call {
        call: Invocation,
        is_stream: bool,
    },
    /// A rejected call, which is answered in order.
    Refuse {
        id: String,
        error: String,
    },
}

impl Core {
    pub(super) fn on_call(&mut self, call: Invocation, is_stream: bool) {
        self.shared.stats.on_received();
        if call.stream_ids.is_empty() {
            self.tasks.push_back(Task::Call { call, is_stream });
            return;
        }
        let protocol = self.protocol();
        let bytes_max = self.shared.upload_bytes_max;
        let uploads = self.uploads.get_or_insert_with(|| Box::new(Uploads::new(protocol, bytes_max)));
        let ended = uploads.begin(call, is_stream);
        self.on_ended(ended);
    }

    /// Handles an item of a client's stream. An item without a waiting call is dropped, because its call may have
    /// failed.
    pub(super) fn on_item(&mut self, item: &StreamItem) {
        let ended = self.uploads.as_mut().and_then(|uploads| uploads.item(item));
        self.on_ended(ended);
    }

    /// The client ends a stream, or answers a call of ours.
    pub(super) fn on_completion(&mut self, completion: Completion) {
        let ended = match &mut self.uploads {
            Some(uploads) => uploads.end(completion),
            None => Err(completion),
        };
        match ended {
            Ok(ended) => self.on_ended(ended),
            Err(completion) => self.member.asked.answer(completion),
        }
    }

    fn on_ended(&mut self, ended: Option<Ended>) {
        match ended {
            None => return,
            Some(Ended::Whole { call, is_stream }) => self.tasks.push_back(Task::Call { call, is_stream }),
            Some(Ended::Failed { id, error }) => {
                crate::log::client_refused(&self.member, &error);
                self.tasks.extend(id.map(|id| Task::Refuse { id, error }));
            }
        }
        if self.uploads.as_ref().is_some_and(|uploads| uploads.is_empty()) {
            self.uploads = None;
        }
    }

    pub(super) fn begin_task(&mut self) -> bool {
        if self.stuck.is_some() || self.is_over() {
            return false;
        }
        while let Some(task) = self.tasks.pop_front() {
            if self.tasks.is_empty() {
                self.tasks = VecDeque::new();
            }
            if let Some(work) = self.work_of(task) {
                self.work = Some(work);
                return true;
            }
        }
        false
    }

    pub(super) fn work_of(&mut self, task: Task) -> Option<BoxFuture<'static, Done>> {
        let (event, is_stream) = match task {
            Task::Connected => (UpstreamEvent::Connected, false),
            Task::Refuse { id, error } => {
                return Some(Box::pin(async move { Done::Answer { id, reply: Reply::failed(&error) } }));
            }
            Task::Call { call, is_stream } => (UpstreamEvent::Message(call), is_stream),
        };
        let id = match &event {
            UpstreamEvent::Message(call) => call.invocation_id.clone(),
            _ => None,
        };
        if id.is_none() && !self.shared.events.wants(&self.member.hub, &event) {
            return None;
        }
        let shared = self.shared.clone();
        let member = self.member.clone();
        let protocol = self.protocol();
        let payload = EventPayload { member, protocol, event, is_stream };
        Some(Box::pin(async move {
            let reply = shared.events.tell(payload).await;
            match id {
                Some(id) => Done::Answer { id, reply },
                None => Done::Delivered,
            }
        }))
    }

    /// Answers a call: the items of its stream, then the completion. While a resumable client is disconnected,
    /// anything that doesn't fit into its replay buffer waits.
    pub(super) fn answer(&mut self, id: &str, reply: Reply) {
        let now = self.shared.now_ms();
        let Reply { items, outcome } = reply;
        let mut items = items.into_iter();
        while let Some(item) = items.next() {
            let sent = StreamItem { invocation_id: id.to_owned(), item: item.clone() };
            if self.session.send_item(now, sent) == Sent::Full {
                let items = std::iter::once(item).chain(items).collect();
                self.stuck = Some(Box::new((id.to_owned(), Reply { items, outcome })));
                return;
            }
        }
        if self.session.complete(now, id, outcome.clone()) == Sent::Full {
            self.stuck = Some(Box::new((id.to_owned(), Reply { items: Vec::new(), outcome })));
        }
    }
}
