//! Issues, lists and revokes the certificates of native clients and administrators.
//!
//! The cluster records them in `credentials`, and `authentication` checks them.

use fleetline_cluster::ControlState;
use fleetline_hub::stream::HubError;
use fleetline_native::model::{CertifyReply, CertifyRequest};
use fleetline_pki::{Lifetime, Limits, Role};
use fleetline_types::TimestampMs;
use fleetline_types::utc::format_time;
use serde_json::{Value, json};

use crate::control_group::Control;
use crate::error::internal;
use crate::pki::ca_rotation::Authorities;
use crate::pki::credentials::{Credentials, NO_EXPIRY, SERIAL_MAX};

/// Issues a certificate to a client or an administrator, and records it so that it can be revoked.
pub(crate) async fn issue(
    control: &Control,
    now: TimestampMs,
    request: CertifyRequest,
) -> Result<CertifyReply, HubError> {
    let authorities = Authorities::of(&control.view())?;
    if authorities.signing.key.is_empty() {
        return Err(HubError::Invalid(
            "this cluster uses an external PKI: have its CA issue a certificate for the name \
             client-NAME.CLUSTER.fleetline (docs/reference/security.md)"
                .to_owned(),
        ));
    }
    let limits = match (request.read, request.produce) {
        (false, false) => Limits::none(),
        (read, produce) => Limits { read, produce, group: None },
    };
    let group = Some(request.group).filter(|group| !group.is_empty());
    if group.is_some() && !limits.read {
        return Err(HubError::Invalid("a client that only produces can't have a consumer group".to_owned()));
    }
    let limits = Limits { group, ..limits };
    if request.admin && limits != Limits::none() {
        return Err(HubError::Invalid("an administrator's certificate can't have limits".to_owned()));
    }
    let role = if request.admin { Role::Admin } else { Role::Client(request.name.clone()) };
    let signer = authorities.signer().map_err(internal)?;
    let certificate_pem = signer
        .sign_client(&request.csr_pem, &role, &limits)
        .map_err(|error| HubError::Invalid(error.to_string()))?;
    let name = if request.admin { format!("administrator {}", request.name) } else { request.name };
    let noted = control.change_credentials(now, |_, list| {
        let serial = list.note(&certificate_pem, &name, None).map_err(internal)?;
        if let Some(issued) = list.certificates.get_mut(&serial).filter(|_| !request.admin) {
            issued.permissions = limits.to_string();
        }
        Ok(serial)
    });
    let serial = noted.await?;
    Ok(CertifyReply { certificate_pem, authority_pem: authorities.trusted, serial })
}

/// Revokes a certificate.
pub(crate) async fn revoke(control: &Control, now: TimestampMs, serial: &str) -> Result<(), HubError> {
    let serial: String = serial.chars().filter(|letter| *letter != ':').collect::<String>().to_lowercase();
    if serial.is_empty() || serial.len() > SERIAL_MAX || !serial.bytes().all(|byte| byte.is_ascii_hexdigit())
    {
        return Err(HubError::Invalid(
            "a serial number is hexadecimal, as `fleetline client list` shows it".to_owned(),
        ));
    }
    let change = |state: &ControlState, list: &mut Credentials| {
        add_revocation(list, &Authorities::of(state)?, &serial, now)
    };
    control.change_credentials(now, change).await
}

fn add_revocation(
    list: &mut Credentials,
    authorities: &Authorities,
    serial: &str,
    now: TimestampMs,
) -> Result<(), HubError> {
    let until = latest_expiry(authorities, now);
    // With an external CA, no revocation is dropped. Release 0.3.0 stored an expiry of two years, which that CA may exceed.
    if until != NO_EXPIRY {
        list.make_room(now);
    }
    list.revoke(serial, until)
}

/// The latest possible expiry of a certificate that is valid at `now`, in seconds since 1970.
fn latest_expiry(authorities: &Authorities, now: TimestampMs) -> i64 {
    // An external CA chooses its own lifetimes.
    if authorities.signing.key.is_empty() {
        return NO_EXPIRY;
    }
    (now.0 / 1000 + fleetline_pki::LIFETIME_LEAF.as_secs()) as i64
}

/// The issued and the revoked certificates, for `fleetline client list`.
pub(crate) fn report(state: &ControlState) -> Result<Value, HubError> {
    let Authorities { signing, is_moving, .. } = Authorities::of(state)?;
    let is_only_ca = !is_moving && !signing.key.is_empty();
    let trusted_from =
        Lifetime::of(&signing.certificate).ok().filter(|_| is_only_ca).map(|lifetime| lifetime.from);
    Ok(rows(&Credentials::of(state)?, trusted_from))
}

/// A certificate that is older than `trusted_from` comes from a CA that a rotation has retired.
fn rows(list: &Credentials, trusted_from: Option<i64>) -> Value {
    let time = |seconds: i64| format_time(u64::try_from(seconds).unwrap_or_default().saturating_mul(1000));
    let listed = list.certificates.iter().map(|(serial, issued)| {
        let mut row = json!({
            "serial": serial, "name": issued.name, "node": issued.node, "from": time(issued.from),
            "until": time(issued.until), "revoked": list.is_revoked(serial),
        });
        if trusted_from.is_some_and(|from| issued.from < from) {
            row["retired"] = true.into();
        }
        if !issued.permissions.is_empty() {
            row["permissions"] = issued.permissions.as_str().into();
        }
        row
    });
    let unlisted = list.revoked.iter().filter(|(serial, _)| !list.certificates.contains_key(*serial));
    let unlisted = unlisted.map(
        |(serial, until)| json!({ "serial": serial, "name": "", "until": time(*until), "revoked": true }),
    );
    listed.chain(unlisted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_of_a_full_list_fits_into_a_reply() {
        let mut list = Credentials::default();
        while list.revoke(&format!("{:040x}", list.revoked.len()), NO_EXPIRY).is_ok() {}
        // The row of an issued certificate is less than three times as long as its stored entry.
        let bytes = rows(&list, None).to_string().len() + 3 * fleetline_cluster::HUB_SETTING_BYTES_MAX;
        assert!(bytes < fleetline_native::limits::HEAD_BYTES_MAX, "{bytes}");
    }

    #[test]
    fn a_full_list_keeps_the_old_revocations_of_an_external_pki() {
        let mut list = Credentials::default();
        while list.revoke(&format!("{:x}", list.revoked.len() + 1), 1).is_ok() {}
        let (mut authorities, now) = (Authorities::default(), TimestampMs(9000));
        assert!(add_revocation(&mut list, &authorities, "abcdef", now).is_err() && list.is_revoked("1"));
        authorities.signing.key = "the cluster's own key".to_owned();
        assert!(add_revocation(&mut list, &authorities, "abcdef", now).is_ok() && !list.is_revoked("1"));
    }

    #[test]
    fn a_revocation_with_an_external_pki_never_lapses() {
        let mut authorities = Authorities::default();
        let until = latest_expiry(&authorities, TimestampMs(0));
        assert!(format_time(until as u64 * 1000).starts_with("9999-12-31"));

        authorities.signing.key = "the cluster's own key".to_owned();
        let until = latest_expiry(&authorities, TimestampMs(0));
        assert_eq!(until as u64, fleetline_pki::LIFETIME_LEAF.as_secs());
    }
}
