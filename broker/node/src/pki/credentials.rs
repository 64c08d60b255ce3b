//! The cluster's record of its credentials: issued and revoked certificates, expelled nodes, and the uses of join tokens.
//!
//! The record is the hub setting [`SETTING`]. It is changed with compare-and-set ([`Control::change_setting`]), so each use
//! of a token is counted once. It contains no secrets.
//!
//! Invariants:
//! 1. A revocation outlasts its certificate, because the clock can be wrong. Only a full list drops an expired entry, to make
//!    room for a new revocation. Without an expired entry, it rejects the new revocation.
//! 2. Issued certificates are listed as far as there is room. Those of nodes are dropped last, because an expulsion revokes
//!    only listed certificates.
//! 3. Revocations leave room for join tokens and expulsions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fleetline_cluster::{ControlState, HUB_SETTING_BYTES_MAX, LARGE_SETTING_BYTES_MAX};
use fleetline_hub::stream::HubError;
use fleetline_pki::{AuthError, Lifetime, serial_of_pem};
use fleetline_types::{NodeId, TimestampMs};
use serde::{Deserialize, Serialize};

use crate::control_group::Control;

/// The name of the hub setting.
pub(crate) const SETTING: &str = "credentials";
/// The end of the year 9999 in seconds since 1970, which RFC 5280 uses for a certificate that never expires.
pub(crate) const NO_EXPIRY: i64 = 253_402_300_799;
/// The maximum length of a serial number.
pub(crate) const SERIAL_MAX: usize = 40;
/// How many revocations an operator can store. Release 0.3.0 had room for at most 2,904. The report of certificates takes
/// about 120 bytes for each, and must fit into the 1 MiB of a frame's head.
const REVOKED_MAX: usize = 5000;

/// A certificate from the cluster's CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Issued {
    /// The name of its owner, for display.
    pub(crate) name: String,
    /// The node that stores it in its data directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<u64>,
    /// The validity period, in seconds since 1970.
    pub(crate) from: i64,
    pub(crate) until: i64,
    /// The permissions of a client, such as `read group=billing`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) permissions: String,
}

/// The uses of a join token. A token from release 0.1.0 has no entry and no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct TokenUse {
    /// How many nodes may join with the token. `None` means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uses: Option<u32>,
    /// How many nodes have joined and started.
    pub(crate) used: u32,
    /// The disk ids of nodes that have joined but not started yet. They may repeat their request if the reply was lost.
    pub(crate) waiting: BTreeSet<String>,
    /// Whether the token was revoked.
    pub(crate) revoked: bool,
    /// When the token expires, in milliseconds since 1970.
    pub(crate) until: u64,
}

impl TokenUse {
    /// The remaining uses. `None` means no limit.
    pub(crate) fn left(&self) -> Option<u32> {
        let gone = self.used.saturating_add(self.waiting.len() as u32);
        self.uses.map(|uses| if self.revoked { 0 } else { uses.saturating_sub(gone) })
    }
}

/// The value of the setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Credentials {
    /// By serial number.
    pub(crate) certificates: BTreeMap<String, Issued>,
    /// Revoked serial numbers, with the expiry of their certificates in seconds since 1970.
    pub(crate) revoked: BTreeMap<String, i64>,
    /// Nodes whose connections are rejected, even if a group still needs their vote.
    pub(crate) expelled: BTreeSet<u64>,
    /// By token id.
    pub(crate) tokens: BTreeMap<String, TokenUse>,
}

impl Credentials {
    /// Reads the setting from the control state.
    pub(crate) fn of(state: &ControlState) -> Result<Credentials, HubError> {
        Credentials::read(&state.hub_value(SETTING))
    }

    /// Decodes the setting. A value that can't be decoded comes from a later release.
    pub(crate) fn read(value: &[u8]) -> Result<Credentials, HubError> {
        if value.is_empty() {
            return Ok(Credentials::default());
        }
        serde_json::from_slice(value).map_err(|error| {
            HubError::Internal(format!(
                "the list of credentials is from a later release, upgrade this node: {error}"
            ))
        })
    }

