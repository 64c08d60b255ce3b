//! Tracks the file uploads that a device has started, so that it can complete only those and their number is limited.

use fleetline_state::{KeyKind, StateBatch};
use fleetline_types::Feature;

use super::Applied;
use crate::command::{BeginUpload, DeviceReply, FinishUpload};
use crate::error::DeviceError;
use crate::rows::UploadRow;
use crate::state::DeviceState;

impl DeviceState {
    /// The reply has the upload that the new upload has replaced, if there is one.
    pub(super) fn begin_upload(&mut self, begin: &BeginUpload, out: &mut StateBatch) -> Applied {
        let key = &begin.key;
        self.authorize(key, begin.auth_version)?;
        let upload = &begin.upload;
        if upload.correlation_id.is_empty() || upload.correlation_id.len() > self.limits.text_bytes_max {
            return Err(DeviceError::invalid("an upload's correlation id").into());
        }
        let mut open = Vec::new();
        for (row_key, row) in self.scan::<UploadRow>(KeyKind::Upload, &key.numbered_prefix(), usize::MAX)? {
            if row.expires_ms <= self.now {
                self.delete(out, KeyKind::Upload, row_key)
            } else {
                open.push((row_key, row))
            }
        }
        let most = self.limits.uploads_max;
        let mut replaced = None;
        if open.len() >= most {
            // A device that loses power during an upload never finishes it, and starts it again.
            let may_replace = Feature::ReplacedUploads.is_enabled_at(self.level);
            let abandoned = open.into_iter().filter(|(_, row)| may_replace && row.blob == upload.blob);
            let Some((row_key, row)) = abandoned.min_by_key(|(_, row)| row.started_ms) else {
                return Err(DeviceError::Limit(format!("a device has at most {most} open uploads")).into());
            };
            self.delete(out, KeyKind::Upload, row_key);
            replaced = Some(row);
        }
        let row = UploadRow { started_ms: self.now, ..upload.clone() };
        let row_key = [&key.numbered_prefix(), upload.correlation_id.as_bytes()].concat();
        self.put(out, KeyKind::Upload, row_key, &row);
        Ok(DeviceReply { upload: replaced, ..DeviceReply::default() })
    }

    pub(super) fn finish_upload(&mut self, finish: &FinishUpload, out: &mut StateBatch) -> Applied {
        let key = &finish.key;
        self.authorize(key, finish.auth_version)?;
        let row_key = [&key.numbered_prefix(), finish.correlation_id.as_bytes()].concat();
        let row: Option<UploadRow> = self.row(KeyKind::Upload, &row_key)?;
        let row = row.filter(|row| row.expires_ms > self.now);
        let upload = row.ok_or_else(|| DeviceError::UploadNotFound(finish.correlation_id.clone()))?;
        self.delete(out, KeyKind::Upload, row_key);
        if !finish.event.body.is_empty() {
            self.emit(&finish.event, out);
        }
        Ok(DeviceReply { upload: Some(upload), ..DeviceReply::default() })
    }
}
