//! Reads, writes and deletes enrollments of both kinds, alone and in bulk.
//!
//! Changing or deleting an enrollment affects later registrations only. It leaves the identities of its devices as they are.

use std::collections::BTreeSet;

use fleetline_dps::enrollment::{BulkMode, BulkOperation, Enrollment};
use fleetline_dps::names::check_id;
use fleetline_dps::{DpsCode, DpsError};
use fleetline_iothub::model::{IfMatch, parse_if_match};
use fleetline_runtime::documents::Updated;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::Provisioning;
use crate::certificates::thumbprint;
use crate::documents::ENROLLMENTS;
use crate::enrollment_groups::{self, GROUPS_MAX, Stored};
use crate::errors::{Failure, dps_error};

/// The enrollments in a bulk operation.
const BULK_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Individual,
    Group,
}

impl Kind {
    pub(crate) fn id_field(self) -> &'static str {
        if self == Kind::Group { "enrollmentGroupId" } else { "registrationId" }
    }

    pub(crate) fn id_in(self, enrollment: &Enrollment) -> Option<&str> {
        let id =
            if self == Kind::Group { &enrollment.enrollment_group_id } else { &enrollment.registration_id };
        id.as_deref().filter(|id| !id.is_empty())
    }

    fn not_found(self, id: &str) -> DpsError {
        match self {
            Kind::Individual => {
                DpsError::new(DpsCode::ENROLLMENT_NOT_FOUND, format!("there is no enrollment {id}"))
            }
            Kind::Group => {
                DpsError::new(DpsCode::GROUP_NOT_FOUND, format!("there is no enrollment group {id}"))
            }
        }
    }

    fn conflict(self, id: &str) -> DpsError {
        match self {
            Kind::Individual => {
                DpsError::new(DpsCode::ENROLLMENT_CONFLICT, format!("the enrollment {id} exists already"))
            }
            Kind::Group => {
                DpsError::new(DpsCode::GROUP_CONFLICT, format!("the enrollment group {id} exists already"))
            }
        }
    }
}

/// A change's precondition on the stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Precondition {
    None,
    Absent,
    Present(IfMatch),
}

impl Precondition {
    fn check(&self, kind: Kind, id: &str, stored: Option<&Enrollment>) -> Result<(), DpsError> {
        match (self, stored) {
            (Precondition::Absent, Some(_)) => Err(kind.conflict(id)),
            (Precondition::Present(_), None) => Err(kind.not_found(id)),
            (Precondition::Present(wanted), Some(stored)) => check_etag(wanted, stored.etag.as_deref()),
            _ => Ok(()),
        }
    }
}

pub(crate) fn check_etag(wanted: &IfMatch, stored: Option<&str>) -> Result<(), DpsError> {
    match wanted {
        IfMatch::Tag(tag) if Some(tag.as_str()) != stored => Err(DpsError::new(
            DpsCode::PRECONDITION_FAILED,
            "the ETag doesn't match: the entry has changed since it was read",
        )),
        _ => Ok(()),
    }
}

impl Provisioning {
    pub(crate) async fn enrollment(&self, kind: Kind, id: &str) -> Result<Enrollment, DpsError> {
        check_id(id).map_err(DpsError::invalid)?;
        let (partition, key) = self.locate(id);
        let found = match kind {
            Kind::Individual => {
                ENROLLMENTS.get(&*self.devices, partition, &key).await.map_err(dps_error)?.value
            }
            Kind::Group => self.groups()?.by_key.get(&key).map(|group| Enrollment::clone(group)),
        };
        found.ok_or_else(|| kind.not_found(id))
    }

    /// Stores an enrollment, or deletes it if `given` is `None`.
    pub(crate) async fn change_enrollment(
        &self,
        kind: Kind,
        id: &str,
        precondition: &Precondition,
        given: Option<&Enrollment>,
    ) -> Result<Updated<Enrollment>, DpsError> {
        check_id(id).map_err(DpsError::invalid)?;
        let change = |stored: Option<&Enrollment>| {
            precondition.check(kind, id, stored)?;
            given
                .map(|given| self.prepare(&self.devices.settings(), kind, id, given.clone(), stored))
                .transpose()
        };
        let (partition, key) = self.locate(id);
        let updated = match kind {
            Kind::Individual => {
                let change = |stored: Option<&Enrollment>| change(stored).map_err(Failure::Error);
                ENROLLMENTS
                    .update(&*self.devices, partition, &key, change)
                    .await
                    .map_err(Failure::into_error)?
            }
            Kind::Group => self.change_group(&key, change).await?,
        };
        if given.is_some() {
            self.setting_writer.ensure_scope().await?;
        }
        Ok(updated)
    }

