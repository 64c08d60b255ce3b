//! The sections `enrollments` and `enrollment-groups` of the hub file.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_dps::DpsError;
use fleetline_dps::enrollment::Enrollment;
use fleetline_iothub::model::IfMatch;
use fleetline_runtime::resources::{
    Entry, Listing, Plan, Problem, ResourceError, ResourceKind, ResourceResult, Resources, Stored, parse,
    parse_position,
};
use fleetline_settings::hub_file::enrollments as sections;
use fleetline_types::PartitionId;
use serde_json::{Value, json};

use crate::api::check_may_write_twins;
use crate::documents::ENROLLMENTS;
use crate::enrollments::{Kind, Precondition, check_fits};
use crate::secrets::hide_tpm_keys;
use crate::{Provisioning, enrollment_groups};

pub(crate) fn resources(service: &Arc<Provisioning>) -> Vec<Arc<dyn Resources>> {
    let section = |kind| Arc::new(Declared { service: service.clone(), kind });
    vec![section(Kind::Individual), section(Kind::Group)]
}

struct Declared {
    service: Arc<Provisioning>,
    kind: Kind,
}

fn failed(error: DpsError) -> ResourceError {
    ResourceError::of_status(error.code.status(), error.message)
}

/// An enrollment without its ID and without everything that the hub generates, except for symmetric keys.
fn describe(mut enrollment: Enrollment) -> Value {
    hide_tpm_keys(&mut enrollment.attestation);
    if let Some(x509) = &mut enrollment.attestation.x509 {
        for pair in x509.client_certificates.iter_mut().chain(&mut x509.signing_certificates) {
            pair.primary.iter_mut().chain(&mut pair.secondary).for_each(|one| one.info = None);
        }
    }
    json!(Enrollment {
        registration_id: None,
        enrollment_group_id: None,
        created_date_time_utc: None,
        last_updated_date_time_utc: None,
        etag: None,
        ..enrollment
    })
}

fn listed(enrollment: Enrollment) -> (String, Value) {
    (enrollment.id().to_owned(), describe(enrollment))
}

/// The enrollment that an entry asks for. An omitted status or webhook URL keeps its value.
fn requested(value: &Value, stored: Option<&Enrollment>) -> ResourceResult<Enrollment> {
    let mut given: Enrollment = parse("", value)?;
    let Some(stored) = stored else { return Ok(given) };
    given.provisioning_status = given.provisioning_status.or(stored.provisioning_status);
    if let (Some(new), Some(old)) =
        (&mut given.custom_allocation_definition, &stored.custom_allocation_definition)
        && new.webhook_url.is_empty()
    {
        new.webhook_url.clone_from(&old.webhook_url);
    }
    Ok(given)
}

impl Declared {
    async fn find(&self, id: &str) -> ResourceResult<Option<Enrollment>> {
        match self.service.enrollment(self.kind, id).await {
            Err(error) if error.code.status() == 404 => Ok(None),
            found => found.map(Some).map_err(failed),
        }
    }

    fn prepare(
        &self,
        id: &str,
        value: &Value,
        stored: Option<&Enrollment>,
        plan: &Plan,
    ) -> ResourceResult<Enrollment> {
        let given = requested(value, stored)?;
        if self.kind == Kind::Group && given.device_id.is_some() {
            return Err(ResourceError::invalid("deviceId", "only an individual enrollment has this field"));
        }
        check_may_write_twins(&plan.principal, &given).map_err(failed)?;
        self.service.prepare(&plan.settings, self.kind, id, given, stored).map_err(failed)
    }
}

#[async_trait]
impl Resources for Declared {
    fn kind(&self) -> ResourceKind {
        // All groups share one setting, so concurrent changes would only conflict.
        let (section, concurrency) = if self.kind == Kind::Group {
            (&sections::ENROLLMENT_GROUPS, 1)
        } else {
            (&sections::ENROLLMENTS, 64)
        };
        let kind = ResourceKind::new(
            section,
            &[Action::ReadEnrollmentKeys],
            &[Action::WriteEnrollments],
            Action::WriteEnrollments,
        );
        ResourceKind { ignores_case: true, concurrency, ..kind }
    }

    async fn list(&self, from: &str) -> ResourceResult<Listing> {
        if self.kind == Kind::Group {
            let groups = self.service.groups().map_err(failed)?;
            return Ok(groups.by_key.values().map(|group| listed(Enrollment::clone(group))).collect());
        }
        let devices = &*self.service.devices;
        let (number, key) = parse_position(from)?;
        if number >= devices.partitions() {
            return Ok(Listing::default());
        }
        let page = ENROLLMENTS.scan(devices, PartitionId(number), "").starting_at(key).next_page().await?;
        Ok(Listing::of_documents(number, page, |_, enrollment| listed(enrollment)))
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        Ok(self.find(name).await?.map(|enrollment| Stored {
            identity: enrollment.created_date_time_utc.clone().unwrap_or_default(),
            value: describe(enrollment),
        }))
    }

    async fn check(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<Value> {
        let stored = self.find(entry.name).await?;
        self.prepare(entry.name, entry.value, stored.as_ref(), plan).map(describe)
    }

    fn check_together(&self, plan: &Plan) -> Vec<(String, Problem)> {
        if self.kind != Kind::Group {
            return Vec::new();
        }
        let mut all =
            enrollment_groups::decode(&self.service.cluster.setting(enrollment_groups::SETTING).value)
                .unwrap_or_default();
        let add = |id: &String| {
            let key = id.to_ascii_lowercase();
            let stored = all.remove(&key);
            let group = self
                .prepare(id, &plan.entry(&sections::ENROLLMENT_GROUPS, id)?, stored.as_ref(), plan)
                .ok()?;
            let fits = check_fits(&all, &group);
            all.insert(key, group);
            Some((id.clone(), Problem::new("", fits.err()?.message)))
        };
        plan.names(&sections::ENROLLMENT_GROUPS).filter_map(add).collect()
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        let stored = if entry.current.is_some() { self.find(entry.name).await? } else { None };
        let given = requested(entry.value, stored.as_ref())?;
        let precondition = stored.map_or(Precondition::Absent, |stored| {
            Precondition::Present(stored.etag.map_or(IfMatch::Any, IfMatch::Tag))
        });
        self.service
            .change_enrollment(self.kind, entry.name, &precondition, Some(&given))
            .await
            .map(drop)
            .map_err(failed)
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        self.service
            .change_enrollment(self.kind, name, &Precondition::None, None)
            .await
            .map(drop)
            .map_err(failed)
    }
}
