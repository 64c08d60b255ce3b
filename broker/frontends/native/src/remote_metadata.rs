//! Asks the node at a client address for its metadata. A node finds the peer port of a seed this way.

use std::error::Error;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use fleetline_native::connection::{VERSION_MAX, VERSION_MIN};
use fleetline_native::forwarding::hello_frame;
use fleetline_native::frame::{FrameKind, frame_bytes};
use fleetline_native::model::Metadata;
use fleetline_native::{Reply, Request, proto};
use quinn::Endpoint;

use crate::endpoint::upstream_config;
use crate::forward::{exchange, read_answer};
use crate::limits::QuicLimits;

/// `tls` presents this node's certificate, and `host` must be in the other node's certificate. The caller limits the time.
///
/// # Errors
/// If no node of the cluster answers at `address`.
pub async fn fetch(
    tls: &rustls::ClientConfig,
    address: SocketAddr,
    host: &str,
) -> Result<Metadata, Box<dyn Error + Send + Sync>> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let endpoint = Endpoint::client(SocketAddr::new(any, 0))?;
    let connection =
        endpoint.connect_with(upstream_config(tls, &QuicLimits::default())?, address, host)?.await?;
    let hello =
        proto::Hello { min_version: VERSION_MIN, max_version: VERSION_MAX, ..proto::Hello::default() };
    exchange(&connection, hello_frame(&hello, None)).await?;
    let answer =
        exchange(&connection, frame_bytes(FrameKind::Call, &Request::Metadata.into_wire(), 0)).await?;
    match read_answer(&answer)?? {
        Reply::Metadata(metadata) => Ok(metadata),
        _ => Err("the answer is no metadata".into()),
    }
}
