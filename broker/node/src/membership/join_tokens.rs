//! Creates and revokes join tokens, and admits the nodes that present them.
//!
//! The uses of each token are recorded in [`Credentials`](crate::pki::credentials::Credentials). `join` is the new node's
//! side.
//!
//! Invariants:
//! 1. A use is counted before the node becomes a member. If two nodes race for the last use, only one gets in.
//! 2. A data directory that already belongs to a node may join again only to repeat a lost reply: with the same token, and
//!    before the node's first start. Otherwise anyone who knows its disk id could impersonate that node.
//! 3. A token expires after one day at most.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::{ControlCommand, ControlReply, ControlState};
use fleetline_env::Clock;
use fleetline_hub::stream::{HubError, JoinReply, JoinRequest};
use fleetline_pki::{JoinToken, Role, SecretHash, fingerprint_of};
use fleetline_types::TimestampMs;
use fleetline_types::utc::format_time;
use serde_json::{Value, json};

use crate::addresses::host_of;
use crate::control_group::Control;
use crate::error::internal;
use crate::hub_name::HubName;
use crate::pki::ca_rotation::Authorities;
use crate::pki::certificates::Certificates;
use crate::pki::credentials::{Credentials, TokenUse};

/// The maximum lifetime of a join token.
const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// The default number of uses. Together with the first node, this makes a cluster of three.
const USES_DEFAULT: u32 = 2;
/// The maximum number of uses.
const USES_MAX: u32 = 100;
/// How often to check whether peers have confirmed the clock. That takes a few seconds at most.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

fn invalid(error: &dyn std::fmt::Display) -> HubError {
    HubError::Invalid(error.to_string())
}

/// The hub's time, once peers have confirmed or corrected this machine's clock. A leader that has just started doesn't know
/// yet, and with a wrong clock a token for one hour could be expired already or be valid for a year.
async fn settled(clock: &dyn Clock) -> TimestampMs {
    while clock.is_doubted() {
        tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
    }
    clock.wall()
}

/// Checks a token's secret and expiry.
fn check_token(state: &ControlState, token: &JoinToken, now: TimestampMs) -> Result<(), HubError> {
    let refused =
        || HubError::Forbidden("the join token is not valid or has expired; make a new one".to_owned());
    let kept = state.tokens.get(&id_of(token)).ok_or_else(refused)?;
    let hash: [u8; 32] = kept.secret_hash.as_ref().try_into().map_err(|_| refused())?;
    let valid = SecretHash(hash).matches(token.id, &token.secret) && now < kept.expires;
    valid.then_some(()).ok_or_else(refused)
}

fn id_of(token: &JoinToken) -> String {
    format!("{:016x}", token.id)
}

/// Counts one use of a token for a data directory.
fn claim(state: &ControlState, list: &mut Credentials, token: &str, disk: &str) -> Result<(), HubError> {
    // A token from release 0.1.0 has no entry.
    let token = list.tokens.entry(token.to_owned()).or_insert_with(|| TokenUse {
        until: state.tokens.get(token).map_or(0, |kept| kept.expires.0),
        ..TokenUse::default()
    });
    if token.revoked {
        return Err(HubError::Forbidden("the join token was revoked; make a new one".to_owned()));
    }
    if token.waiting.contains(disk) {
        return Ok(());
    }
    if let Some((node, _)) = state.nodes.iter().find(|(_, member)| member.disk_id == disk) {
        return Err(HubError::Invalid(format!(
            "this data directory already belongs to node {0}: start it without a token. If it can't start, join with an \
             empty directory, and remove node {0} (`fleetline cluster decommission {0} --force`)",
            node.0
        )));
    }
    if token.left() == Some(0) {
        return Err(HubError::Forbidden(
            "the join token has no uses left; make a new one, with --uses for more nodes".to_owned(),
        ));
    }
    token.waiting.insert(disk.to_owned());
    Ok(())
}

/// Creates join tokens, and admits the nodes that present them.
pub(crate) struct JoinTokens {
    pub(crate) control: Control,
    pub(crate) certificates: Arc<Certificates>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) cluster: String,
    pub(crate) partitions: u32,
    pub(crate) era: u32,
    /// The host names that the certificate of every node has.
    pub(crate) hosts: Vec<String>,
}

impl JoinTokens {
    /// The tokens that are neither expired nor revoked, as JSON.
    pub(crate) fn report(&self) -> Result<Value, HubError> {
        let state = self.control.view();
        let list = Credentials::of(&state)?;
        let now = self.clock.wall();
        let valid = state.tokens.iter().filter(|(_, token)| now < token.expires);
        let rows = valid.filter_map(|(id, token)| {
            let used = list.tokens.get(id).cloned().unwrap_or_default();
            (!used.revoked)
                .then(|| json!({ "id": id, "until": format_time(token.expires.0), "left": used.left() }))
        });
        Ok(rows.collect())
    }