    async fn change_group(
        &self,
        key: &str,
        change: impl Fn(Option<&Enrollment>) -> Result<Option<Enrollment>, DpsError>,
    ) -> Result<Updated<Enrollment>, DpsError> {
        self.setting_writer
            .update(enrollment_groups::SETTING, |stored| {
                let mut all = enrollment_groups::decode(stored)?;
                let before = all.remove(key);
                let after = change(before.as_ref())?;
                if let Some(group) = &after {
                    check_fits(&all, group)?;
                    all.insert(key.to_owned(), group.clone());
                }
                Ok((Some(json!(all).to_string().into()), Updated { before, after }))
            })
            .await
    }

    /// Applies a bulk operation. Each enrollment succeeds or fails by itself.
    pub(crate) async fn bulk(&self, kind: Kind, bulk: &BulkOperation) -> Result<Value, DpsError> {
        if !(1..=BULK_MAX).contains(&bulk.enrollments.len()) {
            return Err(DpsError::invalid(format!("a bulk operation has 1 to {BULK_MAX} enrollments")));
        }
        let id_of = |enrollment| kind.id_in(enrollment).unwrap_or_default();
        let mut seen = BTreeSet::new();
        if let Some(id) = bulk.enrollments.iter().map(id_of).find(|id| !seen.insert(id.to_ascii_lowercase()))
        {
            return Err(DpsError::invalid(format!("the bulk operation names {id:?} twice")));
        }
        let changes: Vec<_> =
            bulk.enrollments.iter().map(|given| self.bulk_change(kind, bulk.mode, given)).collect();
        let mut results = Vec::new();
        if kind == Kind::Group {
            // All groups share one setting, so concurrent changes would only conflict.
            for change in changes {
                results.push(change.await);
            }
        } else {
            results = join_all(changes).await;
        }
        let errors = bulk.enrollments.iter().zip(results).filter_map(|(given, result)| {
            let error = result.err()?;
            Some(json!({ kind.id_field(): id_of(given), "errorCode": error.code.0, "errorStatus": error.message }))
        });
        let errors: Vec<Value> = errors.collect();
        Ok(json!({ "isSuccessful": errors.is_empty(), "errors": errors }))
    }

    async fn bulk_change(&self, kind: Kind, mode: BulkMode, given: &Enrollment) -> Result<(), DpsError> {
        let precondition = match mode {
            BulkMode::Create => Precondition::Absent,
            BulkMode::Update | BulkMode::Delete => Precondition::Present(IfMatch::Any),
            BulkMode::UpdateIfMatchEtag => {
                Precondition::Present(parse_if_match(given.etag.as_deref().unwrap_or_default()))
            }
        };
        let id = kind.id_in(given).unwrap_or_default();
        self.change_enrollment(kind, id, &precondition, (mode != BulkMode::Delete).then_some(given))
            .await
            .map(drop)
    }
}

/// Checks that there is room for a group, and that no other group has one of its CAs.
pub(crate) fn check_fits(others: &Stored, group: &Enrollment) -> Result<(), DpsError> {
    if others.len() >= GROUPS_MAX {
        return Err(DpsError::new(
            DpsCode::FORBIDDEN,
            format!("a hub has at most {GROUPS_MAX} enrollment groups"),
        ));
    }
    let own = cas_of(group);
    match others.values().find(|other| !cas_of(other).is_disjoint(&own)) {
        Some(other) => Err(DpsError::new(
            DpsCode::GROUP_CONFLICT,
            format!("the group {} has this CA already", other.id()),
        )),
        None => Ok(()),
    }
}

/// The thumbprints and names of a group's CAs.
fn cas_of(group: &Enrollment) -> BTreeSet<&str> {
    let Some(x509) = &group.attestation.x509 else { return BTreeSet::new() };
    let own = x509.signing_certificates.iter().flat_map(|pair| pair.iter()).filter_map(thumbprint);
    own.chain(x509.ca_references.iter().flat_map(|pair| pair.iter()).map(String::as_str)).collect()
}
