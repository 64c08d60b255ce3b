//! `fleetline console`: prints the console's URL with a sign-in token.
//!
//! The token is a JWT (RFC 7519), signed with `HS256` and the policy's key. `broker/services/console` expects the
//! audience `console` and the policy's name as the subject. The token is in the URL's fragment, which browsers do not
//! send. The token names the current version of the setting `oidc`, so that `fleetline hub end-sessions` ends it.
//!
//! Invariant: the key itself is never in an address. Not here: the page (`broker/services/console`).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use fleetline_iothub::connection_string::ConnectionString;
use fleetline_iothub::jwt;
use fleetline_values::Unit;
use http::Method;
use ring::hmac;
use serde_json::json;

use crate::functions::now_secs;
use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::{CliError, ContextArgs};

/// The token's audience.
const AUDIENCE: &str = "console";

/// How to sign in to the console.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  fleetline console
  fleetline console --hours 1 --policy service
      The console has the permissions of this policy.

Anyone with the link is signed in until it expires, so don't share it. `fleetline hub end-sessions` ends all links.

If the cluster uses its built-in CA, the browser warns until you import hub-authority.pem from the context directory
as a trusted CA. On the node's own machine, you can also connect without TLS after starting the node with
`--http-plain-listen 127.0.0.1:8088`.")]
pub struct ConsoleArgs {
    /// Hours until the link expires, from 1 to 24.
    #[arg(long, default_value_t = 12, value_parser = crate::time::integer::<u64>(Unit::Hours, 1..=24), value_name = "N")]
    hours: u64,
    #[command(flatten)]
    hub: HubArgs,
}

/// Addresses of the console, signed in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsoleAddresses {
    /// Over TLS.
    pub https: String,
    /// The URL without TLS, if the node that wrote the context directory serves it. It works only on that node's
    /// machine.
    pub plain: Option<String>,
}

pub(crate) async fn run(context: &ContextArgs, args: &ConsoleArgs, format: Format) -> Result<(), CliError> {
    let setting = session_version(&mut Rest::new(args.hub.find(context)?)).await?;
    let valid = Duration::from_secs(args.hours * 3600);
    let addresses = addresses(context, &args.hub, valid, setting)?;
    if format.print_json(&json!({ "url": addresses.https, "plainUrl": addresses.plain })) {
        return Ok(());
    }
    say!("{}", addresses.https);
    if let Some(plain) = addresses.plain {
        say!("{plain}");
        progress!("the second address needs no certificate and works on the node's own machine");
    }
    Ok(())
}

/// The version of the setting `oidc`, for a link's token. A node of release 0.5.0 doesn't report it.
///
/// # Errors
/// When the hub doesn't answer.
pub async fn session_version(rest: &mut Rest) -> Result<Option<u64>, CliError> {
    let sign_in = rest.call(Call::new(Method::GET, &["console", "api", "sign-in"])).await?.json()?;
    Ok(sign_in["setting"].as_u64())
}

/// URLs that open the console, signed in with the policy that commands use. They end when the setting `oidc` no longer has
/// the version `setting`.
///
/// # Errors
/// When there is no hub to be found, or its connection string has no key.
pub fn addresses(
    context: &ContextArgs,
    args: &HubArgs,
    valid: Duration,
    setting: Option<u64>,
) -> Result<ConsoleAddresses, CliError> {
    let hub = args.find(context)?;
    let text = args.text(&context.context)?;
    let parsed = ConnectionString::parse(&text).map_err(|error| CliError::Usage(error.to_string()))?;
    let (Some(policy), Some(key)) = (&parsed.shared_access_key_name, &parsed.shared_access_key) else {
        return Err(CliError::Usage(
            "a token for the console is signed with a policy's key, which this connection string doesn't have"
                .to_owned(),
        ));
    };
    let token = token(policy, key, now_secs().saturating_add(valid.as_secs()), setting)?;
    let path = format!("console/#token={token}");
    let plain = args.plain_port(&context.context).map(|port| format!("http://127.0.0.1:{port}/{path}"));
    let port = args.public_https_port(&context.context).unwrap_or(hub.port);
    let port = if port == 443 { String::new() } else { format!(":{port}") };
    Ok(ConsoleAddresses { https: format!("https://{}{port}/{path}", hub.host), plain })
}

