//! The PROXY protocol, versions 1 and 2, by which a load balancer reports the client's address.
//!
//! The header is read only from addresses in the option `proxies`, and there it is required. If it were optional, a client behind
//! a balancer that sends none could forge it ("must not try to guess", haproxy.org/download/3.2/doc/proxy-protocol.txt).
//! Only the operations port, which ignores addresses, takes connections with and without a header.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use fleetline_access::peer::PeerInfo;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;

/// How version 2 begins.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Bytes of a line of version 1, with its end.
const LINE_MAX: usize = 107;
/// Bytes behind the head of version 2: addresses, and what balancers add.
const REST_MAX: usize = 4096;

fn malformed() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "no PROXY header")
}

/// Discards the header, if the connection begins with one. No GET or HEAD request begins like a header.
pub(crate) async fn skip(socket: &mut TcpStream) -> io::Result<()> {
    let mut first = [0; 5];
    let count = socket.peek(&mut first).await?;
    if SIGNATURE.starts_with(&first[..count]) || b"PROXY".starts_with(&first[..count]) {
        read(socket).await?;
    }
    Ok(())
}

/// Reads the header and nothing behind it. `None`: the connection is the proxy's own.
pub(super) async fn read(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    // The shortest header has 15 bytes.
    let mut begin = [0; 12];
    io.read_exact(&mut begin).await?;
    if begin != *SIGNATURE {
        let mut line = begin.to_vec();
        while !line.ends_with(b"\r\n") {
            if line.len() == LINE_MAX || !line.starts_with(b"PROXY ") {
                return Err(malformed());
            }
            line.push(io.read_u8().await?);
        }
        return read_line(std::str::from_utf8(&line).unwrap_or_default());
    }
    let command = io.read_u8().await?;
    let family = io.read_u8().await?;
    let length = usize::from(io.read_u16().await?);
    if command >> 4 != 2 || length > REST_MAX {
        return Err(malformed());
    }
    let mut rest = vec![0; length];
    io.read_exact(&mut rest).await?;
    match (command & 15, family >> 4) {
        (0, _) => Ok(None),
        (1, 0 | 3) => Ok(Some(PeerInfo::UNKNOWN)),
        (1, 1) => read_addresses::<4>(&rest).map(|(ip, port)| Some((Ipv4Addr::from(ip), port).into())),
        (1, 2) => read_addresses::<16>(&rest).map(|(ip, port)| Some((Ipv6Addr::from(ip), port).into())),
        _ => Err(malformed()),
    }
}

/// Source and destination address, source port, destination port. Gives those of the source.
fn read_addresses<const N: usize>(rest: &[u8]) -> io::Result<([u8; N], u16)> {
    let source = rest.first_chunk::<N>().ok_or_else(malformed)?;
    let port = rest.get(2 * N..).and_then(|ports| ports.first_chunk::<4>()).ok_or_else(malformed)?;
    Ok((*source, u16::from_be_bytes([port[0], port[1]])))
}

/// `PROXY TCP4 source destination port port`, or `PROXY UNKNOWN` with anything behind.
fn read_line(line: &str) -> io::Result<Option<SocketAddr>> {
    let words: Vec<&str> = line.trim_end_matches("\r\n").split(' ').collect();
    match words.as_slice() {
        ["PROXY", "UNKNOWN", ..] => Ok(Some(PeerInfo::UNKNOWN)),
        ["PROXY", family @ ("TCP4" | "TCP6"), source, _, port, _] => {
            let source: IpAddr = source.parse().map_err(|_| malformed())?;
            let port = port.parse().map_err(|_| malformed())?;
            if source.is_ipv4() == (*family == "TCP4") {
                Ok(Some(SocketAddr::new(source, port)))
            } else {
                Err(malformed())
            }
        }
        _ => Err(malformed()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn header(mut bytes: &[u8]) -> (Result<Option<SocketAddr>, ErrorKind>, usize) {
        let found = read(&mut bytes).await.map_err(|error| error.kind());
        (found, bytes.len())
    }

    fn v2(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = (rest.len() as u16).to_be_bytes();
        [SIGNATURE.as_slice(), &[command, family], &length, rest, b"next"].concat()
    }

    /// Both versions, and not a byte more than the header.
    #[tokio::test]
    async fn headers() {
        let addresses = [10, 1, 2, 3, 10, 0, 0, 1, 0x12, 0x34, 0, 1, 4, 0, 1, 9];
        let six = [[0xfd; 16], [0xfe; 16]].concat();
        let rows: [(Vec<u8>, Option<&str>); 8] = [
            (b"PROXY TCP4 10.1.2.3 10.0.0.1 4660 8883\r\nnext".to_vec(), Some("10.1.2.3:4660")),
            (b"PROXY TCP6 fd00::1 fd00::2 1 2\r\nnext".to_vec(), Some("[fd00::1]:1")),
            (b"PROXY UNKNOWN\r\nnext".to_vec(), Some("0.0.0.0:0")),
            (v2(0x21, 0x00, b""), Some("0.0.0.0:0")),
            (v2(0x21, 0x11, &addresses), Some("10.1.2.3:4660")),
            (
                v2(0x21, 0x21, &[six.as_slice(), &[0, 7, 0, 8]].concat()),
                Some("[fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd:fdfd]:7"),
            ),
            (v2(0x20, 0x00, b""), None),
            (v2(0x20, 0x11, &addresses), None),
        ];
        for (bytes, expected) in rows {
            let expected = expected.map(|address| address.parse().unwrap());
            assert_eq!(header(&bytes).await, (Ok(expected), 4), "{bytes:?}");
        }
    }

    /// Other input is not a header, and reading always ends.
    #[tokio::test]
    async fn no_headers() {
        let long = format!("PROXY TCP4 {}", "1".repeat(200));
        let rows: [Vec<u8>; 9] = [
            b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03abcdef".to_vec(),
            b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            long.into_bytes(),
            b"PROXY TCP4 fd00::1 fd00::2 1 2\r\n".to_vec(),
            b"PROXY TCP4 10.1.2.3 10.0.0.1 x 8883\r\n".to_vec(),
            b"PROXY  TCP4 10.1.2.3 10.0.0.1 1 2\r\n".to_vec(),
            v2(0x11, 0x11, &[0; 12]),
            v2(0x21, 0x11, &[0; 7]),
            v2(0x21, 0x51, &[0; 12]),
        ];
        for bytes in rows {
            assert_eq!(header(&bytes).await.0, Err(ErrorKind::InvalidData), "{bytes:?}");
        }
        assert_eq!(header(b"PROXY TCP4 10").await.0, Err(ErrorKind::UnexpectedEof));
    }
}
