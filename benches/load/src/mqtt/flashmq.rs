//! FlashMQ, as found on the PATH: one node that acknowledges from memory.

use super::brokers::{Brokers, Certificate, Store, Transport, Wanted, local};
use super::dial::Login;
use crate::Outcome;
use crate::install::on_path;
use crate::process::{Servers, free_ports};

/// Starts it.
///
/// # Errors
/// When more than one node is wanted, or it isn't there.
pub fn start(wanted: Wanted) -> Outcome<Brokers> {
    if wanted.nodes > 1 {
        return Err("flashmq has no replication".into());
    }
    let binary =
        on_path("flashmq", "build it from github.com/halfgaar/FlashMQ with CMAKE_BUILD_TYPE=Release")?;
    let mut servers = Servers::new()?;
    let addresses = local(&free_ports(1)?);
    let certificate = match wanted.transport {
        Transport::Plain => None,
        Transport::Tls => Some(Certificate::make(servers.root())?),
    };
    let tls = certificate
        .as_ref()
        .map(|made| format!("  fullchain {}\n  privkey {}\n", made.file.display(), made.key_file.display()));
    let config = format!(
        "storage_dir {}\nallow_anonymous true\nlog_level error\nthread_count 2\n\
         max_qos_msg_pending_per_client 65000\nmax_qos_bytes_pending_per_client 100000000\n\
         client_max_write_buffer_size 16777216\n\
         listen {{\n  protocol mqtt\n  port {}\n  tcp_nodelay true\n  \
         inet_protocol ip4\n  inet4_bind_address 127.0.0.1\n{}}}\n",
        servers.root().display(),
        addresses[0].port(),
        tls.unwrap_or_default(),
    );
    let file = servers.root().join("flashmq.conf");
    std::fs::write(&file, config)?;
    servers.start(&binary, ["--config-file".as_ref(), file.as_os_str()])?;
    let authority_pem = certificate.map(|made| made.pem);
    Ok(Brokers { servers, addresses, login: Login::Anonymous, authority_pem, store: Store::None })
}
