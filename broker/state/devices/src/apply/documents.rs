//! Reads and changes documents, and emits the events of services into the outbox.

use fleetline_state::{KeyKind, StateBatch, StateError};

use super::Applied;
use crate::command::{Condition, DeviceReply};
use crate::document::{Emit, PutDocument};
use crate::error::DeviceError;
use crate::hub_documents::{always_has_room, takes_no_room};
use crate::rows::DocumentRow;
use crate::state::DeviceState;
use crate::twin_history;

impl DeviceState {
    /// A document, as of the last applied command.
    ///
    /// # Errors
    /// When rows can't be read.
    pub fn document(&self, name: &str) -> Result<Option<DocumentRow>, StateError> {
        self.row(KeyKind::Document, name.as_bytes())
    }

    /// Documents whose name begins with `prefix`, from the name `from` on, at most `limit`; as of the last applied command.
    ///
    /// # Errors
    /// When rows can't be read.
    pub fn documents(
        &self,
        prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<(String, DocumentRow)>, StateError> {
        let rows =
            self.scan_from(KeyKind::Document, prefix.as_bytes(), from.max(prefix).as_bytes(), limit)?;
        Ok(rows.into_iter().map(|(name, row)| (String::from_utf8_lossy(&name).into_owned(), row)).collect())
    }

    pub(crate) fn put_document(&mut self, put: &PutDocument, out: &mut StateBatch) -> Applied {
        let key = put.name.as_bytes().to_vec();
        let before: Option<DocumentRow> = self.row(KeyKind::Document, &key)?;
        let current = before.as_ref().map_or(0, |row| row.version);
        let wrong = |expected| {
            Err(DeviceError::Precondition { what: "version of the document", current, expected }.into())
        };
        match (put.condition.kind, &before) {
            (Condition::ABSENT, Some(_)) => return wrong(0),
            (Condition::ANY, None) => return wrong(1),
            (Condition::TAG, _)
                if current != put.condition.tag && !self.lost.explain_change(current, put.condition.tag) =>
            {
                return wrong(put.condition.tag);
            }
            _ => {}
        }
        if put.name == twin_history::WATCH {
            self.twin_history.paths = None;
        }
        let undelivered = u64::from(takes_no_room(self.level, &put.name));
        if put.delete {
            if before.is_some() {
                self.delete(out, KeyKind::Document, key);
                self.change_head(|head| {
                    head.documents = head.documents.saturating_sub(1);
                    head.undelivered = head.undelivered.saturating_sub(undelivered);
                });
            }
            return Ok(DeviceReply::default());
        }
        if before.is_none() {
            if !always_has_room(self.level, &put.name) {
                self.check_room(1)?;
            }
            self.change_head(|head| {
                head.documents += 1;
                head.undelivered += undelivered;
            });
        }
        let row = DocumentRow { version: self.at, value: put.value.clone(), changed_ms: self.now };
        self.put(out, KeyKind::Document, key, &row);
        Ok(DeviceReply { number: row.version, ..DeviceReply::default() })
    }

    pub(super) fn check_room(&self, new_documents: u64) -> Result<(), DeviceError> {
        let most = self.limits.documents_max;
        if self.head.documents.saturating_sub(self.head.undelivered).saturating_add(new_documents) > most {
            return Err(DeviceError::Limit(format!("a partition has at most {most} documents")));
        }
        Ok(())
    }

    pub(crate) fn emit_event(&mut self, emit: &Emit, out: &mut StateBatch) -> Applied {
        let mut event = emit.event.clone();
        if event.time_ms == 0 {
            event.time_ms = self.now;
        }
        self.emit(&event, out);
        Ok(DeviceReply::default())
    }
}
