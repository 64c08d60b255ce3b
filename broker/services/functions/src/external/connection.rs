//! Finds connection strings in an app's settings, and parses them.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_azure::{Account, Credential};
use fleetline_runtime::outbound::Url;
use fleetline_values::connection_string::field;
use fleetline_values::parse_bool;

/// The account of `UseDevelopmentStorage=true`, and its published key.
const EMULATOR_ACCOUNT: &str = "devstoreaccount1";
const EMULATOR_KEY: &str =
    "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";

pub(crate) type Settings = BTreeMap<String, String>;

/// The services that bindings can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    Blob,
    Queue,
    Table,
    Cosmos,
    EventGrid,
}

/// The address of a service, with its credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Connection {
    pub(crate) service: Service,
    /// The name of the app setting that it comes from.
    pub(crate) setting: String,
    pub(super) endpoint: Url,
    /// The name of a storage account.
    pub(super) account: String,
    pub(super) credential: Credential,
}

impl Connection {
    /// Reads the connection string of a storage account or a Cosmos DB account from a setting.
    pub(crate) fn read(service: Service, name: &str, settings: &Settings) -> Result<Connection, String> {
        let text = required(settings, name)?;
        let parts = match service {
            Service::Blob => storage(text, "Blob", 10_000),
            Service::Queue => storage(text, "Queue", 10_001),
            Service::Table => storage(text, "Table", 10_002),
            Service::Cosmos | Service::EventGrid => account(text),
        };
        let (endpoint, account, credential) =
            parts.map_err(|reason| format!("the app setting {name} {reason}"))?;
        Ok(Connection {
            service,
            setting: name.to_owned(),
            endpoint,
            account: account.to_owned(),
            credential,
        })
    }

    /// Reads the URL and the key of an Event Grid topic from two settings.
    pub(crate) fn topic(url_name: &str, key_name: &str, settings: &Settings) -> Result<Connection, String> {
        let mut endpoint = url(required(settings, url_name)?)
            .map_err(|reason| format!("the app setting {url_name} {reason}"))?;
        if endpoint.query().is_none() {
            endpoint.set_query(Some("api-version=2018-01-01"));
        }
        let credential = token(required(settings, key_name)?)
            .map_err(|reason| format!("the app setting {key_name} {reason}"))?;
        let setting = url_name.to_owned();
        Ok(Connection { service: Service::EventGrid, setting, endpoint, account: String::new(), credential })
    }

    /// The connection as a storage account.
    pub(crate) fn storage_account(&self) -> Account<'_> {
        Account {
            endpoint: &self.endpoint,
            name: &self.account,
            credential: &self.credential,
            is_table_service: self.service == Service::Table,
        }
    }

    /// The endpoint without a trailing slash.
    pub(super) fn base(&self) -> &str {
        self.storage_account().base()
    }
}

/// The value of a setting, under any of the names that the Azure Functions host tries.
pub(crate) fn setting<'a>(settings: &'a Settings, name: &str) -> Option<&'a str> {
    ["", "AzureWebJobs", "ConnectionStrings:", "ConnectionStrings__"].iter().find_map(|prefix| {
        let name = format!("{prefix}{name}");
        let in_any_case =
            || settings.iter().find(|(key, _)| key.eq_ignore_ascii_case(&name)).map(|(_, value)| value);
        fleetline_saved::value(settings.get(&name).or_else(in_any_case)?)
    })
}

fn required<'a>(settings: &'a Settings, name: &str) -> Result<&'a str, String> {
    setting(settings, name).ok_or_else(|| {
        if name.contains(['=', '/']) {
            "the binding must name an app setting, not contain the setting's value".to_owned()
        } else if settings.keys().any(|key| key.starts_with(&format!("{name}__"))) {
            format!("managed identities aren't supported; set the app setting {name} to a connection string")
        } else {
            format!("the app setting {name} is missing or empty")
        }
    })
}

