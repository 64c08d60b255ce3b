//! Replaces the cluster's CA while the cluster runs.
//!
//! 1. `begin`: both CAs are trusted, and the old CA still signs.
//! 2. `use`: both CAs are trusted, and the new CA signs.
//! 3. `finish`: only the new CA is trusted.
//!
//! An operator starts each step with `fleetline cluster ca`, because clients and devices must follow. They need the
//! new CA certificate after the first step, and new certificates of their own after the second. After each step every node
//! updates its files (see `certificates`) and reports that here. The next step waits for all nodes, so a node that is down
//! or has an older release is never left behind.
//!
//! The cluster's first CA is in the settings of the control state. Later CAs are in the hub setting [`SETTING`].
//!
//! Invariant: every node trusts a CA before any node presents a certificate from it.
//!
//! This doesn't apply to an external PKI, where the file `tls_authority` can list two CAs.

use std::collections::BTreeSet;
use std::time::SystemTime;

use fleetline_cluster::ControlState;
use fleetline_hub::stream::HubError;
use fleetline_native::model::RenewalStep;
use fleetline_pki::{AuthError, Authority, Lifetime, fingerprint_of};
use fleetline_types::NodeId;
use fleetline_types::utc::format_time;
use serde::{Deserialize, Serialize};

use crate::control_group::Control;
use crate::error::internal;

/// The name of the hub setting.
pub(crate) const SETTING: &str = "authority";

/// A CA's certificate and key, as PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pair {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// The progress of a rotation.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rotation {
    /// The CA that signs. `None` means the cluster's first CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<Pair>,
    /// The CA that will sign after the next step.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<Pair>,
    /// The certificate of the previous CA, while it is still trusted.
    #[serde(skip_serializing_if = "Option::is_none")]
    former: Option<String>,
    /// The nodes that have completed the last step.
    done: BTreeSet<u64>,
}

/// The CA that signs, and the CAs that are trusted.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Authorities {
    /// The key is empty with an external PKI.
    pub(crate) signing: Pair,
    /// All trusted CAs as PEM, with the signing CA first.
    pub(crate) trusted: String,
    /// Whether a rotation is in progress.
    pub(crate) is_moving: bool,
}

fn invalid(text: impl Into<String>) -> HubError {
    HubError::Invalid(text.into())
}

impl Rotation {
    fn read(value: &[u8]) -> Result<Rotation, HubError> {
        if value.is_empty() {
            return Ok(Rotation::default());
        }
        serde_json::from_slice(value).map_err(|_| {
            HubError::Internal("the CA setting is from a later release, upgrade this node".to_owned())
        })
    }

    fn of(state: &ControlState) -> Result<Rotation, HubError> {
        Rotation::read(&state.hub_value(SETTING))
    }

    fn signing(&self, state: &ControlState) -> Pair {
        let made_with = || Pair {
            certificate: state.settings.authority_pem.clone(),
            key: state.settings.authority_key_pem.clone(),
        };
        self.current.clone().unwrap_or_else(made_with)
    }

    /// Nodes that the last step still waits for.
    fn missing(&self, state: &ControlState) -> Vec<u64> {
        state.nodes.keys().map(|node| node.0).filter(|node| !self.done.contains(node)).collect()
    }

    fn step(&mut self, state: &ControlState, step: RenewalStep, made: &Pair) -> Result<(), HubError> {
        let missing = self.missing(state);
        let wait = || {
            if missing.is_empty() {
                Ok(())
            } else {
                Err(invalid(format!(
                    "nodes {missing:?} have not completed the last step yet: they are down, or run a release that \
                     doesn't support it. `fleetline cluster ca` shows the progress"
                )))
            }
        };
        match (step, self.next.take(), self.former.take()) {
            (RenewalStep::Begin, None, None) => self.next = Some(made.clone()),
            (RenewalStep::Use, Some(next), None) => {
                wait()?;
                self.former = Some(self.signing(state).certificate);
                self.current = Some(next);
            }
            (RenewalStep::Finish, None, Some(_)) => wait()?,
            (RenewalStep::Begin, Some(_), _) => {
                return Err(invalid("a rotation has started: the next step is `use`"));
            }
            (RenewalStep::Begin | RenewalStep::Use, _, Some(_)) => {
                return Err(invalid("the new CA is in use: the next step is `finish`"));
            }
            (RenewalStep::Use | RenewalStep::Finish, None, None) => {
                return Err(invalid("no rotation has started: the first step is `begin`"));
            }
            (RenewalStep::Finish, Some(_), _) => {
                return Err(invalid("the new CA isn't in use yet: the next step is `use`"));
            }
        }
        self.done.clear();
        Ok(())
    }
}

impl Authorities {
    /// The current CAs.
    ///
    /// # Errors
    /// If a later release has written the setting.
    pub(crate) fn of(state: &ControlState) -> Result<Authorities, HubError> {
        let renewal = Rotation::of(state)?;
        let signing = renewal.signing(state);
        let others = renewal.next.iter().map(|next| &next.certificate).chain(&renewal.former);
        let mut trusted = signing.certificate.clone();
        for other in others {
            if !trusted.ends_with('\n') {
                trusted.push('\n');
            }
            trusted.push_str(other);
        }
        let is_moving = renewal.next.is_some() || renewal.former.is_some();
        Ok(Authorities { signing, trusted, is_moving })
    }

    /// The signing CA, with its key.
    ///
    /// # Errors
    /// If the key can't be read, usually because an external PKI is used.
    pub(crate) fn signer(&self) -> Result<Authority, AuthError> {
        Authority::from_pem(&self.signing.certificate, &self.signing.key)
    }
}

