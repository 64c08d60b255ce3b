//! Sign-in for the users of apps, against the OIDC provider of the test kit. Node 2 has no workers, so it forwards requests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_access::audit::Audit;
use fleetline_access::oidc::testkit::{APP_CLIENT, SECRET, TestIssuer};
use fleetline_bindings::user_session;
use fleetline_types::percent;

use super::*;

const OWN_HOST: &str = "app.hub.example";
const PAGE: [(&str, &str); 2] = [("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")];
const FORGED: (&str, &str) = ("x-ms-client-principal-id", "boss");

struct Site {
    rig: Rig,
    issuer: TestIssuer,
}

impl Site {
    /// Deploys the apps `app` and `other`. The first has sign-in for the group `staff`.
    async fn start() -> Site {
        let answer = handler(|_, _| {
            let cookie = "__Host-fleetline-auth-session-0=planted";
            responds(HttpMessage {
                status: Some(200),
                headers: vec![("set-cookie".into(), cookie.into())],
                ..HttpMessage::default()
            })
        });
        let rig = Rig::with(2, 1, ALL_BUT_LAST, answer, |options| options);
        let http =
            json!({ "type": "httpTrigger", "direction": "in", "name": "req", "authLevel": "anonymous" });
        let returned = json!({ "type": "http", "direction": "out", "name": "$return" });
        let info = json!({
            "type": "signalRConnectionInfo", "direction": "in", "name": "info", "hubName": "fleet",
            "userId": "{headers.x-ms-client-principal-id}",
        });
        let functions = json!([
            { "name": "page", "bindings": [http, returned] },
            { "name": "negotiate", "bindings": [http, info, returned] },
        ]);
        for app in ["app", "other"] {
            let cors =
                [("CORS_ALLOWED_ORIGINS", "https://page.hub.example"), ("CORS_SUPPORT_CREDENTIALS", "true")];
            let settings = cors.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            rig.services[0].deploy(app, rig.archive(&functions, &json!({})), settings).await.unwrap();
        }
        let has_both = |service: &Arc<Functions>| service.apps_with_http_function("page").len() == 2;
        rig.world.until(|| rig.services.iter().all(has_both)).await;
        let issuer = TestIssuer::start().await;
        rig.world.hub.put("sign-in", json!(issuer.setting()).to_string());
        let site = Site { rig, issuer };
        site.configure(&["app"], &json!({}));
        site
    }

    fn configure(&self, apps: &[&str], changes: &Json) {
        let mut rule =
            json!({ "clientId": APP_CLIENT, "clientSecret": SECRET, "claim": "groups", "allow": ["staff"] });
        rule.as_object_mut().unwrap().extend(changes.as_object().cloned().unwrap());
        let setting: BTreeMap<&str, &Json> = apps.iter().map(|app| (*app, &rule)).collect();
        self.rig.world.hub.put("app-sign-in", json!(setting).to_string());
    }

    fn browser(&self, host: &'static str) -> Browser<'_> {
        Browser { site: self, host, cookies: BTreeMap::new(), requests: 0 }
    }

    fn now_secs(&self) -> u64 {
        self.rig.world.hub.now_ms() / 1000
    }

    /// The request that a function got last, and the connection info of `negotiate`.
    fn last_call(&self) -> (BTreeMap<String, String>, Json) {
        let seen = self.rig.workers.seen.lock();
        let inputs = &seen.last().unwrap().2.inputs;
        let Value::Http(message) = &inputs[0].1 else { panic!("{inputs:?}") };
        let info = match inputs.get(1) {
            Some((_, Value::Json(info))) => serde_json::from_slice(info).unwrap(),
            _ => Json::Null,
        };
        (message.headers.iter().cloned().collect(), info)
    }
}

/// Keeps cookies, and sends each request to the other node.
struct Browser<'a> {
    site: &'a Site,
    host: &'static str,
    cookies: BTreeMap<String, String>,
    requests: usize,
}

