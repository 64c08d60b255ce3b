//! Builds a leader's responses to read requests about devices, from the rows as of the last round.
//!
//! The node waits for the group's read barrier first, so responses are linearizable. The in-memory hub gives the same
//! responses without waiting. Invariant: an unauthenticated client learns nothing, not even which ids exist.
//!
//! Not here: waiting, proposing and leadership.

mod fleet;

use bytes::Bytes;
use fleetline_iothub::errors::ErrorCode;
use fleetline_state::StateError;
use fleetline_twins::Section;
use prost::Message;

use crate::command::moves::{moving_error, tickets_prefix};
use crate::command::{BulkItem, CloseSession, DeviceReply, ErrorReply, Op};
use crate::credential_check::identify;
use crate::edge_gateways::EDGE_HUB;
use crate::level_limits;
use crate::query::{DeviceQuery, Page, PageDetails};
use crate::request::{
    Ask, AskDocuments, DeviceAnswer, DeviceView, List, NamedDocument, Proof, Request, Shown, Verified,
};
use crate::rows::{ConnectionPlace, CredentialSlot, DeviceHead, DeviceKey, DeviceRow, DisconnectReason};

/// The maximum bytes of a page of documents. A frame between nodes holds at most 16 MiB.
const DOCUMENTS_BYTES_MAX: usize = 4 << 20;
/// The number of documents that are read before their bytes are counted: the initial number and the maximum. A retained
/// message may have megabytes.
const DOCUMENTS_AT_FIRST: usize = 4;
const DOCUMENTS_AT_A_TIME: usize = 64;
/// The maximum rows of a page.
pub(crate) const PAGE_MAX: usize = 1000;
/// The maximum bytes of a page, although a page always has at least one row. A response is buffered whole and delays
/// other traffic on the peer connection. A row with its twin can exceed 100 KiB.
pub(crate) const PAGE_BYTES_MAX: usize = 1 << 20;
/// The maximum fences in a response.
const FENCES_MAX: usize = 10_000;

/// A leader's view of its devices at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Answers<'a> {
    /// The rows.
    pub query: DeviceQuery<'a>,
    /// The counters from before any row is read. A change that is applied in between then reaches the session as a
    /// fence.
    pub head: DeviceHead,
    /// The leader's time.
    pub now_ms: u64,
}

