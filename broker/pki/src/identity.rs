//! The identity in a certificate.

use data_encoding::HEXLOWER;
use fleetline_types::NodeId;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::AuthError;

/// The suffix of every Fleetline name.
pub(crate) const DOMAIN: &str = ".fleetline";

/// The role of a certificate's holder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Role {
    /// A node of the cluster.
    #[display("node-{}", _0.0)]
    Node(NodeId),
    /// An administrator.
    #[display("admin")]
    Admin,
    /// A service; the name is 1 to 63 of a-z, 0-9 and `-`.
    #[display("client-{_0}")]
    Client(String),
}

/// The holder of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The holder's cluster.
    pub cluster: String,
    /// The holder's role.
    pub role: Role,
}

/// The limits of a client's certificate. They are stored as the subject's organizational unit: `read` or `produce`,
/// optionally with a consumer group, as in `read group=billing`. Without limits, a client may do everything that clients
/// can.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// It may read.
    pub read: bool,
    /// It may produce.
    pub produce: bool,
    /// The only consumer group that it may use.
    pub group: Option<String>,
}

impl std::fmt::Display for Limits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match (self.read, self.produce) {
            (true, true) => "read produce",
            (true, false) => "read",
            (false, true) => "produce",
            (false, false) => "nothing",
        })?;
        self.group.iter().try_for_each(|group| write!(f, " group={group}"))
    }
}

impl Limits {
    /// No limits.
    pub fn none() -> Limits {
        Limits { read: true, produce: true, group: None }
    }

    /// The text for the certificate. `None` if there are no limits.
    pub(crate) fn text(&self) -> Option<String> {
        (*self != Limits::none()).then(|| self.to_string())
    }

    /// Text that can't be parsed comes from a later release, and allows nothing.
    fn parse(text: &str) -> Limits {
        let (rights, group) = match text.split_once(" group=") {
            Some((rights, group)) => (rights, Some(group.to_owned())),
            None => (text, None),
        };
        let mut limits = Limits { read: false, produce: false, group };
        for word in rights.split(' ') {
            match word {
                "read" => limits.read = true,
                "produce" => limits.produce = true,
                _ => return Limits { read: false, produce: false, group: limits.group },
            }
        }
        limits
    }
}

/// The limits in a client's certificate.
///
/// # Errors
/// When the bytes are no certificate.
pub fn limits_of(certificate: &CertificateDer<'_>) -> Result<Limits, AuthError> {
    let certificate = parse(certificate)?;
    let units: Vec<_> = certificate.subject().iter_organizational_unit().collect();
    Ok(match units.as_slice() {
        [] => Limits::none(),
        [unit] => Limits::parse(unit.as_str().unwrap_or_default()),
        _ => Limits::parse(""),
    })
}

/// A certificate's serial number in hexadecimal, by which it is revoked.
///
/// # Errors
/// When the bytes are no certificate.
pub fn serial_of(certificate: &CertificateDer<'_>) -> Result<String, AuthError> {
    let certificate = parse(certificate)?;
    Ok(HEXLOWER.encode(certificate.raw_serial()))
}

impl Identity {
    /// The DNS name that carries this identity.
    pub fn name(&self) -> String {
        format!("{}.{}{DOMAIN}", self.role, self.cluster)
    }
}

/// The DNS name of a node, by which its peers verify it.
pub fn node_name(node: NodeId, cluster: &str) -> String {
    Identity { cluster: cluster.to_owned(), role: Role::Node(node) }.name()
}

/// Reads the identity in a certificate. It doesn't verify the signature, so TLS or the caller must.
///
/// # Errors
/// When the bytes are no certificate, or it doesn't have exactly one Fleetline name, or its
/// permitted usage doesn't fit the role.
pub fn identity_of(certificate: &CertificateDer<'_>) -> Result<Identity, AuthError> {
    let certificate = parse(certificate)?;
    let names = fleetline_names(&certificate)?;
    let [name] = names.as_slice() else {
        return Err(AuthError::NotOneName(names.len()));
    };
    let identity = identity_of_name(name).ok_or_else(|| AuthError::UnknownName(name.clone()))?;
    check_usage(&certificate, &identity)?;
    Ok(identity)
}

/// The certificate in `der`.
pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, AuthError> {
    let malformed = |reason: String| AuthError::Malformed { what: "certificate", reason };
    let (rest, certificate) =
        X509Certificate::from_der(der.as_ref()).map_err(|error| malformed(error.to_string()))?;
    if rest.is_empty() { Ok(certificate) } else { Err(malformed("trailing bytes".into())) }
}