    fn drop_expired(&mut self, now: TimestampMs) {
        self.tokens.retain(|_, token| token.until >= now.0);
        let now = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX);
        self.certificates.retain(|_, issued| issued.until >= now);
    }

    fn revoked_bytes(&self) -> usize {
        serde_json::to_vec(&self.revoked).map_or(0, |bytes| bytes.len())
    }

    /// The time by which this list drops expired tokens and certificates. A clock that is ahead must not erase the limits of
    /// tokens, so they expire only to make room. Revocations have separate room.
    fn expiry_time(&self, stored_bytes: usize, now: TimestampMs) -> TimestampMs {
        if stored_bytes > HUB_SETTING_BYTES_MAX / 2 + self.revoked_bytes() { now } else { TimestampMs(0) }
    }

    /// Drops expired tokens and certificates, and encodes the setting. Apart from its revocations, it exceeds
    /// [`HUB_SETTING_BYTES_MAX`] only if no client's certificate is left to drop.
    fn write(&mut self, now: TimestampMs) -> Result<Bytes, HubError> {
        self.drop_expired(now);
        let internal = |error: serde_json::Error| HubError::Internal(error.to_string());
        let revoked_bytes = self.revoked_bytes();
        loop {
            let bytes = serde_json::to_vec(self).map_err(internal)?;
            if bytes.len() <= LARGE_SETTING_BYTES_MAX.min(HUB_SETTING_BYTES_MAX + revoked_bytes) {
                return Ok(bytes.into());
            }
            let oldest =
                self.certificates.iter().min_by_key(|(_, issued)| (issued.node.is_some(), issued.from));
            let oldest =
                oldest.filter(|(_, issued)| issued.node.is_none() || bytes.len() > LARGE_SETTING_BYTES_MAX);
            let Some(serial) = oldest.map(|(serial, _)| serial.clone()) else {
                if bytes.len() <= LARGE_SETTING_BYTES_MAX {
                    return Ok(bytes.into());
                }
                let text = "the list of credentials is full: wait until join tokens expire";
                return Err(HubError::Invalid(text.to_owned()));
            };
            self.certificates.remove(&serial);
        }
    }

    /// Records a certificate, and returns its serial number.
    pub(crate) fn note(&mut self, pem: &str, name: &str, node: Option<NodeId>) -> Result<String, AuthError> {
        let serial = serial_of_pem(pem)?;
        let lifetime = Lifetime::of(pem)?;
        let from = lifetime.from;
        let until = lifetime.until;
        let issued =
            Issued { name: name.to_owned(), node: node.map(|node| node.0), from, until, ..Issued::default() };
        self.certificates.insert(serial.clone(), issued);
        Ok(serial)
    }

    /// If the list of revocations is full, drops the entries that expired first until one more fits.
    pub(crate) fn make_room(&mut self, now: TimestampMs) {
        let now = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX).min(NO_EXPIRY);
        while self.revoked.len() >= REVOKED_MAX {
            let expired = self.revoked.iter().filter(|(_, until)| **until < now);
            let Some((serial, _)) = expired.min_by_key(|(_, until)| **until) else { return };
            self.revoked.remove(&serial.clone());
        }
    }

    /// Revokes a certificate. `longest` is the latest possible expiry, for a certificate that isn't listed.
    pub(crate) fn revoke(&mut self, serial: &str, longest: i64) -> Result<(), HubError> {
        if self.revoked.len() < REVOKED_MAX || self.revoked.contains_key(serial) {
            let until = self.certificates.get(serial).map_or(longest, |issued| issued.until);
            self.revoked.insert(serial.to_owned(), until);
        } else if !self.is_revoked(serial) {
            return Err(HubError::Invalid(format!(
                "the list of revoked certificates is full (the limit is {REVOKED_MAX}). With your own PKI, use `tls_crl`. \
                 Otherwise, rotate the cluster's CA (`fleetline cluster ca begin`)"
            )));
        }
        Ok(())
    }

    /// Whether a serial number is revoked. Leading zeros don't count: DER puts a zero byte before a number whose first bit is
    /// set, and OpenSSL prints the number without it.
    pub(crate) fn is_revoked(&self, serial: &str) -> bool {
        let digits = serial.trim_start_matches('0');
        let padded = format!("00{digits:0>SERIAL_MAX$}");
        (0..=padded.len() - digits.len()).any(|start| self.revoked.contains_key(&padded[start..]))
    }

    /// Revokes a node's access, and the certificates in its data directory.
    pub(crate) fn expel(&mut self, node: NodeId) {
        self.expelled.insert(node.0);
        let its = self.certificates.iter().filter(|(_, issued)| issued.node == Some(node.0));
        let its: Vec<(String, i64)> = its.map(|(serial, issued)| (serial.clone(), issued.until)).collect();
        self.revoked.extend(its);
    }
}

