//! Parses the URL of a `postgres` endpoint, for the validation of the setting and for the connection.
//!
//! Errors don't repeat the URL, because a user may have put a password into it.

use fleetline_types::percent;

use super::Postgres;
use super::host::is_host;

const DEFAULT_PORT: u16 = 5432;
const MALFORMED: &str = "use a URL such as postgres://hub@db.example.com:5432/plant";
const HAS_PASSWORD: &str = "remove the password from the URL, and use the field password";

/// The parts of a PostgreSQL URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresAddress {
    /// The role that logs in.
    pub user: String,
    /// A host name or an IP address, without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The database.
    pub database: String,
    /// The meaning of `sslmode`.
    pub tls: PostgresTls,
}

/// Whether a connection to PostgreSQL uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PostgresTls {
    /// Never.
    Disabled,
    /// If the server offers it.
    Preferred,
    /// Always.
    Required,
}

impl Postgres {
    /// The parts of `url`.
    ///
    /// # Errors
    /// What is wrong with the URL.
    pub fn address(&self) -> Result<PostgresAddress, String> {
        let rest =
            ["postgres://", "postgresql://"].into_iter().find_map(|scheme| self.url.strip_prefix(scheme));
        let rest = rest.filter(|rest| rest.bytes().all(|byte| byte.is_ascii_graphic())).ok_or(MALFORMED)?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (user, server) =
            authority.rsplit_once('@').filter(|(user, _)| !user.is_empty()).ok_or(MALFORMED)?;
        if user.contains(':') {
            return Err(HAS_PASSWORD.to_owned());
        }
        let (host, port) = host_and_port(server).ok_or(MALFORMED)?;
        let decode = |text: &str| percent::decode(text).map(String::from).map_err(|_| MALFORMED);
        Ok(PostgresAddress {
            user: decode(user)?,
            host: host.to_owned(),
            port,
            database: decode(if database.is_empty() { user } else { database })?,
            tls: tls_of(query)?,
        })
    }
}

fn host_and_port(server: &str) -> Option<(&str, u16)> {
    let (host, port) = match server.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']')?,
        None => server.split_at(server.find(':').unwrap_or(server.len())),
    };
    let has_host = is_host(server.strip_suffix(port)?);
    let port = if port.is_empty() { DEFAULT_PORT } else { port.strip_prefix(':')?.parse().ok()? };
    (has_host && port > 0).then_some((host, port))
}

fn tls_of(query: &str) -> Result<PostgresTls, &'static str> {
    let mut tls = PostgresTls::Preferred;
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        tls = match parameter.split_once('=') {
            Some(("sslmode", "disable")) => PostgresTls::Disabled,
            Some(("sslmode", "prefer")) => PostgresTls::Preferred,
            Some(("sslmode", "require" | "verify-ca" | "verify-full")) => PostgresTls::Required,
            Some(("sslmode", _)) => {
                return Err("sslmode must be disable, prefer, require, verify-ca or verify-full");
            }
            Some(("password", _)) => return Err(HAS_PASSWORD),
            _ => return Err("the only supported parameter is sslmode"),
        };
    }
    Ok(tls)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<PostgresAddress, String> {
        Postgres { url: url.to_owned(), ..Postgres::default() }.address()
    }

    #[test]
    fn the_parts_have_the_defaults_of_libpq() {
        for (url, expected) in [
            ("postgres://hub@db", ("hub", "db", 5432, "hub", PostgresTls::Preferred)),
            (
                "postgres://a%40b@db:6/my%20db?sslmode=disable",
                ("a@b", "db", 6, "my db", PostgresTls::Disabled),
            ),
            ("postgresql://hub@[::1]:7/d?sslmode=verify-full", ("hub", "::1", 7, "d", PostgresTls::Required)),
        ] {
            let PostgresAddress { user, host, port, database, tls } = parse(url).unwrap();
            assert_eq!((user.as_str(), host.as_str(), port, database.as_str(), tls), expected);
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (url, expected) in [
            ("postgres://db/plant", MALFORMED),
            ("postgres://hub@/plant", MALFORMED),
            ("postgres://hub@db:x/plant", MALFORMED),
            ("postgres://hub@a,b/plant", MALFORMED),
            ("postgres://hub:secret@db/plant", HAS_PASSWORD),
            ("postgres://hub@db/plant?password=secret", HAS_PASSWORD),
            ("postgres://hub@db/plant?sslmode=on", "sslmode must be"),
            ("postgres://hub@db/plant?host=/tmp", "the only supported parameter"),
        ] {
            let error = parse(url).unwrap_err();
            assert!(error.starts_with(expected), "{url}: {error}");
        }
    }
}