impl Browser<'_> {
    async fn send(&mut self, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        let cookies: String = self
            .cookies
            .iter()
            .flat_map(|(name, value)| ["; ", name.as_str(), "=", value.as_str()])
            .collect();
        let mut request = http::Request::builder().method(method).uri(target).header("host", self.host);
        request = request.header("cookie", format!("theme=dark{cookies}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.requests += 1;
        let web = Web { service: self.site.rig.services[self.requests % 2].clone() };
        let request = request.body(Full::new(Bytes::from(body.to_owned()))).unwrap();
        let (head, body) = web.sender().await.send_request(request).await.unwrap().into_parts();
        for cookie in head.headers.get_all("set-cookie") {
            let cookie = cookie.to_str().unwrap();
            let path = if self.host == HOST { "/apps/app/" } else { "/" };
            assert!(cookie.contains(&format!("; Path={path}; HttpOnly; SameSite=Lax; Secure")), "{cookie}");
            let (name, value) = cookie.split(';').next().unwrap().split_once('=').unwrap();
            assert!(name.len() + value.len() <= 4096);
            self.cookies.insert(name.to_owned(), value.to_owned());
        }
        self.cookies.retain(|_, value| !value.is_empty());
        let headers =
            head.headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()));
        let headers = headers.collect();
        Reply { status: head.status.as_u16(), headers, body: body.collect().await.unwrap().to_bytes() }
    }

    async fn get(&mut self, target: &str) -> Reply {
        self.send("GET", target, &[], "").await
    }

    /// Opens a page, and signs in at the provider. Returns the URL to which the provider redirects.
    async fn visit_provider(&mut self, page: &str, claims: Json) -> String {
        let login = self.send("GET", page, &PAGE, "").await.headers["location"].clone();
        let provider = self.send("GET", &login, &PAGE, "").await.headers["location"].clone();
        let (state, code) = self.site.issuer.sign_in(&provider, self.site.now_secs(), claims);
        let redirect_uri = provider.split('&').find_map(|pair| pair.strip_prefix("redirect_uri=")).unwrap();
        let redirect_uri = percent::decode(redirect_uri).unwrap();
        let path = redirect_uri.strip_prefix(&format!("https://{}", self.host)).unwrap();
        format!("{path}?state={state}&code={code}")
    }

    async fn sign_in(&mut self, page: &str, claims: Json) -> Reply {
        let callback = self.visit_provider(page, claims).await;
        self.send("GET", &callback, &PAGE, "").await
    }
}