impl Control {
    /// Changes the setting. `change` is called again with the current value after a conflict.
    ///
    /// # Errors
    /// The errors of `change` and of a proposal.
    pub(crate) async fn change_credentials<T>(
        &self,
        now: TimestampMs,
        mut change: impl FnMut(&ControlState, &mut Credentials) -> Result<T, HubError>,
    ) -> Result<T, HubError> {
        self.change_setting(SETTING, |state, value| {
            let before = Credentials::read(value)?;
            let mut credentials = before.clone();
            let output = change(state, &mut credentials)?;
            let now = before.expiry_time(value.len(), now);
            let next = if credentials == before { None } else { Some(credentials.write(now)?) };
            Ok((next, output))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(name: &str, node: Option<u64>, from: i64) -> Issued {
        Issued { name: name.to_owned(), node, from, until: from + 100, ..Issued::default() }
    }

    #[test]
    fn a_clock_that_is_ahead_erases_no_revocation() {
        let mut list = Credentials::default();
        list.revoke("feed", 5000).unwrap();
        list.tokens.insert("token".to_owned(), TokenUse::default());
        for (list_bytes, kept) in [(1000, 1), (HUB_SETTING_BYTES_MAX, 0)] {
            let now = list.expiry_time(list_bytes, TimestampMs(u64::MAX));
            list.write(now).unwrap();
            assert_eq!((list.revoked.len(), list.tokens.len()), (1, kept));
        }
    }

    /// Expelling a node revokes its certificates. A full list drops valid certificates, but never a revocation.
    #[test]
    fn nothing_revoked_is_forgotten() {
        let mut list = Credentials::default();
        for serial in 0..2000 {
            let node = (serial == 3).then_some(serial);
            list.certificates.insert(format!("{serial:032x}"), issued("client-line", node, serial as i64));
        }
        list.expel(NodeId(3));
        list.revoke("feed", 5000).unwrap();
        assert_eq!(list.revoked, BTreeMap::from([(format!("{:032x}", 3), 103), ("feed".to_owned(), 5000)]));
        let stored = list.write(TimestampMs(50_000)).unwrap();
        let back = Credentials::read(&stored).unwrap();
        assert!(
            stored.len() <= HUB_SETTING_BYTES_MAX + back.revoked_bytes()
                && back == list
                && back.revoked.len() == 2
        );
        assert!(back.certificates.len() > 100 && back.certificates.contains_key(&format!("{:032x}", 1999)));
        list.write(TimestampMs(200_000)).unwrap();
        assert_eq!(list.revoked, back.revoked);

        list.revoked = (0..30_000).map(|serial| (format!("{serial:032x}"), 5000)).collect();
        assert!(matches!(list.write(TimestampMs(0)), Err(HubError::Invalid(_))));
        assert!(Credentials::read(b"[1]").is_err() && Credentials::read(b"").is_ok());
    }

    #[test]
    fn leading_zeros_of_a_serial_number_are_ignored() {
        let mut list = Credentials::default();
        list.revoke("c8", 5000).unwrap();
        list.revoke("0d", 5000).unwrap();
        let found = ["00c8", "c8", "d", "c800", "08"].map(|serial| list.is_revoked(serial));
        assert_eq!(found, [true, true, true, false, false]);
    }

    fn permanently_revoked(count: usize) -> Credentials {
        let revoked = (0..count).map(|serial| (format!("{serial:040x}"), NO_EXPIRY)).collect();
        Credentials { revoked, ..Credentials::default() }
    }

    #[test]
    fn revocations_leave_room_for_tokens_and_expulsions() {
        let mut list = permanently_revoked(REVOKED_MAX);
        list.certificates.insert("feed".to_owned(), issued("node", Some(3), 0));
        for id in 0..50 {
            list.tokens.insert(format!("{id:016x}"), TokenUse::default());
            list.expel(NodeId(id));
        }
        let back = Credentials::read(&list.write(TimestampMs(0)).unwrap()).unwrap();
        assert_eq!((back.revoked.len(), back.tokens.len(), back.expelled.len()), (REVOKED_MAX + 1, 50, 50));
    }

    #[test]
    fn a_crowded_list_keeps_the_certificates_that_an_expulsion_revokes() {
        let mut list = permanently_revoked(900);
        list.certificates.insert("feed".to_owned(), issued("administrator", Some(3), 0));
        for serial in 1000..1650 {
            list.certificates.insert(format!("{serial:032x}"), issued("client", None, serial));
        }
        let mut back = Credentials::read(&list.write(TimestampMs(0)).unwrap()).unwrap();
        assert!((600..650).contains(&back.certificates.len()));
        back.expel(NodeId(3));
        assert!(back.is_revoked("feed"));
    }

    #[test]
    fn every_list_that_fitted_in_a_small_setting_is_accepted() {
        let mut list = Credentials::default();
        // No entry of release 0.3.0 was shorter.
        let count = HUB_SETTING_BYTES_MAX / r#""1":1800000000,"#.len();
        for serial in 0..count {
            list.revoke(&format!("{serial:040x}"), NO_EXPIRY).unwrap();
        }
        let stored = list.write(TimestampMs(0)).unwrap();
        assert_eq!(Credentials::read(&stored).unwrap().revoked.len(), count);
    }

    #[test]
    fn only_a_full_list_drops_the_revocation_that_expired_first() {
        let mut list = permanently_revoked(REVOKED_MAX - 2);
        list.revoke("beef", 200).unwrap();
        list.revoke("feed", 100).unwrap();
        list.make_room(TimestampMs(100_000));
        assert_eq!(list.revoked.len(), REVOKED_MAX);
        for _ in 0..2 {
            list.make_room(TimestampMs(u64::MAX));
            assert!(list.is_revoked("beef") && !list.is_revoked("feed"));
        }
        list.revoke("face", NO_EXPIRY).unwrap();
    }

    #[test]
    fn many_revocations_do_not_expose_tokens_to_a_wrong_clock() {
        let mut list = permanently_revoked(REVOKED_MAX);
        let stored = list.write(TimestampMs(0)).unwrap();
        assert_eq!(list.expiry_time(stored.len(), TimestampMs(u64::MAX)), TimestampMs(0));
    }

    #[test]
    fn a_full_list_refuses_only_new_revocations() {
        let mut list = permanently_revoked(REVOKED_MAX - 1);
        list.revoke("beef", 100).unwrap();
        list.revoke("00beef", 100).unwrap();
        list.revoke("beef", 300).unwrap();
        assert_eq!(list.revoked["beef"], 300);
        let error = list.revoke("feed", NO_EXPIRY).unwrap_err().to_string();
        assert!(error.contains("tls_crl"), "{error}");
        assert!(list.is_revoked("beef") && !list.is_revoked("feed"));
        assert_eq!(list.revoked.len(), REVOKED_MAX);
    }
}