fn storage<'a>(
    text: &'a str,
    service: &str,
    emulator_port: u16,
) -> Result<(Url, &'a str, Credential), String> {
    if field(text, "UseDevelopmentStorage").is_some_and(|value| parse_bool(value) == Ok(true)) {
        let proxy = url(field(text, "DevelopmentStorageProxyUri").unwrap_or("http://127.0.0.1"))?;
        let host = proxy.host_str().unwrap_or_default();
        let endpoint = url(&format!("{}://{host}:{emulator_port}/{EMULATOR_ACCOUNT}", proxy.scheme()))?;
        return Ok((endpoint, EMULATOR_ACCOUNT, key(EMULATOR_KEY)?));
    }
    let account = field(text, "AccountName");
    let credential = match (account.and(field(text, "AccountKey")), field(text, "SharedAccessSignature")) {
        (Some(text), _) => key(text)?,
        (None, Some(signature)) => token(signature.trim_start_matches('?'))?,
        (None, None) => return Err("needs AccountName and AccountKey, or SharedAccessSignature".to_owned()),
    };
    // A string with its own endpoints probably isn't for Azure, so a missing endpoint must not default to Azure.
    let has_endpoints =
        ["BlobEndpoint", "QueueEndpoint", "TableEndpoint"].iter().any(|name| field(text, name).is_some());
    let suffix = field(text, "EndpointSuffix").or((!has_endpoints).then_some("core.windows.net"));
    let protocol = field(text, "DefaultEndpointsProtocol").unwrap_or("https");
    let mut endpoint = match (field(text, &format!("{service}Endpoint")), account.zip(suffix)) {
        (Some(endpoint), _) => url(endpoint)?,
        (None, Some((account, suffix))) => url(&format!("{protocol}://{account}.{service}.{suffix}"))?,
        (None, None) => return Err(format!("has no {service}Endpoint")),
    };
    endpoint.set_query(None);
    Ok((endpoint, account.unwrap_or_default(), credential))
}

fn account(text: &str) -> Result<(Url, &str, Credential), String> {
    let endpoint = url(field(text, "AccountEndpoint").ok_or("has no AccountEndpoint")?)?;
    Ok((endpoint, "", key(field(text, "AccountKey").ok_or("has no AccountKey")?)?))
}

fn url(text: &str) -> Result<Url, &'static str> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or("has an endpoint that isn't an http:// or https:// URL")
}

fn key(text: &str) -> Result<Credential, &'static str> {
    BASE64.decode(text).map(Credential::Key).map_err(|_| "has an AccountKey that isn't Base64")
}

fn token(text: &str) -> Result<Credential, &'static str> {
    let is_valid = text.bytes().all(|byte| byte.is_ascii_graphic() && !b"<>\"#".contains(&byte));
    is_valid
        .then(|| Credential::Token(text.to_owned()))
        .ok_or("has a key or signature with invalid characters")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Connection, String> {
        Connection::read(
            Service::Queue,
            "storage",
            &[("AzureWebJobsStorage".to_owned(), text.to_owned())].into(),
        )
    }

    #[test]
    fn endpoints() {
        for (text, expected) in [
            ("UseDevelopmentStorage=true", "http://127.0.0.1:10001/devstoreaccount1"),
            (
                "UseDevelopmentStorage=true;DevelopmentStorageProxyUri=http://azurite",
                "http://azurite:10001/devstoreaccount1",
            ),
            ("\"accountname=a; AccountKey=a2V5;\"\n", "https://a.queue.core.windows.net"),
            (
                "DefaultEndpointsProtocol=http;AccountName=a;AccountKey=a2V5;EndpointSuffix=example",
                "http://a.queue.example",
            ),
            ("QueueEndpoint=https://q.example/a/;SharedAccessSignature=?sv=1&sig=x", "https://q.example/a"),
        ] {
            assert_eq!(read(text).unwrap().base(), expected);
        }
    }

    #[test]
    fn errors_name_the_cause_but_no_secret() {
        for (text, expected) in [
            ("", "is missing or empty"),
            ("AccountName=a", "needs AccountName and AccountKey, or SharedAccessSignature"),
            ("AccountName=a;AccountKey=secret!", "has an AccountKey that isn't Base64"),
            ("AccountName=a;AccountKey=a2V5;BlobEndpoint=http://b.example", "has no QueueEndpoint"),
        ] {
            assert_eq!(read(text).unwrap_err(), format!("the app setting storage {expected}"));
        }
        let inline = Connection::read(Service::Blob, "AccountKey=secret", &Settings::new());
        assert!(!inline.unwrap_err().contains("secret"));
    }
}