    /// Creates a token for `uses` nodes; 0 selects the default.
    pub(crate) async fn create(&self, valid_for: Duration, uses: u32) -> Result<String, HubError> {
        crate::development::refuse_members(&self.cluster)?;
        let state = self.control.view();
        let own = self.certificates.own_authority();
        let authorities = Authorities::of(&state)?;
        if own.is_none() && authorities.signing.key.is_empty() {
            let text = "this node has no CA for a join token: use a node that has tls_authority";
            return Err(HubError::Invalid(text.to_owned()));
        }
        let uses = if uses == 0 { USES_DEFAULT } else { uses };
        if uses > USES_MAX {
            return Err(HubError::Invalid(format!("a join token can admit at most {USES_MAX} nodes")));
        }
        if valid_for > TOKEN_LIFETIME_MAX {
            return Err(HubError::Invalid("a join token can be valid for at most one day".to_owned()));
        }
        let signing = own.as_ref().unwrap_or(&authorities.signing.certificate);
        let fingerprint = fingerprint_of(signing).map_err(internal)?;
        let addresses = state.nodes.values().map(|member| member.client_address.clone()).take(16).collect();
        let token = JoinToken::generate(addresses, fingerprint).map_err(internal)?;
        let now = settled(self.clock.as_ref()).await;
        let expires = now.plus_ms(valid_for.as_millis() as u64);
        let id = id_of(&token);
        // The use limit is stored first, because a token without an entry counts as an unlimited token from release 0.1.0.
        self.control
            .change_credentials(now, |_, list| {
                let bound = TokenUse { uses: Some(uses), until: expires.0, ..TokenUse::default() };
                list.tokens.insert(id.clone(), bound);
                Ok(())
            })
            .await?;
        let secret_hash = Bytes::copy_from_slice(&token.secret_hash().0);
        self.control
            .propose_and_refresh(&ControlCommand::CreateToken { id, secret_hash, expires, now })
            .await?;
        Ok(token.to_text())
    }

    /// Admits a new node that has a token.
    pub(crate) async fn admit(&self, request: JoinRequest) -> Result<JoinReply, HubError> {
        crate::development::refuse_members(&self.cluster)?;
        let token = JoinToken::parse(&request.secret).map_err(|error| invalid(&error))?;
        let now = settled(self.clock.as_ref()).await;
        // This node may lag behind the node that created or revoked the token.
        let fresh = self.control.refresh().await;
        fresh.map_err(|reason| HubError::Unavailable(format!("the control group ({reason})")))?;
        let state = self.control.view();
        check_token(&state, &token, now).inspect_err(|_| {
            // The caller isn't told which check failed.
            let until = state.tokens.get(&id_of(&token)).map(|kept| format_time(kept.expires.0));
            tracing::warn!(
                token = id_of(&token),
                until,
                address = request.client_address,
                "join token refused"
            );
        })?;
        let own = self.certificates.own_authority();
        let authorities = Authorities::of(&state)?;
        let authority = match (&own, request.csr_pem.is_empty()) {
            (Some(_), true) => None,
            (None, false) => Some(authorities.signer().map_err(internal)?),
            (Some(_), false) => return Err(HubError::Invalid(
                "this cluster uses an external PKI: set tls_authority, tls_certificate and tls_key on the new node".to_owned(),
            )),
            (None, true) => return Err(HubError::Invalid(
                "this cluster has its own CA: unset tls_authority, tls_certificate and tls_key on the new node".to_owned(),
            )),
        };
        self.check_address_is_free(&state, &request)?;
        let id = id_of(&token);
        self.control.change_credentials(now, |state, list| claim(state, list, &id, &request.disk_id)).await?;
        let command = ControlCommand::AddNode {
            disk_id: request.disk_id.clone(),
            client_address: request.client_address.clone(),
            peer_address: request.peer_address.clone(),
            zone: request.zone.clone(),
            feature_level: request.feature_level,
        };
        let ControlReply::Node(node) = self.control.propose(&command).await? else {
            return Err(HubError::Internal("the control group gave no node id".to_owned()));
        };
        let mut hosts = vec![host_of(&request.client_address), host_of(&request.peer_address)];
        hosts.extend(self.hosts.iter().cloned());
        hosts.extend(HubName::of(&state).into_iter().flat_map(HubName::all));
        hosts.sort_unstable();
        hosts.dedup();
        let signed =
            authority.map(|authority| authority.sign_csr(&request.csr_pem, &Role::Node(node), &hosts));
        let certificate_pem = signed.transpose().map_err(|error| invalid(&error))?.unwrap_or_default();
        tracing::info!(%node, address = request.client_address, "node joins the cluster");
        Ok(JoinReply {
            node,
            cluster: self.cluster.clone(),
            certificate_pem,
            authority_pem: own.unwrap_or(authorities.trusted),
            nodes: self.control.node_infos(),
            partitions: self.partitions,
            era: self.era,
        })
    }

