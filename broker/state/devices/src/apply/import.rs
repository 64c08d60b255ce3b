//! Imports an identity together with its twin.

use bytes::Bytes;
use fleetline_state::StateBatch;
use fleetline_twins::{DocumentLimits, Section, parse_patch};
use fleetline_types::Feature;

use super::Applied;
use super::twins::{refused, section};
use crate::command::{Condition, ImportDevice, PatchTwin};
use crate::rows::TwinRow;
use crate::state::{DeviceState, Fail};

impl DeviceState {
    pub(super) fn import_device(&mut self, import: &ImportDevice, out: &mut StateBatch) -> Applied {
        let put = &import.put;
        let limits = &self.limits;
        let tags = self.tags_after(b"{}", &put.tags, true)?;
        let desired = self.imported_section(&put.desired, import.desired_version, &limits.desired, true)?;
        let reported =
            self.imported_section(&import.reported, import.reported_version, &limits.reported, false)?;
        let Some(old) = self.twin(&put.key)? else {
            let twin = TwinRow {
                tags,
                desired: desired.encode().into(),
                reported: reported.encode().into(),
                version: 1,
                model_id: import.model_id.clone(),
                ..TwinRow::default()
            };
            return self.put_device_with(put, Some(twin), out);
        };
        let mut twin = old.clone();
        let mut stored = section(&old.reported)?;
        if !import.reported.is_empty() && stored.document != reported.document {
            stored.replace(&reported.document, self.now, &limits.reported, false).map_err(refused)?;
            twin.reported = stored.encode().into();
        }
        if !import.model_id.is_empty() {
            twin.model_id.clone_from(&import.model_id);
        }
        let unless = |is_equal: bool, given: &Bytes| if is_equal { Bytes::new() } else { given.clone() };
        let patch = PatchTwin {
            key: put.key.clone(),
            tags: unless(tags == old.tags, &put.tags),
            desired: unless(desired.document == section(&old.desired)?.document, &put.desired),
            replace: true,
            condition: Condition::any(),
        };
        let reply = self.put_device(&import.update(), out)?;
        if twin != old || !patch.tags.is_empty() || !patch.desired.is_empty() {
            let is_exported_twin = !put.desired.is_empty() && !import.reported.is_empty();
            twin.copied_changes +=
                u64::from(is_exported_twin && Feature::DeviceMoves.is_enabled_at(self.level));
            self.write_patch(&patch, &old, twin, out)?;
        }
        Ok(reply)
    }

    /// The section of a new twin. Without a given version, its version is 1.
    fn imported_section(
        &self,
        text: &[u8],
        version: u64,
        limits: &DocumentLimits,
        with_versions: bool,
    ) -> Result<Section, Fail> {
        let mut section = Section::new(self.now);
        if !text.is_empty() {
            section.version = version.saturating_sub(1);
            let replaced = parse_patch(text, limits)
                .and_then(|document| section.replace(&document, self.now, limits, with_versions));
            replaced.map_err(refused)?;
        }
        Ok(section)
    }
}