fn token(policy: &str, key: &str, expires: u64, setting: Option<u64>) -> Result<String, CliError> {
    let key = STANDARD.decode(key.trim()).map_err(|_| CliError::Usage("the key is not base64".to_owned()))?;
    let mut claims = json!({ "aud": AUDIENCE, "exp": expires, "sub": policy });
    if let Some(version) = setting {
        claims["setting"] = version.into();
    }
    Ok(jwt::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), &claims))
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::Value;

    use super::*;

    const TEXT: &str = "HostName=hub;SharedAccessKeyName=iothubowner;SharedAccessKey=c2VjcmV0";

    fn folder(ports: Value) -> (tempfile::TempDir, ContextArgs) {
        let folder = tempfile::tempdir().unwrap();
        let made = rcgen::generate_simple_self_signed(["hub".to_owned()]).unwrap();
        std::fs::write(folder.path().join("hub-authority.pem"), made.cert.pem()).unwrap();
        let json = json!({"hostName": "hub", "ports": ports, "connectionStrings": {"iothubowner": TEXT}});
        std::fs::write(folder.path().join("hub.json"), json.to_string()).unwrap();
        let context = ContextArgs { context: folder.path().to_owned() };
        (folder, context)
    }

    /// The token that Python's hmac and base64 make of the same claims.
    #[test]
    fn tokens() {
        let found = token("iothubowner", "c2VjcmV0", 1_700_000_000, None).unwrap();
        let (signed, signature) = found.rsplit_once('.').unwrap();
        let (head, claims) = signed.split_once('.').unwrap();
        let json =
            |part: &str| -> Value { serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).unwrap()).unwrap() };
        assert_eq!(json(head), json!({"alg": "HS256", "typ": "JWT"}));
        assert_eq!(json(claims), json!({"aud": "console", "exp": 1_700_000_000, "sub": "iothubowner"}));
        assert_eq!(signature, "6EGUVflWeN4gZ_62Hlka856d1Jt5gy5iG0hL1TufZn0");
        assert!(token("p", "***", 1, None).is_err());
        assert_eq!(
            json(token("p", "c2VjcmV0", 1, Some(3)).unwrap().split('.').nth(1).unwrap())["setting"],
            3
        );
    }

    /// The address is the hub's, with the node's port; one without TLS is there when the node has one.
    #[test]
    fn addresses_of_a_node() {
        let hour = Duration::from_secs(3600);
        let of = |ports: Value| {
            let (_folder, context) = folder(ports);
            addresses(&context, &HubArgs::default(), hour, None).unwrap()
        };
        let both = of(json!({"https": 8443, "httpPlain": 8088}));
        assert!(both.https.starts_with("https://hub:8443/console/#token=e"), "{both:?}");
        assert!(both.plain.unwrap().starts_with("http://127.0.0.1:8088/console/#token=e"));
        let usual = of(json!({"https": 443}));
        assert!(usual.https.starts_with("https://hub/console/#token=") && usual.plain.is_none());
        assert!(!both.https.contains("c2VjcmV0"));
    }

    /// Another hub's connection string says nothing of this node's ports; without a key there is no token.
    #[test]
    fn other_hubs() {
        let (_folder, context) = folder(json!({"https": 8443, "httpPlain": 8088}));
        let with = |text: &str| HubArgs { connection_string: Some(text.to_owned()), ..HubArgs::default() };
        let found = addresses(&context, &with(TEXT), Duration::from_secs(60), None).unwrap();
        assert!(found.https.starts_with("https://hub/console/") && found.plain.is_none());
        let token = "HostName=hub;SharedAccessSignature=SharedAccessSignature sr=hub&sig=a&se=1&skn=p";
        let error = addresses(&context, &with(token), Duration::from_secs(60), None).unwrap_err();
        assert!(error.to_string().contains("policy's key"), "{error}");
    }
}
