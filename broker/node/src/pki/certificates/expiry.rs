//! When the certificates of this node expire: for the health issues, the metric and the log.
//!
//! Not here: how early an expiry is reported (`protocol/health`), and renewal.

use std::time::{SystemTime, UNIX_EPOCH};

use fleetline_cluster::ControlState;
use fleetline_health::{Certificate, Finding, State};
use fleetline_pki::Lifetime;
use fleetline_settings::definitions::authorities::{AUTHORITIES, INACTIVE};
use fleetline_settings::trusted_ca;

use super::Certificates;

impl Certificates {
    /// When each certificate in use expires, in seconds since 1970.
    pub(super) fn expiries(&self) -> Vec<(Certificate, i64)> {
        let administrator = self.administrator().map(|lifetime| lifetime.until);
        let texts = self.texts.lock();
        let front = texts.front.as_ref().and_then(|(chain, _)| first_to_expire(chain));
        let all = [
            (Certificate::Node, first_to_expire(&texts.bundle.certificate_pem).map(|found| found.until)),
            (Certificate::Authority, Lifetime::of(&texts.bundle.authority_pem).ok().map(|found| found.until)),
            (Certificate::Front, front.map(|found| found.until)),
            (Certificate::Administrator, administrator),
        ];
        all.into_iter().filter_map(|(certificate, until)| Some((certificate, until?))).collect()
    }

    /// The health issues of certificates that have expired or will expire soon, including device CAs.
    pub(crate) fn findings(&self, now_s: i64) -> Vec<Finding> {
        let expiries = self.expiries().into_iter();
        let own = expiries.filter_map(|(certificate, until)| certificate.finding(self.node, until, now_s));
        let state = self.apps.control_state().unwrap_or_default();
        own.chain(device_authority_findings(&state, now_s)).chain(inactive_authorities(&state)).collect()
    }

    /// Sets the metric of every certificate.
    pub(crate) fn record_expiries(&self) {
        for (certificate, until) in self.expiries() {
            metrics::gauge!("fleetline_certificate_expiry_timestamp_seconds", "certificate" => certificate.name())
                .set(until as f64);
        }
    }

    /// Whether it is time to renew the administrator's certificate. The node can't renew a certificate of your own PKI.
    pub(crate) fn is_administrator_due(&self, now: SystemTime) -> bool {
        self.files.own.is_none() && self.administrator().is_some_and(|lifetime| needs_renewal(&lifetime, now))
    }

    /// The warning for the log, if a certificate that this node presents is in the last tenth of its life or has expired.
    pub(super) fn expiry_warning(&self, now: SystemTime) -> Option<String> {
        let now_s = seconds(now);
        let texts = self.texts.lock();
        let front = texts.front.as_ref().map(|(chain, _)| ("front_certificate", chain));
        let mut presented =
            front.into_iter().chain([("the certificate of this node", &texts.bundle.certificate_pem)]);
        presented.find_map(|(name, chain)| {
            let lifetime = first_to_expire(chain).filter(|lifetime| lifetime.is_late(now))?;
            let state = if lifetime.until <= now_s { "has expired" } else { "ends soon" };
            Some(format!("{name} {state}; replace it"))
        })
    }

    fn administrator(&self) -> Option<Lifetime> {
        first_to_expire(&std::fs::read_to_string(&self.files.administrator).ok()?)
    }
}

fn seconds(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// Whether a certificate is due, or was issued while the clock was ahead.
pub(super) fn needs_renewal(lifetime: &Lifetime, now: SystemTime) -> bool {
    lifetime.is_due(now) || seconds(now) < lifetime.from
}

/// One issue for each device CA that has a certificate which expires soon or has expired.
pub(super) fn device_authority_findings(state: &ControlState, now_s: i64) -> Vec<Finding> {
    let Some(setting) = state.hub.get(AUTHORITIES.name) else { return Vec::new() };
    let authorities = AUTHORITIES.to_json(&setting.value);
    let findings = authorities.as_object().into_iter().flatten().filter_map(|(name, authority)| {
        let (subject, until) = trusted_ca::first_to_expire(authority["pem"].as_str()?)?;
        fleetline_health::device_authority(name, &subject, until, now_s)
    });
    findings.collect()
}

/// One issue for each device CA that is inactive.
fn inactive_authorities(state: &ControlState) -> Vec<Finding> {
    let authorities = AUTHORITIES.to_json(&state.hub_value(AUTHORITIES.name));
    let inactive =
        authorities.as_object().into_iter().flatten().filter(|(_, authority)| authority[INACTIVE] == true);
    let finding = |name: &String| {
        let what = format!("the device CA {name} is inactive, so it admits no device");
        let todo = format!(
            "to trust it, run `fleetline hub settings set authorities {name}.pem=@FILE`; or else remove it from that setting"
        );
        Finding {
            subject: name.clone(),
            ..Finding::new("device-authority-inactive", State::Degraded, what, &todo)
        }
    };
    inactive.map(|(name, _)| finding(name)).collect()
}

/// The lifetime of the certificate in a PEM chain that expires first. Clients refuse the chain from then on.
pub(super) fn first_to_expire(chain: &str) -> Option<Lifetime> {
    let certificates = chain.split_inclusive("-----END CERTIFICATE-----");
    certificates.filter_map(|pem| Lifetime::of(pem).ok()).min_by_key(|lifetime| lifetime.until)
}
