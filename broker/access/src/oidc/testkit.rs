//! A small OIDC provider on loopback, for tests.
//!
//! It serves its metadata, its key (ES256), a token endpoint and UserInfo. [`TestIssuer::sign_in`] plays the user at its
//! sign-in page. The test chooses the claims.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleetline_outbound::Url;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::{Clients, People, Services, SignIn};

/// The console's client ID.
pub const CLIENT: &str = "console-of-test";
/// The client ID of a function app.
pub const APP_CLIENT: &str = "app-of-test";
/// The secret of both clients.
pub const SECRET: &str = "secret of test";
/// The audience of services' tokens.
pub const AUDIENCE: &str = "https://iothubs.example";

/// The audience of MQTT clients' tokens.
pub const TOPICS: &str = "mqtt";

const OPAQUE: &str = "opaque";
const REFRESH_TOKEN: &str = "refresh-token-of-test";

/// A key that signs tokens.
struct Signer {
    id: String,
    pair: EcdsaKeyPair,
}

impl Signer {
    fn new(id: String) -> Signer {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).expect("random numbers");
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).expect("a key of its own");
        Signer { id, pair }
    }

    fn public(&self) -> Value {
        let point = self.pair.public_key().as_ref();
        let part = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        json!({ "kty": "EC", "crv": "P-256", "use": "sig", "kid": self.id, "x": part(&point[1..33]), "y": part(&point[33..]) })
    }

    fn sign(&self, claims: &Value) -> String {
        let part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", part(&json!({ "alg": "ES256", "kid": self.id })), part(claims));
        let signature = self.pair.sign(&SystemRandom::new(), signed.as_bytes()).expect("random numbers");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
    }
}

struct State {
    url: String,
    signer: Mutex<Signer>,
    /// Challenge and id token of each code.
    codes: Mutex<HashMap<String, (String, String)>>,
    access_token: Mutex<String>,
    user_info: Mutex<Value>,
    refresh_response: Mutex<Option<Value>>,
    is_away: AtomicBool,
    asked: AtomicUsize,
}

/// The provider. It stops when it is dropped.
pub struct TestIssuer {
    state: Arc<State>,
    serving: JoinHandle<()>,
}

impl Drop for TestIssuer {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl TestIssuer {
    /// Starts a provider on a free port.
    pub async fn start() -> TestIssuer {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("it is bound").port();
        let state = Arc::new(State {
            url: format!("http://127.0.0.1:{port}/realm"),
            signer: Mutex::new(Signer::new("1".to_owned())),
            codes: Mutex::default(),
            access_token: Mutex::new(OPAQUE.to_owned()),
            user_info: Mutex::new(json!({ "sub": "248289" })),
            refresh_response: Mutex::default(),
            is_away: AtomicBool::new(false),
            asked: AtomicUsize::new(0),
        });
        let served = state.clone();
        let serving = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(served.clone().serve(stream));
            }
        });
        TestIssuer { state, serving }
    }

    /// The setting for this provider. Users get roles by the values `readers`, `operators` and `owners` of `groups`.
    /// Services get the Azure roles that the claim `roles` names.
    pub fn setting(&self) -> SignIn {
        let roles = [("readers", "reader"), ("operators", "operator"), ("owners", "owner")];
        let public = |name: &str| (name.to_owned(), vec![name.to_owned()]);
        let names = [
            "IoT Hub Data Reader",
            "IoT Hub Data Contributor",
            "IoT Hub Registry Contributor",
            "IoT Hub Twin Contributor",
            "Azure Event Hubs Data Receiver",
            "Azure Event Hubs Data Sender",
            "Azure Event Hubs Data Owner",
        ];
        SignIn {
            issuer: self.state.url.clone(),
            client_id: CLIENT.to_owned(),
            client_secret: SECRET.to_owned(),
            scopes: vec!["email".to_owned()],
            people: People {
                claim: "groups".to_owned(),
                roles: roles.map(|(value, role)| (value.to_owned(), role.to_owned())).into(),
                ..People::default()
            },
            services: Services {
                audiences: vec![AUDIENCE.to_owned()],
                roles: names.map(public).into(),
                ..Services::default()
            },
            clients: Clients { audiences: vec![TOPICS.to_owned()], ..Clients::default() },
        }
    }

    /// A token with these claims. `iss` is added unless they have it.
    pub fn token(&self, claims: Value) -> String {
        let mut whole = json!({ "iss": self.state.url });
        if let (Some(whole), Value::Object(claims)) = (whole.as_object_mut(), claims) {
            whole.extend(claims);
        }
        self.state.signer.lock().sign(&whole)
    }

    /// A token of a service with these roles, for an hour.
    pub fn service(&self, now_secs: u64, roles: &[&str]) -> String {
        self.token(json!({ "aud": AUDIENCE, "sub": "job-7", "exp": now_secs + 3600, "roles": roles }))
    }

    /// Signs with another key from now on.
    pub fn roll_key(&self) {
        let mut signer = self.state.signer.lock();
        *signer = Signer::new(format!("{}1", signer.id));
    }

    /// Makes it close connections without a response.
    pub fn set_away(&self, is_away: bool) {
        self.state.is_away.store(is_away, Ordering::SeqCst);
    }

    /// Requests so far.
    pub fn asked(&self) -> usize {
        self.state.asked.load(Ordering::SeqCst)
    }

    /// Sets the claims of the access tokens that the token endpoint returns. Without claims they are opaque.
    pub fn set_access_token(&self, claims: Option<Value>) {
        *self.state.access_token.lock() =
            claims.map_or_else(|| OPAQUE.to_owned(), |claims| self.token(claims));
    }

    /// Sets the response of UserInfo. With `null` it answers with the status 503, and with a number with that status.
    pub fn set_user_info(&self, claims: Value) {
        *self.state.user_info.lock() = claims;
    }

    /// Sets the fields of the response to a refresh token. With `None` the refresh token is rejected.
    pub fn set_refresh_response(&self, fields: Option<Value>) {
        *self.state.refresh_response.lock() = fields;
    }

    /// Signs a user in at the URL that the browser was sent to, and returns the state and the code. The ID token has
    /// `claims` in addition to the required claims.
    pub fn sign_in(&self, address: &str, now_secs: u64, claims: Value) -> (String, String) {
        let url = Url::parse(address).expect("an address");
        let asked: HashMap<String, String> = url.query_pairs().into_owned().collect();
        let client = if asked["redirect_uri"].contains("/.auth/") { APP_CLIENT } else { CLIENT };
        assert_eq!((asked["client_id"].as_str(), asked["response_type"].as_str()), (client, "code"));
        assert_eq!(
            (asked["code_challenge_method"].as_str(), asked["scope"].as_str()),
            ("S256", "openid email")
        );
        let mut token_claims =
            json!({ "aud": client, "nonce": asked["nonce"], "sub": "248289", "exp": now_secs + 3600 });
        if let (Some(token_claims), Value::Object(claims)) = (token_claims.as_object_mut(), claims) {
            token_claims.extend(claims);
        }
        let mut codes = self.state.codes.lock();
        let code = format!("code-{}", codes.len());
        codes.insert(code.clone(), (asked["code_challenge"].clone(), self.token(token_claims)));
        (asked["state"].clone(), code)
    }
}