/// Starts the next step.
///
/// # Errors
/// `Invalid` if the step is out of order, or some nodes haven't completed the previous step.
pub(crate) async fn step(control: &Control, cluster: &str, step: RenewalStep) -> Result<(), HubError> {
    if control.view().settings.authority_key_pem.is_empty() {
        return Err(invalid(
            "this cluster uses an external PKI: list both CAs in tls_authority on all nodes, install new certificates, \
             and then remove the old CA",
        ));
    }
    let made = Authority::create(cluster).map_err(internal)?;
    let made = Pair { certificate: made.certificate_pem().to_owned(), key: made.key_pem() };
    control
        .change_setting(SETTING, |state, value| {
            let mut renewal = Rotation::read(value)?;
            renewal.step(state, step, &made)?;
            let next = serde_json::to_vec(&renewal).map_err(internal)?;
            Ok((Some(next.into()), ()))
        })
        .await
}

/// Records that this node trusts and presents the certificates in `followed`.
///
/// # Errors
/// The errors of a proposal. The caller must try again.
pub(crate) async fn note_done(
    control: &Control,
    node: NodeId,
    followed: &Authorities,
) -> Result<(), HubError> {
    control
        .change_setting(SETTING, |state, value| {
            let mut renewal = Rotation::read(value)?;
            let is_news = followed.is_moving && Authorities::of(state)? == *followed;
            if !is_news || !renewal.done.insert(node.0) {
                return Ok((None, ()));
            }
            let next = serde_json::to_vec(&renewal).map_err(internal)?;
            Ok((Some(next.into()), ()))
        })
        .await
}

/// The progress of the rotation, as JSON.
///
/// # Errors
/// If a later release has written the setting.
pub(crate) fn report(state: &ControlState) -> Result<serde_json::Value, HubError> {
    let renewal = Rotation::of(state)?;
    let (what, next) = match (&renewal.next, &renewal.former) {
        (Some(_), _) => ("nodes are starting to trust the new CA", Some("use")),
        (None, Some(_)) => {
            ("nodes present certificates from the new CA, and the old CA is still trusted", Some("finish"))
        }
        (None, None) => ("one authority is trusted", Some("begin")),
    };
    let signing = renewal.signing(state);
    let until = Lifetime::of(&signing.certificate).map_err(internal)?.until;
    let until_ms = u64::try_from(until).unwrap_or_default().saturating_mul(1000);
    let is_moving = renewal.next.is_some() || renewal.former.is_some();
    Ok(serde_json::json!({
        "state": what,
        "next": next,
        "waitsFor": if is_moving { renewal.missing(state) } else { Vec::new() },
        "fingerprint": fingerprint_of(&signing.certificate).map_err(internal)?.to_string(),
        "until": format_time(until_ms),
        "ours": !signing.key.is_empty(),
    }))
}

/// Whether a certificate was issued by `signing` and is valid at this time.
pub(crate) fn is_signed_by(signing: &Pair, bundle: &fleetline_pki::TlsBundle, now: SystemTime) -> bool {
    let alone = fleetline_pki::TlsBundle { authority_pem: signing.certificate.clone(), ..bundle.clone() };
    alone.verify(None, now).is_ok()
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::{HubSetting, Member};

    use super::*;

    fn pair(name: &str) -> Pair {
        Pair { certificate: format!("{name}\n"), key: format!("{name} key") }
    }

    /// A control state with nodes 1 and 2 and this rotation.
    fn state(renewal: &Rotation) -> ControlState {
        let mut state = ControlState::default();
        (state.settings.authority_pem, state.settings.authority_key_pem) =
            ("old".to_owned(), "old key".to_owned());
        state.nodes = (1..=2).map(|node| (NodeId(node), Member::default())).collect();
        let value = serde_json::to_vec(renewal).unwrap().into();
        state.hub.insert(SETTING.to_owned(), HubSetting { version: 1, value });
        state
    }

    /// Steps run in order, each after all nodes have completed the previous step. Every presented certificate is always
    /// trusted.
    #[test]
    fn steps() {
        use RenewalStep::{Begin, Finish, Use};
        let mut renewal = Rotation::default();
        let made = pair("new");
        let holds = |renewal: &Rotation| {
            let now = Authorities::of(&state(renewal)).unwrap();
            (now.signing.certificate, now.trusted)
        };
        let owned = |one: &str, other: &str| (one.to_owned(), other.to_owned());
        assert_eq!(holds(&renewal), owned("old", "old"));
        let trusted = ["old\nnew\n", "new\nold", "new\n"];
        for (turn, step) in [Begin, Use, Finish].into_iter().enumerate() {
            for other in [Begin, Use, Finish].into_iter().filter(|other| *other != step) {
                let mut copy = renewal.clone();
                assert!(copy.step(&state(&renewal), other, &made).is_err(), "{other:?} instead of {step:?}");
            }
            if turn > 0 {
                renewal.done = [1].into();
                let mut copy = renewal.clone();
                let error = copy.step(&state(&renewal), step, &made).unwrap_err().to_string();
                assert!(error.contains("[2]"), "{error}");
                renewal.done = [1, 2].into();
            }
            renewal.step(&state(&renewal), step, &made).unwrap();
            let signing = if turn == 0 { "old" } else { "new\n" };
            assert_eq!(holds(&renewal), owned(signing, trusted[turn]));
            assert!(renewal.done.is_empty());
        }
        renewal.step(&state(&renewal), Begin, &pair("newer")).unwrap();
        assert_eq!(holds(&renewal), owned("new\n", "new\nnewer\n"));
    }
}
