//! This node's certificates, the cluster's CA, and the authentication of peers and native clients.

pub(crate) mod authentication;
pub(crate) mod ca_rotation;
mod certificate_use;
pub(crate) mod certificates;
pub(crate) mod client_certificates;
pub(crate) mod credentials;