impl Answers<'_> {
    /// Serves a read request. Returns `None` for a request that needs a proposal or a credential check
    /// ([`Answers::verify_proof`]).
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn answer(&self, request: &Request) -> Result<Option<DeviceAnswer>, StateError> {
        match request {
            Request::Get(ask) => self.of_session(ask, || self.get(&ask.key)),
            Request::Commands(ask) => self.of_session(ask, || self.commands(ask)),
            Request::Desired(ask) => self.of_session(ask, || self.desired(ask)),
            Request::List(list) => self.list(list),
            Request::Fences(ask) => self.fences(ask),
            Request::Documents(ask) => self.documents(ask),
            Request::Search(search) => crate::search::run(self.query, search),
            Request::Fleet(ask) => self.fleet(ask),
            Request::Head(_) => Ok(DeviceAnswer { head: Some(self.head), ..DeviceAnswer::default() }),
            Request::Change(_)
            | Request::Connect(_)
            | Request::Verify(_)
            | Request::Sync(_)
            | Request::Commit(_)
            | Request::GuardedAppend(_)
            | Request::PublishOnce(_) => return Ok(None),
        }
        .map(Some)
    }

    /// Verifies a proof. `applied` is the index up to which entries were applied before the rows are read.
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn verify_proof(
        &self,
        applied: u64,
        key: &DeviceKey,
        proof: &Proof,
    ) -> Result<Result<Verified, ErrorReply>, StateError> {
        if let Some(Shown::Gateway(gateway)) = &proof.shown
            && !gateway.token.is_empty()
            && *key == DeviceKey::module(&gateway.device, EDGE_HUB)
        {
            let own = Proof { shown: Some(Shown::Token(gateway.token.clone())) };
            return self.verify_proof(applied, key, &own);
        }
        let refused = |code: ErrorCode, text| Ok(Err(ErrorReply { code: code.number(), text }));
        let Some(row) = self.query.device(key)? else {
            let code = match &proof.shown {
                Some(Shown::Gateway(gateway)) => {
                    return refused(ErrorCode::IotHubUnauthorized, outside_scope(key, &gateway.device));
                }
                Some(Shown::Policy(true)) if key.is_module() => ErrorCode::ModuleNotFound,
                Some(Shown::Policy(true)) => ErrorCode::DeviceNotFound,
                _ => ErrorCode::IotHubUnauthorized,
            };
            return refused(code, format!("{} is not registered", key.text()));
        };
        let device = if key.is_module() { self.query.device(&DeviceKey::device(&key.device))? } else { None };
        let slot = match &proof.shown {
            Some(Shown::Gateway(gateway)) if device.as_ref().unwrap_or(&row).is_in_scope(&gateway.scope) => {
                Ok(CredentialSlot::Gateway)
            }
            // The same text as for a missing identity, because a gateway is told the reason.
            Some(Shown::Gateway(gateway)) => Err(outside_scope(key, &gateway.device)),
            _ => identify(&row, device.as_ref(), proof).map_err(|error| error.to_string()),
        };
        let credential = match slot {
            Ok(slot) => slot as i32,
            Err(text) => return refused(ErrorCode::IotHubUnauthorized, text),
        };
        let mut disabled = row.spec.disabled;
        if key.is_module() {
            disabled |= device.is_none_or(|device| device.spec.disabled);
        }
        if disabled {
            return refused(ErrorCode::DeviceDisabled, format!("{} is disabled", key.text()));
        }
        Ok(Ok(Verified {
            auth_version: self.query.auth_version(&row)?,
            generation: row.generation.clone(),
            fence: self.head.fence,
            epoch: (applied << 8) | 0xff,
            kind: row.spec.auth.kind,
            method: proof.method().to_owned(),
            credential,
        }))
    }

    /// The commands that end the sessions of lost nodes, for one page of sessions starting at `from`.
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn ends(
        &self,
        from: &[u8],
        gone: impl Fn(&ConnectionPlace) -> bool,
    ) -> Result<Page<BulkItem>, StateError> {
        let Page { rows, next } = self.query.connected(from, level_limits::BULK_MAX)?;
        let gone = rows.into_iter().filter(|(_, session)| gone(&session.place));
        let end = |(key, session): (DeviceKey, crate::rows::SessionRow)| {
            let reason = DisconnectReason::NodeLost as i32;
            let close = CloseSession { key, epoch: session.epoch, reason, ..CloseSession::default() };
            BulkItem { op: Some(Op::CloseSession(close)) }
        };
        Ok(Page { rows: gone.map(end).collect(), next })
    }

    /// Returns the response, or an error if the request names a session that has ended.
    fn of_session(
        &self,
        ask: &Ask,
        answer: impl FnOnce() -> Result<DeviceAnswer, StateError>,
    ) -> Result<DeviceAnswer, StateError> {
        let is_live = || -> Result<bool, StateError> {
            let session = self.query.session(&ask.key)?;
            Ok(session.is_some_and(|session| session.connected && session.epoch == ask.epoch))
        };
        if ask.epoch == 0 || is_live()? {
            return answer();
        }
        let text = format!("session {} of {} has ended", ask.epoch, ask.key.text());
        let code = ErrorCode::DeviceConnectionClosedRemotely.number();
        Ok(DeviceAnswer::refused(ErrorReply { code, text }))
    }

    pub(crate) fn view(&self, device: DeviceRow) -> Result<DeviceView, StateError> {
        let key = device.key.clone();
        Ok(DeviceView {
            device,
            twin: self.query.twin(&key)?.unwrap_or_default(),
            session: self.query.session(&key)?,
            commands: self.query.command_count(&key)?,
            last_message_ms: self.query.last_message_ms(&key)?,
        })
    }

    fn get(&self, key: &DeviceKey) -> Result<DeviceAnswer, StateError> {
        let (mut row, mut moving) = (self.query.device(key)?, None);
        if row.is_none() {
            let tickets = self.query.documents(&tickets_prefix(&key.device), "", PAGE_MAX)?;
            moving = moving_error(&key.device, &tickets).and_then(|error| error.reply().error);
            // The device may have arrived since the first read, or may only lack this module.
            if self.query.device(&DeviceKey::device(&key.device))?.is_some() {
                (row, moving) = (self.query.device(key)?, None);
            }
        }
        let views = row.into_iter().map(|row| self.view(row)).collect::<Result<Vec<_>, _>>()?;
        Ok(DeviceAnswer { views, moving, ..DeviceAnswer::default() })
    }

    fn commands(&self, ask: &Ask) -> Result<DeviceAnswer, StateError> {
        let limit = (ask.limit as usize).clamp(1, level_limits::QUEUE_MAX as usize);
        let commands = if ask.limit == Ask::WITH_LOCKED {
            self.query.commands_where(&ask.key, ask.after, limit, |_| true)?
        } else {
            self.query.commands(&ask.key, ask.after, self.now_ms, limit)?
        };
        Ok(DeviceAnswer { commands, ..DeviceAnswer::default() })
    }

    /// All changes of the desired properties after a version. Returns a view instead if some are no longer kept.
    fn desired(&self, ask: &Ask) -> Result<DeviceAnswer, StateError> {
        let Some(twin) = self.query.twin(&ask.key)? else { return Ok(DeviceAnswer::default()) };
        let version = Section::decode(&twin.desired).map_err(crate::json::malformed)?.version;
        let changes: Vec<_> = twin.recent.into_iter().filter(|change| change.version > ask.after).collect();
        let is_whole = version.saturating_sub(ask.after) == changes.len() as u64;
        if is_whole || version <= ask.after {
            return Ok(DeviceAnswer { changes, ..DeviceAnswer::default() });
        }
        self.get(&ask.key)
    }

    fn list(&self, list: &List) -> Result<DeviceAnswer, StateError> {
        let page = if list.device.is_empty() {
            self.query.devices(&list.from, (list.limit as usize).clamp(1, PAGE_MAX))?
        } else {
            let mut rows = self.query.modules(&list.device)?;
            rows.retain(|row| *row.key.row_key() >= *list.from);
            Page { rows, next: None }
        };
        let mut page_details = match (page.rows.first(), page.rows.last()) {
            (Some(first), Some(last)) => {
                self.query.page_details(&first.key.row_key(), &last.key.row_key())?
            }
            _ => PageDetails::new(),
        };
        let (views, next) = whole_views(page, PAGE_BYTES_MAX, |device| {
            let (session, commands, last_message_ms) =
                page_details.remove(&device.key.row_key()[..]).unwrap_or_default();
            let twin = self.query.twin(&device.key)?.unwrap_or_default();
            Ok(DeviceView { device, twin, session, commands, last_message_ms })
        })?;
        Ok(DeviceAnswer { views, next, ..DeviceAnswer::default() })
    }

    fn fences(&self, ask: &Ask) -> Result<DeviceAnswer, StateError> {
        let after = u32::try_from(ask.after).unwrap_or(u32::MAX - 1);
        let listed = self.query.fences(after, (ask.limit as usize).min(FENCES_MAX))?;
        Ok(DeviceAnswer {
            fences_forgotten: listed.is_none(),
            fences: listed.unwrap_or_default(),
            head: Some(self.head),
            ..DeviceAnswer::default()
        })
    }

    /// Documents by name, at most [`DOCUMENTS_BYTES_MAX`] of them, at least one.
    fn documents(&self, ask: &AskDocuments) -> Result<DeviceAnswer, StateError> {
        let documents = if ask.all {
            self.page_of_documents(ask)?
        } else {
            Vec::from_iter(
                self.query.document(&ask.name)?.map(|row| NamedDocument { name: ask.name.clone(), row }),
            )
        };
        Ok(DeviceAnswer { documents, ..DeviceAnswer::default() })
    }

    fn page_of_documents(&self, ask: &AskDocuments) -> Result<Vec<NamedDocument>, StateError> {
        let limit = (ask.limit as usize).clamp(1, PAGE_MAX);
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut from = ask.from.clone();
        loop {
            let fitting = match bytes {
                _ if page.is_empty() => DOCUMENTS_AT_FIRST,
                0 => DOCUMENTS_AT_A_TIME,
                bytes => 1 + DOCUMENTS_BYTES_MAX.saturating_sub(bytes) * page.len() / bytes,
            };
            let wanted = fitting.min(DOCUMENTS_AT_A_TIME).min(limit - page.len());
            let found = self.query.documents(&ask.name, &from, wanted)?;
            let is_last = found.len() < wanted || page.len() + found.len() == limit;
            for (name, row) in found {
                // Only the names with a long MQTT topic add much to a page.
                bytes += row.value.len() + name.len().saturating_sub(level_limits::DOCUMENT_NAME_MAX);
                if bytes > DOCUMENTS_BYTES_MAX && !page.is_empty() {
                    return Ok(page);
                }
                page.push(NamedDocument { name, row });
            }
            match page.last().filter(|_| !is_last) {
                Some(last) => from = format!("{}\0", last.name),
                None => return Ok(page),
            }
        }
    }
}