impl State {
    async fn serve(self: Arc<Self>, mut stream: TcpStream) {
        self.asked.fetch_add(1, Ordering::SeqCst);
        if self.is_away.load(Ordering::SeqCst) {
            return;
        }
        let mut text = String::new();
        let mut buffer = [0; 4096];
        let body = loop {
            let Ok(read @ 1..) = stream.read(&mut buffer).await else { return };
            text.push_str(&String::from_utf8_lossy(&buffer[..read]));
            let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
            let length = head.lines().find_map(|line| {
                let (name, value) = line.split_once(':')?;
                name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse::<usize>().ok())?
            });
            if body.len() >= length.unwrap_or(0) {
                break body;
            }
        };
        let (status, answer) = match text.split(' ').nth(1).unwrap_or_default() {
            "/realm/.well-known/openid-configuration" => (200, self.description()),
            "/realm/keys" => (200, json!({ "keys": [self.signer.lock().public()] })),
            "/realm/token" => self.exchange(&text, body),
            "/realm/userinfo" => self.user_info(&text),
            _ => (404, Value::Null),
        };
        let answer = answer.to_string();
        let head =
            format!("HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", answer.len());
        // The client may have gone.
        drop(stream.write_all(format!("{head}{answer}").as_bytes()).await);
    }

    fn description(&self) -> Value {
        let at = |path: &str| format!("{}/{path}", self.url);
        json!({
            "issuer": self.url,
            "authorization_endpoint": at("page?theme=test"),
            "token_endpoint": at("token"),
            "userinfo_endpoint": at("userinfo"),
            "jwks_uri": at("keys"),
        })
    }

    fn user_info(&self, head: &str) -> (u16, Value) {
        let claims = self.user_info.lock().clone();
        if !head.contains(&format!("Bearer {}\r\n", self.access_token.lock())) {
            (401, Value::Null)
        } else if claims.is_null() {
            (503, claims)
        } else if let Some(status) = claims.as_u64().and_then(|number| u16::try_from(number).ok()) {
            (status, Value::Null)
        } else {
            (200, claims)
        }
    }

    /// The token endpoint. A code is valid once, with the verifier and the client secret.
    fn exchange(&self, head: &str, body: &str) -> (u16, Value) {
        let form = Url::parse(&format!("http://x/?{body}")).expect("a form");
        let form: HashMap<String, String> = form.query_pairs().into_owned().collect();
        let login = |client: &str| {
            base64::engine::general_purpose::STANDARD.encode(format!("{client}:secret+of+test"))
        };
        if ![CLIENT, APP_CLIENT].into_iter().any(|client| head.contains(&format!("Basic {}", login(client))))
        {
            return (401, json!({ "error": "invalid_client" }));
        }
        if form.get("refresh_token").is_some_and(|token| token == REFRESH_TOKEN)
            && let Some(fields) = self.refresh_response.lock().clone()
        {
            return (200, fields);
        }
        let verifier = form.get("code_verifier").map(String::as_str).unwrap_or_default();
        let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()));
        let known = form.get("code").and_then(|code| self.codes.lock().remove(code));
        match known.filter(|(expected, _)| *expected == challenge) {
            Some((_, token)) => {
                let access_token = self.access_token.lock().clone();
                (
                    200,
                    json!({ "id_token": token, "access_token": access_token, "refresh_token": REFRESH_TOKEN }),
                )
            }
            None => (400, json!({ "error": "invalid_grant" })),
        }
    }
}
