//! IP allow and deny rules of the hub.
//!
//! Every front end checks them before it looks at a credential. [`crate::revocation`] applies them to open connections.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::networks::is_in;

/// An IP rule. The first matching rule decides. If any rule allows, an address that matches no rule is denied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IpRule {
    /// A CIDR range or a single IP address.
    pub mask: String,
    /// Whether to allow or deny the connection.
    pub allow: bool,
}

/// The hub setting `access`: which clients may connect at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Access {
    /// IP rules, in order.
    pub ip_rules: Vec<IpRule>,
    /// Refuses TLS 1.2.
    pub tls13_only: bool,
    /// Additional host names of the hub, accepted in tokens and user names.
    pub host_names: Vec<String>,
    /// Function apps whose pages can share an origin with the console. The pages of other apps are sandboxed under the
    /// hub's own host names.
    pub trusted_apps: Vec<String>,
}

impl Access {
    /// Rules that deny every address. They replace a stored setting that this release cannot read.
    pub fn nobody() -> Access {
        let none = |mask: &str| IpRule { mask: mask.to_owned(), allow: false };
        Access { ip_rules: vec![none("0.0.0.0/0"), none("::/0")], tls13_only: true, ..Access::default() }
    }

    /// Whether the IP rules allow this address.
    pub fn admits(&self, address: IpAddr) -> bool {
        // An invalid mask or an unknown client fails closed: it matches in a deny rule, and not in an allow rule.
        let matches = |rule: &&IpRule| mask_contains(&rule.mask, address).unwrap_or(!rule.allow);
        self.decide(matches)
    }

    /// Whether the IP rules allow a range, apart from the smaller ranges inside it that have their own rules.
    pub fn admits_range(&self, mask: &str) -> bool {
        let Some(range) = parse_mask(mask) else { return false };
        self.decide(|rule| parse_mask(&rule.mask).is_some_and(|outer| outer.contains(&range)))
    }

    fn decide(&self, matches: impl FnMut(&&IpRule) -> bool) -> bool {
        match self.ip_rules.iter().find(matches) {
            Some(rule) => rule.allow,
            None => !self.ip_rules.iter().any(|rule| rule.allow),
        }
    }
}

/// Whether a CIDR range or a single address contains `address`. Returns `None` for an invalid mask, and for an unknown
/// client (`0.0.0.0`) unless the mask contains that address.
pub fn mask_contains(mask: &str, address: IpAddr) -> Option<bool> {
    let is_inside = is_in(parse_mask(mask)?, address);
    (is_inside || !address.is_unspecified()).then_some(is_inside)
}

fn parse_mask(mask: &str) -> Option<IpNet> {
    let (network, bits) = mask.split_once('/').unwrap_or((mask, "128"));
    let network: IpAddr = network.parse().ok()?;
    // A stored prefix that is longer than its address means that single address.
    let bits = bits.parse::<u32>().ok()?.min(IpNet::from(network).max_prefix_len().into());
    IpNet::new(network, u8::try_from(bits).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(rules: &[(&str, bool)]) -> Access {
        let rule = |(mask, allow): &(&str, bool)| IpRule { mask: (*mask).to_owned(), allow: *allow };
        Access { ip_rules: rules.iter().map(rule).collect(), ..Access::default() }
    }

    /// The first matching rule decides. A mask that can't be parsed allows no address.
    #[test]
    fn address_rules() {
        type Rules = &'static [(&'static str, bool)];
        let rows: [(Rules, &str, bool); 20] = [
            (&[("10.0.0.0/8", true)], "10.1.2.3", true),
            (&[("10.0.0.0/8", true)], "11.1.2.3", false),
            (&[("10.0.0.0/8", true), ("0.0.0.0/0", false)], "fd12::1", false),
            (&[("10.1.0.0/16", true), ("10.0.0.0/8", false), ("0.0.0.0/0", true)], "11.1.2.3", true),
            (&[], "0.0.0.0", true),
            (&[("10.0.0.0/8", false)], "0.0.0.0", false),
            (&[("10.0.0.0/8", true), ("0.0.0.0/0", false)], "0.0.0.0", false),
            (&[("0.0.0.0", true), ("10.0.0.0/8", false)], "0.0.0.0", true),
            (&[], "10.1.2.3", true),
            (&[("10.0.0.0/8", false)], "10.1.2.3", false),
            (&[("10.0.0.0/8", false)], "11.1.2.3", true),
            (&[("10.1.0.0/16", true), ("0.0.0.0/0", false)], "10.1.2.3", true),
            (&[("10.1.0.0/16", true), ("0.0.0.0/0", false)], "10.2.2.3", false),
            (&[("10.1.2.3", false)], "::ffff:10.1.2.3", false),
            (&[("::ffff:10.1.2.3", false)], "::ffff:10.1.2.3", false),
            (&[("::ffff:10.0.0.0/104", false)], "10.1.2.3", false),
            (&[("::ffff:10.0.0.0/104", false)], "11.1.2.3", true),
            (&[("fd00::/8", false)], "fd12::1", false),
            (&[("nonsense/8", false), ("0.0.0.0/0", true)], "10.1.2.3", false),
            (&[("nonsense/8", true), ("0.0.0.0/0", false)], "10.1.2.3", false),
        ];
        for (rules, address, admitted) in rows {
            assert_eq!(settings(rules).admits(address.parse().unwrap()), admitted, "{rules:?} {address}");
        }
    }

    /// Rules that allow nobody refuse every address.
    #[test]
    fn nobody() {
        let settings = Access::nobody();
        for address in ["127.0.0.1", "10.1.2.3", "::1", "::ffff:10.1.2.3", "fd12::1"] {
            assert!(!settings.admits(address.parse().unwrap()), "{address}");
        }
    }
}