fn outside_scope(key: &DeviceKey, gateway: &str) -> String {
    format!("{} is not in the scope of the gateway {gateway}", key.text())
}

impl DeviceAnswer {
    /// A refusal.
    pub fn refused(error: ErrorReply) -> DeviceAnswer {
        DeviceAnswer { error: Some(error), ..DeviceAnswer::default() }
    }

    /// The answer to a change.
    pub fn changed(reply: DeviceReply) -> DeviceAnswer {
        DeviceAnswer { reply: Some(reply), ..DeviceAnswer::default() }
    }

    /// The response to a login whose credential is valid. The state machine may still have refused the session.
    pub fn connected(verified: Verified, reply: DeviceReply) -> DeviceAnswer {
        let error = reply.error.clone();
        DeviceAnswer { error, reply: Some(reply), verified: Some(verified), ..DeviceAnswer::default() }
    }
}

/// The views of a page's rows, in order: as many as fit into `bytes_max`, and at least one. Also returns the key at
/// which the next page begins, which is empty at the end.
pub(crate) fn whole_views(
    page: Page<DeviceRow>,
    bytes_max: usize,
    mut view: impl FnMut(DeviceRow) -> Result<DeviceView, StateError>,
) -> Result<(Vec<DeviceView>, Bytes), StateError> {
    let mut views = Vec::with_capacity(page.rows.len());
    let mut bytes = 0;
    for row in page.rows {
        let key = row.key.row_key();
        let view = view(row)?;
        bytes += view.encoded_len();
        if bytes > bytes_max && !views.is_empty() {
            return Ok((views, key.into()));
        }
        views.push(view);
    }
    Ok((views, page.next.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use crate::rows::TwinRow;

    use super::*;

    fn row(device: &str) -> DeviceRow {
        DeviceRow { key: DeviceKey::device(device), ..DeviceRow::default() }
    }

    /// A view with a twin of this size.
    fn view(device: DeviceRow, bytes: usize) -> DeviceView {
        let twin = TwinRow { desired: vec![0; bytes].into(), ..TwinRow::default() };
        DeviceView { device, twin, ..DeviceView::default() }
    }

    /// Pages of any size give every row once, in order; a row larger than a page has one of its own.
    #[test]
    fn pages_are_bounded_by_bytes() {
        let names = ["a", "b", "c", "d", "e"];
        let sizes = |name: &str| if name == "c" { 5000 } else { 400 };
        let mut pages = Vec::new();
        let mut from = Bytes::new();
        loop {
            let rows = names.into_iter().map(row).filter(|row| *row.key.row_key() >= *from).collect();
            let page = Page { rows, next: None };
            let found = whole_views(page, 1000, |row| {
                let bytes = sizes(&row.key.device);
                Ok(view(row, bytes))
            });
            let (views, next) = found.unwrap();
            pages.push(views.into_iter().map(|view| view.device.key.device).collect::<Vec<_>>().concat());
            from = next;
            if from.is_empty() {
                break;
            }
        }
        assert_eq!(pages, ["ab", "c", "de"]);
        let next = Some(Bytes::from_static(b"z"));
        let page = Page { rows: vec![row("a"), row("b")], next: next.clone() };
        let (views, next_key) = whole_views(page, 1000, |row| Ok(view(row, 10))).unwrap();
        assert_eq!((views.len(), Some(next_key)), (2, next));
    }
}