    /// Refuses the address of a running member, as after its options were copied. A lost member's address may be reused.
    fn check_address_is_free(&self, state: &ControlState, request: &JoinRequest) -> Result<(), HubError> {
        let has_other_disk =
            |node| state.nodes.get(&node).is_some_and(|member| member.disk_id != request.disk_id);
        let mut running = self.control.node_infos().into_iter().filter(|info| info.alive);
        match running.find(|info| info.peer_address == request.peer_address && has_other_disk(info.node)) {
            Some(owner) => Err(HubError::Invalid(format!(
                "node {} is running, and already has the address {}: set the option advertise on the new node to the name \
                 of its own machine. If that node was lost just now, try again in a few seconds",
                owner.node.0, owner.peer_address
            ))),
            None => Ok(()),
        }
    }

    /// Revokes a join token.
    pub(crate) async fn revoke(&self, id: &str) -> Result<(), HubError> {
        let change = |state: &ControlState, list: &mut Credentials| {
            let kept = state.tokens.get(id).ok_or_else(|| HubError::NotFound(format!("join token {id}")))?;
            let token = list.tokens.entry(id.to_owned()).or_default();
            (token.revoked, token.until) = (true, kept.expires.0);
            Ok(())
        };
        self.control.change_credentials(self.clock.wall(), change).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicU32, Ordering};

    use fleetline_cluster::Member;
    use fleetline_env::Monotonic;
    use fleetline_types::NodeId;

    use super::*;

    /// A clock that is a year ahead until peers correct it at the fourth reading.
    #[derive(Debug, Default)]
    struct Young(AtomicU32);

    impl Clock for Young {
        fn monotonic(&self) -> Monotonic {
            Monotonic(Duration::ZERO)
        }

        fn wall(&self) -> TimestampMs {
            TimestampMs(if self.0.load(Ordering::Relaxed) < 4 { u64::MAX } else { 7 })
        }

        fn is_doubted(&self) -> bool {
            self.0.fetch_add(1, Ordering::Relaxed) < 3
        }
    }

    /// No token is checked against a clock that peers may still correct.
    #[tokio::test(start_paused = true)]
    async fn a_new_leader_waits_until_its_clock_is_confirmed() {
        assert_eq!(settled(&Young::default()).await, TimestampMs(7));
    }

    /// A token admits the stated number of nodes, and each directory once. A node may repeat its request until its first
    /// start, and never afterwards. A token from release 0.1.0 is unlimited.
    #[test]
    fn uses() {
        let mut state = ControlState::default();
        let mut list = Credentials::default();
        let two = TokenUse { uses: Some(2), ..TokenUse::default() };
        list.tokens = [("t".to_owned(), two.clone()), ("u".to_owned(), two)].into();
        let member = |disk: &str| Member { disk_id: disk.to_owned(), ..Member::default() };
        claim(&state, &mut list, "t", "a").unwrap();
        state.nodes.insert(NodeId(2), member("a"));
        claim(&state, &mut list, "t", "a").unwrap();
        let error = claim(&state, &mut list, "u", "a").unwrap_err().to_string();
        assert!(error.contains("already belongs to node 2"), "{error}");
        claim(&state, &mut list, "t", "b").unwrap();
        assert!(claim(&state, &mut list, "t", "c").unwrap_err().to_string().contains("no uses left"));

        let token = list.tokens.get_mut("t").unwrap();
        (token.used, token.waiting) = (1, BTreeSet::from(["b".to_owned()]));
        assert_eq!(token.left(), Some(0));
        assert!(claim(&state, &mut list, "t", "a").is_err(), "it has started");

        for disk in ["c", "d", "e"] {
            claim(&state, &mut list, "of 0.1.0", disk).unwrap();
        }
        list.tokens.get_mut("u").unwrap().revoked = true;
        assert!(claim(&state, &mut list, "u", "f").unwrap_err().to_string().contains("was revoked"));
    }
}