fn staff() -> Json {
    json!({ "groups": ["staff", "owners"], "preferred_username": "Łukasz B" })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_signs_in_at_any_node_and_under_both_host_names() {
    let site = Site::start().await;
    for (host, base) in [(OWN_HOST, ""), (HOST, "/apps/app")] {
        let mut browser = site.browser(host);
        let (page, negotiate) = (format!("{base}/api/page?a=1&b=%20"), format!("{base}/api/negotiate"));
        let calls = site.rig.workers.calls();
        for target in [&page, &negotiate, &format!("{base}/api/missing"), &format!("{base}/.auth/me")] {
            assert_eq!(browser.send("GET", target, &[FORGED], "").await.status, 401, "{target}");
        }
        assert_eq!(site.rig.workers.calls(), calls);
        assert_eq!(browser.sign_in(&page, staff()).await.headers["location"], page);
        for _node in 0..2 {
            let reply = browser.send("POST", &negotiate, &[FORGED], "").await;
            assert_eq!(
                (reply.status, reply.headers.contains_key("content-security-policy")),
                (200, host == HOST)
            );
            let (headers, info) = site.last_call();
            let names = [
                "x-ms-client-principal-id",
                "x-ms-client-principal-name",
                "x-ms-client-principal-idp",
                "cookie",
            ];
            assert_eq!(
                names.map(|name| headers[name].as_str()),
                ["248289", "%C5%81ukasz%20B", "oidc", "theme=dark"]
            );
            let principal: Json =
                serde_json::from_slice(&BASE64.decode(&headers["x-ms-client-principal"]).unwrap()).unwrap();
            let role = json!({ "typ": principal["role_typ"], "val": "staff" });
            assert!(principal["claims"].as_array().unwrap().contains(&role), "{principal}");
            let stamp = &headers["x-ms-client-principal-session"];
            assert_eq!(info["url"], format!("https://fleet/client/?user=248289&fleetline.session={stamp}"));
            assert_eq!(
                info["accessToken"],
                format!("token until {}", headers["x-ms-client-principal-expires"])
            );
        }
        assert_eq!(browser.get(&format!("{base}/.auth/me")).await.json()[0]["user_id"], "Łukasz B");
        let done = browser.get(&format!("{base}/.auth/logout")).await.headers["location"].clone();
        assert_eq!(browser.get(&done).await.text(), "You have signed out.");
        assert_eq!((browser.get(&page).await.status, browser.cookies.len()), (401, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_cannot_name_a_user() {
    let site = Site::start().await;
    let body = json!({ "headers": { "x-ms-client-principal-id": "boss" } }).to_string();
    let target = "/api/negotiate?headers.x-ms-client-principal-id=boss";
    let mut browser = site.browser(OWN_HOST);
    for changes in [json!({ "required": false }), json!({ "publicFunctions": ["Negotiate"] })] {
        site.configure(&["app"], &changes);
        for _node in 0..2 {
            assert_eq!(browser.send("POST", target, &[FORGED], &body).await.status, 200);
            let (headers, info) = site.last_call();
            assert!(
                !headers.contains_key(FORGED.0) && info["url"] == "https://fleet/client/?user=nobody",
                "{info}"
            );
        }
    }
    browser.sign_in("/api/page", staff()).await;
    browser.send("POST", target, &[FORGED], &body).await;
    let (headers, info) = site.last_call();
    let stamp = &headers["x-ms-client-principal-session"];
    assert_eq!(info["url"], format!("https://fleet/client/?user=248289&fleetline.session={stamp}"));

    let of_workflow =
        http::Request::post("/").header("x-ms-client-principal", "e30=").body(Bytes::new()).unwrap();
    assert_eq!(site.rig.services[1].call_http_function("app", "page", of_workflow).await.status(), 200);
    assert!(!site.last_call().0.contains_key("x-ms-client-principal"));
}

#[tokio::test(flavor = "multi_thread")]
async fn other_apps_and_pages_cannot_use_a_session() {
    let site = Site::start().await;
    site.configure(&["app", "other"], &json!({}));
    let mut browser = site.browser(OWN_HOST);
    browser.sign_in("/api/page", staff()).await;
    let sibling = [("sec-fetch-site", "same-site"), ("sec-fetch-dest", "empty")];
    for (method, headers, status) in [
        ("POST", vec![("sec-fetch-site", "same-origin")], 200),
        ("POST", vec![("origin", "https://app.hub.example")], 200),
        ("GET", PAGE.to_vec(), 200),
        ("POST", vec![sibling[0], sibling[1], ("origin", "https://page.hub.example")], 200),
        ("POST", vec![sibling[0], sibling[1], ("origin", "https://other.hub.example")], 401),
        ("POST", vec![("origin", "null")], 401),
        ("POST", PAGE.to_vec(), 401),
        ("GET", sibling.to_vec(), 401),
        ("GET", vec![sibling[0], ("sec-fetch-dest", "iframe"), ("accept", "text/html")], 401),
    ] {
        assert_eq!(
            browser.send(method, "/api/page", &headers, "").await.status,
            status,
            "{method} {headers:?}"
        );
    }
    assert_eq!(browser.get("/apps/other/api/page").await.status, 404);
    let service = &site.rig.services[0];
    assert!(service.http.owns(OWN_HOST, "/.auth/me") && service.http.owns(OWN_HOST, "/workflows/w"));
    browser.host = "other.hub.example";
    assert_eq!(browser.get("/api/page").await.status, 401);

    site.configure(&["app"], &json!({}));
    assert!(!service.http.owns(browser.host, "/.auth/me"));
    assert_eq!(browser.get("/api/page").await.status, 200);
    assert_eq!(site.last_call().0["cookie"], "theme=dark");
    for host in ["other.hub.example", "unknown.example"] {
        browser.host = host;
        assert_eq!(browser.get("/apps/app/.auth/login/aad").await.status, 403, "{host}");
    }
    browser.host = OWN_HOST;
    assert_eq!(browser.get("/api/page").await.status, 401, "a change of the setting ends all sessions");
    site.rig.world.hub.put("app-sign-in", "[1]");
    assert_eq!(browser.get("/api/page").await.status, 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sign_in_belongs_to_its_browser_and_returns_to_the_app() {
    let site = Site::start().await;
    let mut browser = site.browser(OWN_HOST);
    let first_tab = browser.visit_provider("/api/page", staff()).await;
    browser.send("GET", "/.auth/login/aad", &PAGE, "").await;
    assert_eq!(site.browser(OWN_HOST).get(&first_tab).await.status, 401);
    assert_eq!(browser.get(&first_tab).await.status, 302);
    assert_eq!(browser.get(&first_tab).await.status, 401);

    let mut browser = site.browser(HOST);
    for (wanted, expected) in [
        ("/api/page", Some("/apps/app/api/page")),
        ("https://hub.example/apps/app/api/page", Some("/apps/app/api/page")),
        ("https://page.hub.example/a?b", Some("https://page.hub.example/a?b")),
        ("/\\\t/elsewhere.example", Some("/apps/app/%5C%09/elsewhere.example")),
        ("//elsewhere.example", None),
        ("https://hub.example.elsewhere.example/", None),
        ("https://page.hub.example@elsewhere.example/", None),
        ("javascript:alert(1)", None),
    ] {
        let mut target = "/apps/app/.auth/logout?post_logout_redirect_uri=".to_owned();
        percent::encode_into(&mut target, wanted);
        assert_eq!(
            browser.get(&target).await.headers.get("location").map(String::as_str),
            expected,
            "{wanted}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_expire_and_renewals_ask_the_provider() {
    let site = Site::start().await;
    let directory = tempfile::tempdir().unwrap();
    let audit = Audit::open(directory.path(), false).unwrap();
    *site.rig.world.hub.audit.lock() = Some(audit.clone());
    let mut browser = site.browser(OWN_HOST);
    assert_eq!(browser.sign_in("/api/page", json!({ "groups": ["guests"] })).await.status, 403);
    assert!(browser.cookies.is_empty());

    let groups: Vec<String> =
        (0..150).map(|number| format!("{number:036}")).chain(["staff".into()]).collect();
    browser.sign_in("/api/page", json!({ "groups": groups })).await;
    assert!(browser.cookies.contains_key("__Host-fleetline-auth-session-1"));
    assert_eq!(browser.get("/.auth/me").await.status, 200);
    site.rig.world.advance(std::time::Duration::from_secs(8 * 3600));
    assert_eq!(browser.get("/.auth/me").await.status, 401);
    site.issuer.set_refresh_response(Some(json!({ "access_token": "opaque" })));
    for (group, statuses) in [("staff", (200, 200)), ("guests", (403, 401))] {
        site.issuer.set_user_info(json!({ "sub": "248289", "groups": [group] }));
        assert_eq!(
            (browser.get("/.auth/refresh").await.status, browser.get("/.auth/me").await.status),
            statuses
        );
    }

    let mut outcomes = Vec::new();
    for line in audit.read(0, 100).await.unwrap() {
        let line: Json = serde_json::from_str(&line).unwrap();
        assert!(line["caller"] == "person 248289" && line["object"] == "app", "{line}");
        outcomes.push(["action", "outcome"].map(|field| line[field].as_str().unwrap()).join(": "));
    }
    outcomes.sort();
    let expected = [
        "renew app session: done",
        "renew app session: refused",
        "sign in to app: done",
        "sign in to app: refused",
    ];
    assert_eq!(outcomes, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_lasts_as_long_as_the_setting_says() {
    let site = Site::start().await;
    site.configure(&["app"], &json!({ "sessionSeconds": 2 * 3600 }));
    let mut browser = site.browser(OWN_HOST);
    browser.sign_in("/api/page", staff()).await;
    for status in [200, 401] {
        site.rig.world.advance(std::time::Duration::from_secs(3600));
        for _node in 0..2 {
            assert_eq!(browser.get("/api/page").await.status, status);
        }
    }
}

/// The second negotiation comes after a rotation, when the session's key is no longer the primary key.
#[tokio::test(flavor = "multi_thread")]
async fn the_stamp_of_a_session_is_current_as_long_as_the_session_is_valid() {
    let site = Site::start().await;
    let rotate = |key: &str| {
        site.rig.world.hub.set(|settings| {
            let owner = settings.policies.get_mut("iothubowner").unwrap();
            owner.secondary_key = std::mem::replace(&mut owner.primary_key, BASE64.encode(key));
        });
    };
    rotate("the key of the session");
    let mut browser = site.browser(OWN_HOST);
    browser.sign_in("/api/page", staff()).await;
    let mut stamps = Vec::new();
    for (key, is_valid) in [("the second key", true), ("the third key", false)] {
        assert_eq!(browser.send("POST", "/api/negotiate", &[], "").await.status, 200);
        stamps.push(site.last_call().0["x-ms-client-principal-session"].clone());
        rotate(key);
        assert_eq!(browser.get("/api/page").await.status == 200, is_valid);
        for stamp in &stamps {
            assert_eq!(user_session::is_current(&*site.rig.views[0], stamp), is_valid, "{stamp}");
        }
    }
}
