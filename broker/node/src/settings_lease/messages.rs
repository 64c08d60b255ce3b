//! The messages with which nodes renew leases and announce revocations.
//!
//! A renewal names the versions that its sender has, so the answer carries only the values that differ.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::HubSetting;
use fleetline_types::NodeId;

use super::rules::{Nodes, Report};
use crate::control_view::CredentialSettings;

/// The most bytes of settings in one answer. A node that lacks more must wait for the log.
const VALUE_BYTES_MAX: usize = 2 << 20;

/// Asks for a lease.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Renew {
    /// The log index of the sender's credential settings.
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(btree_map = "string, uint64", tag = "2")]
    versions: BTreeMap<String, u64>,
}

/// The answer to [`Renew`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Renewed {
    /// Empty if the answering node is no witness.
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, tag = "2")]
    index: u64,
    /// All credential settings, if `index` is higher than that of the request.
    #[prost(message, repeated, tag = "3")]
    settings: Vec<Setting>,
    /// The cluster's feature level.
    #[prost(uint32, tag = "4")]
    pub(super) level: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Setting {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint64, tag = "2")]
    version: u64,
    /// Missing if the asking node has this version.
    #[prost(bytes = "bytes", optional, tag = "3")]
    value: Option<Bytes>,
}

/// Asks a node to get the credential settings of this log index.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Revoke {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
}

/// The answer to [`Revoke`]: a [`Report`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Revoked {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    informed: Vec<u64>,
    #[prost(btree_map = "uint64, uint32", tag = "3")]
    leases_ms: BTreeMap<u64, u32>,
}

fn to_numbers(nodes: &Nodes) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn to_nodes(numbers: &[u64]) -> Nodes {
    numbers.iter().copied().map(NodeId).collect()
}

impl Renew {
    pub(super) fn new(known: &CredentialSettings) -> Renew {
        let versions = known.settings.iter().map(|(name, setting)| (name.clone(), setting.version));
        Renew { index: known.index, versions: versions.collect() }
    }

    /// The answer of a node that has the settings `known`.
    pub(super) fn answer(&self, voters: &Nodes, known: CredentialSettings) -> Result<Renewed, String> {
        let mut answer = Renewed { voters: to_numbers(voters), index: known.index, ..Renewed::default() };
        if known.index > self.index {
            for (name, HubSetting { version, value }) in known.settings {
                let value = (self.versions.get(&name) != Some(&version)).then_some(value);
                answer.settings.push(Setting { name, version, value });
            }
        }
        let bytes: usize = answer.settings.iter().flat_map(|setting| &setting.value).map(Bytes::len).sum();
        if bytes > VALUE_BYTES_MAX {
            return Err(format!("the node lacks {bytes} bytes of settings"));
        }
        Ok(answer)
    }
}

impl Renewed {
    /// The voters that the answering node knows, and the newer of its settings and `sent`, which the request described.
    pub(super) fn read(self, mut sent: CredentialSettings) -> Result<(Nodes, CredentialSettings), String> {
        let voters = to_nodes(&self.voters);
        if self.index <= sent.index {
            return Ok((voters, sent));
        }
        let mut settings = BTreeMap::new();
        for Setting { name, version, value } in self.settings {
            let value = value.or_else(|| sent.settings.remove(&name).map(|own| own.value));
            let value = value.ok_or_else(|| format!("the answer lacks the setting {name}"))?;
            settings.insert(name, HubSetting { version, value });
        }
        Ok((voters, CredentialSettings { index: self.index, settings }))
    }
}

impl From<Report> for Revoked {
    fn from(report: Report) -> Revoked {
        let to_ms = |left: &Duration| u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        Revoked {
            voters: to_numbers(&report.voters),
            informed: to_numbers(&report.informed),
            leases_ms: report.leases.iter().map(|(node, left)| (node.0, to_ms(left))).collect(),
        }
    }
}

impl From<Revoked> for Report {
    fn from(answer: Revoked) -> Report {
        let lease = |(node, ms): (u64, u32)| (NodeId(node), Duration::from_millis(ms.into()));
        Report {
            voters: to_nodes(&answer.voters),
            informed: to_nodes(&answer.informed),
            leases: answer.leases_ms.into_iter().map(lease).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    fn settings(index: u64, values: &[(&str, u64, &'static str)]) -> CredentialSettings {
        let setting = |&(name, version, value): &(&str, u64, &'static str)| {
            (name.to_owned(), HubSetting { version, value: value.into() })
        };
        CredentialSettings { index, settings: values.iter().map(setting).collect() }
    }

    #[test]
    fn a_renewal_carries_only_the_values_that_differ() {
        let older =
            settings(4, &[("same", 1, "a"), ("changed", 1, "b"), ("emptied", 1, "c"), ("gone", 2, "")]);
        let newer =
            settings(9, &[("same", 1, "a"), ("changed", 2, "d"), ("emptied", 2, ""), ("new", 1, "e")]);
        let voters = to_nodes(&[1, 2]);
        let answer = Renew::new(&older).answer(&voters, newer.clone()).unwrap();
        let answer = Renewed::decode(&answer.encode_to_vec()[..]).unwrap();
        assert_eq!(answer.settings.iter().filter(|setting| setting.value.is_some()).count(), 3);
        assert_eq!(answer.read(older.clone()), Ok((voters.clone(), newer.clone())));

        let answer = Renew::new(&newer).answer(&voters, older).unwrap();
        assert!(answer.settings.is_empty());
        assert_eq!(answer.read(newer.clone()), Ok((voters, newer)));
    }
}
