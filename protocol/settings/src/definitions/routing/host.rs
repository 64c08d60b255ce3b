//! The rule for the hosts of all endpoint kinds.

use url::Host;

/// Whether this is a DNS name, an IPv4 address, or an IPv6 address in brackets. Underscores are allowed, because container
/// names have them.
pub(super) fn is_host(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_plain);
    match Host::parse(text) {
        Ok(Host::Ipv6(_)) => true,
        Ok(_) => text.strip_suffix('.').unwrap_or(text).split('.').all(is_label),
        Err(_) => false,
    }
}