/// Whether `name` can be one label of a DNS name, in the one spelling that we accept.
pub(crate) fn check_label(name: &str) -> Result<(), AuthError> {
    let letter = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = name.as_bytes();
    let good = (1..=63).contains(&bytes.len())
        && bytes.iter().all(|byte| letter(byte) || *byte == b'-')
        && bytes.first().is_some_and(letter)
        && bytes.last().is_some_and(letter);
    if good { Ok(()) } else { Err(AuthError::BadName(name.to_owned())) }
}

fn fleetline_names(certificate: &X509Certificate<'_>) -> Result<Vec<String>, AuthError> {
    let names =
        certificate.subject_alternative_name().map_err(|error| AuthError::malformed("certificate", error))?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let names = names.filter_map(|name| match name {
        // Count Fleetline names in any letter case, so that no spelling can hide a second name.
        GeneralName::DNSName(name) if name.to_ascii_lowercase().trim_end_matches('.').ends_with(DOMAIN) => {
            Some((*name).to_owned())
        }
        _ => None,
    });
    Ok(names.collect())
}

fn identity_of_name(name: &str) -> Option<Identity> {
    let (role, cluster) = name.strip_suffix(DOMAIN)?.split_once('.')?;
    check_label(cluster).ok()?;
    let role = if role == "admin" {
        Role::Admin
    } else if let Some(id) = role.strip_prefix("node-") {
        Role::Node(NodeId(id.parse().ok()?))
    } else {
        let name = role.strip_prefix("client-")?;
        check_label(name).ok()?;
        Role::Client(name.to_owned())
    };
    let identity = Identity { cluster: cluster.to_owned(), role };
    // Each name has one spelling: `node-07` and `node-+7` are not node 7.
    (identity.name() == name).then_some(identity)
}

fn check_usage(certificate: &X509Certificate<'_>, identity: &Identity) -> Result<(), AuthError> {
    let wrong = || AuthError::WrongUsage(identity.name());
    let usage = certificate.extended_key_usage().ok().flatten().ok_or_else(wrong)?.value;
    let serves = matches!(identity.role, Role::Node(_));
    if certificate.is_ca() || !usage.client_auth || usage.server_auth != serves || usage.any {
        return Err(wrong());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each name has one spelling. Similar names are rejected.
    #[test]
    fn names() {
        let node = |id| Role::Node(NodeId(id));
        for (name, role) in [
            ("node-7.plant.fleetline", node(7)),
            ("node-18446744073709551615.plant.fleetline", node(u64::MAX)),
            ("admin.plant.fleetline", Role::Admin),
            ("client-line-4.plant.fleetline", Role::Client("line-4".into())),
            ("client-node-7.plant.fleetline", Role::Client("node-7".into())),
        ] {
            let identity = Identity { cluster: "plant".into(), role };
            assert_eq!(identity_of_name(name), Some(identity.clone()), "{name}");
            assert_eq!(identity.name(), name);
        }
        for name in [
            "node-07.plant.fleetline",
            "node-+7.plant.fleetline",
            "node-.plant.fleetline",
            "node-18446744073709551616.plant.fleetline",
            "Admin.plant.fleetline",
            "admin.fleetline",
            "admin..fleetline",
            "admin.a.b.fleetline",
            "admin.plant.fleetline.",
            "client-.plant.fleetline",
            "client-a.b.plant.fleetline",
            "plant.fleetline",
            ".fleetline",
            "",
        ] {
            assert_eq!(identity_of_name(name), None, "{name}");
        }
    }

    /// Limits round-trip. Limits that a later release may write allow nothing.
    #[test]
    fn limits() {
        for (read, produce, group) in
            [(true, false, None), (false, true, None), (true, false, Some("a b")), (true, true, Some("g"))]
        {
            let limits = Limits { read, produce, group: group.map(str::to_owned) };
            assert_eq!(Limits::parse(&limits.text().unwrap()), limits);
        }
        assert_eq!(Limits::none().text(), None);
        for text in ["", "nothing", "read write", "admin"] {
            let limits = Limits::parse(text);
            assert!(!limits.read && !limits.produce, "{text}");
        }
    }

    /// Labels that DNS or our own names could misread are refused.
    #[test]
    fn labels() {
        for good in ["a", "plant-1", "0"] {
            assert!(check_label(good).is_ok(), "{good}");
        }
        for bad in ["", "-a", "a-", "A", "a.b", "a_b", "é", &"x".repeat(64)] {
            assert!(check_label(bad).is_err(), "{bad}");
        }
    }

    /// Bytes that are not a certificate are an error.
    #[test]
    fn garbage() {
        for bytes in [&[][..], &[0x30], &[0xff; 64], &[0x30, 0x84, 0xff, 0xff, 0xff, 0xff]] {
            assert!(identity_of(&CertificateDer::from(bytes)).is_err());
        }
    }
}
