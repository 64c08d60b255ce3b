//! The MQTT clients: their credentials, permissions and logins. A client is stored, or known to an authentication service.
//!
//! Not here: the meaning of a permission's filter and the formats of password hashes (`protocol/acl`).

mod admission;
mod admitted;
mod auth_service;
pub(crate) mod change;
pub(crate) mod grant;
mod inclusion;
pub(crate) mod last_refusal;
mod passwords;
pub(crate) mod permissions;
pub(crate) mod registry;
pub(crate) mod revocation;
pub(crate) mod rows;

pub use self::admission::Credentials;
pub use self::admitted::Admitted;
pub use self::auth_service::LoginError;
pub(crate) use self::change::{Change, Precondition};
pub use self::grant::GrantRow;
pub use self::permissions::Rights;
pub(crate) use self::registry::Changed;
pub use self::registry::{Clients, Proof, is_hash};
pub(crate) use self::rows::Client;
pub use self::rows::ClientRow;
