//! The client's address behind an HTTP proxy.
//!
//! Only the proxies in the node's options are trusted. The client's address is the last entry of `X-Forwarded-For` that is not
//! such a proxy, because the client may have written the entries before it. `Forwarded` is ignored: a proxy that appends to one
//! header passes the other header on unchanged.
//!
//! Invariant: only a request without such an entry is the proxy's own. If the entry can't be read, the client is unknown.

use std::net::{IpAddr, SocketAddr};

use fleetline_access::networks::Networks;
use fleetline_hub::http::mount::PeerInfo;
use http::HeaderMap;

const HEADER: &str = "x-forwarded-for";

/// The client of this request.
pub(super) fn caller(proxies: &Networks, peer: &PeerInfo, headers: &HeaderMap) -> PeerInfo {
    let mut found = peer.address.ip();
    // A proxy appends to the client's line, which may contain any bytes.
    let lines = headers.get_all(HEADER).iter().rev();
    let mut entries = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    while proxies.contains(found) {
        let Some(entry) = entries.next() else { break };
        let Some(next) = address(entry) else {
            return PeerInfo { address: PeerInfo::UNKNOWN, ..peer.clone() };
        };
        found = next;
    }
    let mut peer = peer.clone();
    if found != peer.address.ip() {
        peer.address = SocketAddr::new(found, 0);
    }
    peer
}

/// Parses an address. Some proxies append the port.
fn address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry.trim_ascii()).ok()?;
    let with_port = || text.parse().ok().map(|address: SocketAddr| address.ip());
    text.trim_matches(['[', ']']).parse().ok().or_else(with_port)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::HeaderValue;

    use super::*;

    /// Only addresses that a trusted proxy has added count, and none that a caller has written.
    #[test]
    fn callers() {
        type Lines<'a> = &'a [&'a [u8]];
        let rows: [(&str, Lines<'_>, &str); 15] = [
            ("10.0.0.1", &[b"1.2.3.4"], "1.2.3.4"),
            ("10.0.0.1", &[b"9.9.9.9, 1.2.3.4"], "1.2.3.4"),
            ("10.0.0.1", &[b"9.9.9.9", b"1.2.3.4:567, 10.0.0.2"], "1.2.3.4"),
            ("10.0.0.1", &[b"[2001:db8::1]:5"], "2001:db8::1"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("10.0.0.1", &[b"10.0.0.3"], "10.0.0.3"),
            ("5.6.7.8", &[b"1.2.3.4"], "5.6.7.8"),
            ("::ffff:10.0.0.1", &[b"1.2.3.4"], "1.2.3.4"),
            ("10.0.0.1", &[b"\xe9, 1.2.3.4"], "1.2.3.4"),
            ("10.0.0.1", &[b"\xe9", b"1.2.3.4"], "1.2.3.4"),
            ("5.6.7.8", &[b"\xe9"], "5.6.7.8"),
            ("10.0.0.1", &[b"1.2.3.4, unknown"], "0.0.0.0"),
            ("10.0.0.1", &[b"1.2.3.4, \xe9"], "0.0.0.0"),
            ("10.0.0.1", &[b"1.2.3.4,"], "0.0.0.0"),
            ("10.0.0.1", &[b"unknown, 10.0.0.2"], "0.0.0.0"),
        ];
        let proxies = "10.0.0.0/8".parse().unwrap();
        for (peer, lines, expected) in rows {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append(HEADER, HeaderValue::from_bytes(line).unwrap());
            }
            let address = SocketAddr::new(peer.parse().unwrap(), 1);
            let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_| false) };
            let found = caller(&proxies, &peer, &headers).address.ip();
            assert_eq!(found, expected.parse::<IpAddr>().unwrap(), "{lines:?}");
        }
    }
}
