//! Tokens, sign-in and sessions, against the provider of [`testkit`](super::testkit).

use serde_json::{Value, json};

use super::flow::{Attempt, FlowError, Session, begin, complete, renew};
use super::testkit::{AUDIENCE, CLIENT, TOPICS, TestIssuer};
use super::*;
use crate::login::verify_service;
use crate::policy::default_policies;
use crate::settings::TestSettings;
use crate::{Action, Resource, authorize};

const NOW: u64 = 1_795_500_938;
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const PAGE: &str = "https://hub.example/console/";

fn settings(issuer: &TestIssuer) -> TestSettings {
    let policies = default_policies(|| KEY.to_owned());
    TestSettings { policies, sign_in: issuer.setting(), sign_in_version: 3, ..TestSettings::default() }
}

/// Fetches keys and validates, as the front ends do.
async fn login(settings: &TestSettings, now_secs: u64, token: &str) -> Result<Identity, LoginError> {
    fetch_keys(settings, now_secs * 1000, Some(token)).await?;
    validate(settings, now_secs, token)
}

/// The required claims, with five minutes of clock skew.
#[tokio::test]
async fn claims() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    let good = json!({ "aud": AUDIENCE, "sub": "job-7", "exp": NOW + 60, "roles": ["IoT Hub Data Reader"] });
    let with = |name: &str, value: Value| {
        let mut claims = good.clone();
        claims[name] = value;
        issuer.token(claims)
    };
    let who = login(&settings, NOW, &issuer.token(good.clone())).await.unwrap();
    assert_eq!(who, Identity { name: "job-7".into(), roles: vec![Role::DataReader], policies: Vec::new() });
    let late = LoginError::Malformed("it is not valid yet".into());
    let rows = [
        (with("aud", json!(["other", AUDIENCE])), Ok(1)),
        (with("aud", json!("https://other.example")), Err(LoginError::OtherResource)),
        (with("aud", Value::Null), Err(LoginError::OtherResource)),
        (with("exp", json!(NOW - 300)), Ok(1)),
        (with("exp", json!(NOW - 301)), Err(LoginError::Expired)),
        (with("exp", json!((NOW + 60) as f64 + 0.5)), Ok(1)),
        (with("exp", json!("soon")), Err(LoginError::Malformed("it has no expiry time".into()))),
        (with("nbf", json!(NOW + 300)), Ok(1)),
        (with("nbf", json!(NOW + 301)), Err(late.clone())),
        (with("nbf", json!("now")), Err(late)),
        (with("iss", json!("https://other.example")), Err(LoginError::Issuer)),
        (with("roles", json!("Azure Event Hubs Data Owner")), Ok(1)),
        (with("roles", json!(["owner", "nothing"])), Ok(0)),
        (with("roles", json!(["IoT Hub Twin Contributor", "IoT Hub Data Reader"])), Ok(2)),
    ];
    for (token, expected) in rows {
        let found = login(&settings, NOW, &token).await.map(|who| who.roles.len());
        assert_eq!(found, expected, "{:?}", Claims::read(&token));
    }
    let token = issuer.token(good.clone());
    let (signed, _) = token.rsplit_once('.').unwrap();
    let others =
        [format!("{signed}."), format!("{signed}.AAAA"), "a.b.c".into(), "é.b.c".into(), "x".repeat(20_000)];
    for text in others {
        assert!(login(&settings, NOW, &text).await.is_err(), "{text}");
    }
    assert_eq!(login(&TestSettings::default(), NOW, &token).await, Err(LoginError::NoIssuer));
    // Claims may lie deeper, or be lists in one text.
    for (claim, value) in [
        ("realm_access.roles", json!({ "realm_access": { "roles": ["IoT Hub Data Reader"] } })),
        ("https://x.example/roles", json!({ "https://x.example/roles": ["IoT Hub Data Reader"] })),
        ("access.my.app.roles", json!({ "access": { "my": {}, "my.app": { "roles": ["reading"] } } })),
        ("https://x.example/app.roles", json!({ "https://x.example/app": { "roles": ["reading"] } })),
        ("groups.name", json!({ "groups": [{ "name": "other" }, 7, { "name": "reading" }] })),
        ("sub", json!({ "sub": "IoT Hub Data Reader" })),
        ("scope", json!({ "scope": "openid reading" })),
    ] {
        let mut settings = settings.clone();
        settings.sign_in.services.claim = claim.to_owned();
        settings.sign_in.services.roles.insert("reading".into(), vec!["IoT Hub Data Reader".into()]);
        let mut claims = good.clone();
        claims["roles"] = Value::Null;
        claims.as_object_mut().unwrap().extend(value.as_object().unwrap().clone());
        let who = login(&settings, NOW, &issuer.token(claims)).await.unwrap();
        assert_eq!(who.roles, [Role::DataReader], "{claim}");
    }
}

/// The checks of policies decide; roles add up.
#[tokio::test]
async fn services() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    let token = issuer.service(NOW, &["IoT Hub Twin Contributor", "IoT Hub Registry Contributor"]);
    fetch_keys(&settings, NOW * 1000, Some(&token)).await.unwrap();
    let header = format!("Bearer {token}");
    let principal = verify_service(&settings, NOW, Some(&header), Resource::Hub).unwrap();
    let may = |action| authorize(&principal, action, Resource::Device("d"));
    assert_eq!(may(Action::WriteTwins), Ok(()));
    assert_eq!(may(Action::WriteDevices), Ok(()));
    // It needs a permission of each role.
    assert_eq!(may(Action::WriteSettings), Err(LoginError::Forbidden));
}

/// Keys are fetched at a limited rate. While the provider is unreachable, cached keys stay valid and other tokens get a
/// temporary error. A new key replaces the old one.
#[tokio::test]
async fn fetching_keys() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    let token = |secs: u64| issuer.service(secs, &["IoT Hub Data Reader"]);
    issuer.set_away(true);
    let first = token(NOW);
    assert_eq!(login(&settings, NOW, &first).await, Err(LoginError::Away));
    issuer.set_away(false);
    let asked = issuer.asked();
    assert_eq!(login(&settings, NOW + 29, &first).await, Err(LoginError::Away));
    assert_eq!(issuer.asked(), asked, "not so soon");
    assert!(login(&settings, NOW + 30, &first).await.is_ok());

    issuer.roll_key();
    let second = token(NOW);
    issuer.set_away(true);
    assert_eq!(login(&settings, NOW + 60, &second).await, Err(LoginError::Away));
    assert!(login(&settings, NOW + 60, &first).await.is_ok());
    issuer.set_away(false);
    assert!(login(&settings, NOW + 90, &second).await.is_ok());
    assert_eq!(login(&settings, NOW + 90, &first).await, Err(LoginError::Issuer));

    // After five minutes the keys are refreshed in the background.
    let later = NOW + 400;
    let second = token(later);
    issuer.roll_key();
    assert!(login(&settings, later, &second).await.is_ok());
    while validate(&settings, later, &second).is_ok() {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
    assert!(login(&settings, later, &token(later)).await.is_ok());
    // Another issuer's keys are not this one's.
    let other = TestIssuer::start().await;
    let moved = TestSettings { sign_in: other.setting(), ..settings.clone() };
    assert_eq!(login(&moved, later, &token(later)).await, Err(LoginError::Issuer));
}

#[tokio::test]
async fn a_new_key_works_at_once_and_unknown_keys_do_not_flood_the_provider() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    let next_token = || {
        issuer.roll_key();
        issuer.service(NOW, &["IoT Hub Data Reader"])
    };
    let withdrawn: Vec<String> = (0..8).map(|_| next_token()).collect();
    login(&settings, NOW, &next_token()).await.unwrap();
    let requests_per_fetch = issuer.asked();
    for _ in 0..10 {
        assert_eq!(login(&settings, NOW, &withdrawn[0]).await, Err(LoginError::Issuer));
    }
    login(&settings, NOW, &next_token()).await.unwrap();
    assert_eq!(issuer.asked(), 3 * requests_per_fetch);

    for token in &withdrawn {
        assert_eq!(login(&settings, NOW, token).await, Err(LoginError::Issuer));
    }
    assert_eq!(issuer.asked(), 5 * requests_per_fetch);
    login(&settings, NOW + 5, &next_token()).await.unwrap();
}

#[tokio::test]
async fn withdrawn_keys() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    let token = || issuer.service(NOW, &["IoT Hub Data Reader"]);
    let first = token();
    login(&settings, NOW, &first).await.unwrap();
    issuer.roll_key();
    let rewritten = TestSettings { sign_in_version: 4, ..settings };
    assert_eq!(validate(&rewritten, NOW, &first), Err(LoginError::Issuer));
    assert_eq!(login(&rewritten, NOW, &first).await, Err(LoginError::Issuer));

    // An idle node doesn't accept the first token with a key that was withdrawn meanwhile.
    let second = token();
    login(&rewritten, NOW, &second).await.unwrap();
    issuer.roll_key();
    assert_eq!(login(&rewritten, NOW + 601, &second).await, Err(LoginError::Issuer));
    issuer.set_away(true);
    login(&rewritten, NOW + 3000, &token()).await.unwrap();
}

#[tokio::test]
async fn a_past_outage_does_not_keep_a_withdrawn_key_valid() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    let token = issuer.service(NOW, &["IoT Hub Data Reader"]);
    login(&settings, NOW, &token).await.unwrap();
    issuer.set_away(true);
    login(&settings, NOW + 601, &token).await.unwrap();
    issuer.set_away(false);
    issuer.roll_key();
    // The second request arrives while the first is fetching.
    let both = tokio::join!(login(&settings, NOW + 700, &token), login(&settings, NOW + 700, &token));
    assert_eq!(both, (Err(LoginError::Issuer), Err(LoginError::Issuer)));
}

#[test]
fn both_issuer_names_of_an_entra_tenant_are_accepted() {
    let names = ["https://sts.windows.net/t1/", "https://login.microsoftonline.com/t1/v2.0"];
    for issuer in names {
        let sign_in = SignIn { issuer: issuer.to_owned(), ..SignIn::default() };
        let settings = TestSettings { sign_in, ..TestSettings::default() };
        let accepts = |iss: &str| {
            Claims(json!({ "iss": iss }).as_object().unwrap().clone()).is_from_provider(&settings)
        };
        for name in names {
            assert!(accepts(name), "{name}");
            assert!(
                !accepts(&name.replace("t1", "t2")) && !accepts(&name.replace("/t1", ".example/t1")),
                "{name}"
            );
        }
    }
}

#[tokio::test]
async fn the_address_rule_applies_to_the_provider() {
    let issuer = TestIssuer::start().await;
    let rule = fleetline_outbound::AddressRule::new("10.0.0.0/8", &[]).unwrap();
    let settings = TestSettings { issuer: Issuer::new(rule.into()), ..settings(&issuer) };
    assert_eq!(login(&settings, NOW, &issuer.service(NOW, &[])).await, Err(LoginError::Away));
    assert_eq!(issuer.asked(), 0);
}

#[tokio::test]
async fn tokens_of_mqtt_clients() {
    let issuer = TestIssuer::start().await;
    let mut settings = settings(&issuer);
    settings.sign_in.clients.claim = "email".into();
    let name = async |mut claims: Value| {
        claims["aud"] = TOPICS.into();
        claims["exp"] = (NOW + 60).into();
        let token = issuer.token(claims);
        fetch_keys(&settings, NOW * 1000, Some(&token)).await.unwrap();
        validate_client(&settings, NOW, &token).map(|client| client.name).map_err(|error| error.to_string())
    };
    let groups = vec!["0b5f3d1c-7a54-4a57-9a0e-6f1f0c9d2e11"; 1000];
    assert_eq!(name(json!({ "email": "a@example.com", "groups": groups })).await.unwrap(), "a@example.com");
    for (claims, reason) in [
        (json!({ "email": "a@example.com", "email_verified": false }), "email_verified is not true"),
        (json!({ "sub": "a" }), r#"the claim "email" is missing or empty, and the claims present are ["#),
        (json!({ "_claim_names": { "email": "src1" } }), "too large"),
    ] {
        let error = name(claims).await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    // The header is {"alg":"ES512"}.
    let token = issuer.token(json!({}));
    let token = format!("eyJhbGciOiJFUzUxMiJ9.{}", token.split_once('.').unwrap().1);
    let error = validate_client(&settings, NOW, &token).unwrap_err().to_string();
    assert!(error.contains(r#""ES512" is not supported"#), "{error}");
}

fn attempt(ticket: &str) -> Attempt<'_> {
    Attempt { ticket, page: PAGE }
}

/// The whole sign-in, and each step that can fail.
#[tokio::test]
async fn code_flow() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    let now_ms = NOW * 1000;
    let ticket = "t".repeat(43);
    let other = "o".repeat(43);
    let address = begin(&settings, now_ms, attempt(&ticket)).await.unwrap();
    assert!(address.contains("theme=test") && !address.contains(&ticket), "{address}");
    let anna = |groups: &[&str]| json!({ "preferred_username": "anna", "groups": groups });
    let come_back = async |claims: Value, ticket: &str| {
        let (state, code) = issuer.sign_in(&address, NOW, claims);
        complete(&settings, now_ms, attempt(ticket), &state, &code)
            .await
            .map(|session| (session.person.role, session.token))
    };
    let (role, token) = come_back(anna(&["staff", "readers", "operators"]), &ticket).await.unwrap();
    assert_eq!(role, Role::Operator);
    let person = session::verify(&settings, &token, NOW).unwrap();
    assert_eq!((person.name.as_str(), person.expires), ("anna (248289)", NOW + 3600));
    assert_eq!(claimed_caller(&format!("Bearer {token}")).unwrap(), "person anna (248289), by the console");

    // Another tab has another ticket; a code is good once.
    assert_eq!(come_back(anna(&["owners"]), &other).await, Err(FlowError::Refused));
    let (state, code) = issuer.sign_in(&address, NOW, anna(&["owners"]));
    for expected in [true, false] {
        let finished = complete(&settings, now_ms, attempt(&ticket), &state, &code).await;
        assert_eq!(finished.is_ok(), expected);
    }
    let rows = [
        (json!({ "nonce": "other", "groups": ["owners"] }), FlowError::Refused),
        (json!({ "aud": "other", "groups": ["owners"] }), FlowError::Refused),
        (json!({ "aud": [CLIENT, "other"], "azp": "other", "groups": ["owners"] }), FlowError::Refused),
        (json!({ "exp": NOW - 301, "groups": ["owners"] }), FlowError::Refused),
        (json!({ "iss": "https://other.example", "groups": ["owners"] }), FlowError::Refused),
        (anna(&["staff"]), FlowError::NoRole("anna (248289)".into())),
    ];
    for (claims, error) in rows {
        assert_eq!(come_back(claims.clone(), &ticket).await, Err(error), "{claims}");
    }
    for (ticket, page) in
        [("short", PAGE), (ticket.as_str(), "https://hub.example/other"), (ticket.as_str(), "")]
    {
        let begun = begin(&settings, now_ms, Attempt { ticket, page }).await;
        assert!(matches!(begun, Err(FlowError::Invalid(_))), "{ticket} {page}");
    }
    assert_eq!(begin(&TestSettings::default(), now_ms, attempt(&ticket)).await, Err(FlowError::Off));
}

async fn sign_in(issuer: &TestIssuer, settings: &TestSettings, claims: Value) -> Result<Session, FlowError> {
    let ticket = "t".repeat(43);
    let url = begin(settings, NOW * 1000, attempt(&ticket)).await.unwrap();
    let (state, code) = issuer.sign_in(&url, NOW, claims);
    complete(settings, NOW * 1000, attempt(&ticket), &state, &code).await
}

fn role_of(session: Result<Session, FlowError>) -> Result<Role, FlowError> {
    session.map(|session| session.person.role)
}

fn no_role() -> Result<Role, FlowError> {
    Err(FlowError::NoRole("248289".into()))
}

/// Okta's default.
#[tokio::test]
async fn roles_from_user_info() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    issuer.set_user_info(json!({ "sub": "248289", "name": "Anna", "groups": ["operators"] }));
    let person = sign_in(&issuer, &settings, json!({})).await.unwrap().person;
    assert_eq!((person.name.as_str(), person.role), ("Anna (248289)", Role::Operator));
    issuer.set_user_info(json!({ "sub": "another user", "groups": ["owners"] }));
    assert_eq!(role_of(sign_in(&issuer, &settings, json!({})).await), no_role());
    // A rate limit says nothing about the user's role.
    for (status, expected) in [(429, Err(FlowError::Away)), (403, no_role())] {
        issuer.set_user_info(json!(status));
        assert_eq!(role_of(sign_in(&issuer, &settings, json!({})).await), expected, "{status}");
    }
    issuer.set_user_info(Value::Null);
    assert_eq!(role_of(sign_in(&issuer, &settings, json!({})).await), Err(FlowError::Away));
    assert_eq!(
        role_of(sign_in(&issuer, &settings, json!({ "groups": ["readers"] })).await),
        Ok(Role::Reader)
    );
}

/// Keycloak's default.
#[tokio::test]
async fn roles_from_the_access_token() {
    let issuer = TestIssuer::start().await;
    let mut settings = settings(&issuer);
    settings.sign_in.people.claim = "realm_access.roles".into();
    for (subject, expected) in [("248289", Ok(Role::Owner)), ("another user", no_role())] {
        let claims = json!({ "sub": subject, "aud": "account", "realm_access": { "roles": ["owners"] } });
        issuer.set_access_token(Some(claims));
        assert_eq!(role_of(sign_in(&issuer, &settings, json!({})).await), expected);
    }
}

#[tokio::test]
async fn an_unverified_email_address_gives_no_role() {
    let issuer = TestIssuer::start().await;
    let mut settings = settings(&issuer);
    settings.sign_in.people = People {
        claim: "email".into(),
        roles: [("a@example.com".to_owned(), "owner".to_owned())].into(),
        ..People::default()
    };
    for (flag, is_owner) in
        [(json!(true), true), (json!("true"), true), (json!(false), false), (json!("false"), false)]
    {
        let claims = json!({ "sub": "248289", "email": "a@example.com", "email_verified": flag });
        issuer.set_user_info(json!({ "sub": "248289", "email": "a@example.com" }));
        assert_eq!(sign_in(&issuer, &settings, claims.clone()).await.is_ok(), is_owner, "{flag}");
        issuer.set_user_info(claims);
        let thin = json!({ "email": "a@example.com" });
        assert_eq!(sign_in(&issuer, &settings, thin).await.is_ok(), is_owner, "{flag} at UserInfo");
    }
}

#[tokio::test]
async fn renewal_follows_the_provider() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    let first = sign_in(&issuer, &settings, json!({ "groups": ["owners"], "exp": NOW + 300 })).await.unwrap();
    let renewal = first.renewal.unwrap();
    let renew_at = async |now_secs: u64, subject: &str, group: &str| {
        let claims = json!({ "aud": CLIENT, "sub": subject, "exp": now_secs + 300, "groups": [group] });
        issuer.set_refresh_response(Some(json!({ "id_token": issuer.token(claims) })));
        renew(&settings, now_secs * 1000, &renewal).await
    };
    let second = renew_at(NOW + 250, "248289", "readers").await.unwrap();
    assert_eq!(session::verify(&settings, &first.token, NOW + 400), None);
    assert_eq!(session::verify(&settings, &second.token, NOW + 400).unwrap().role, Role::Reader);
    assert_eq!(role_of(renew_at(NOW + 250, "248289", "guests").await), no_role());
    assert_eq!(role_of(renew_at(NOW + 250, "another user", "owners").await), Err(FlowError::Refused));

    // No renewal reaches beyond 12 hours after the sign-in.
    let end = NOW + 12 * 3600;
    let last = renew_at(end - 1, "248289", "owners").await.unwrap();
    assert_eq!((last.person.expires, last.renewal), (end, None));
    assert_eq!(role_of(renew_at(end, "248289", "owners").await), Err(FlowError::Refused));

    // The response may lack an ID token.
    let renewal = second.renewal.unwrap();
    let now_ms = (NOW + 500) * 1000;
    issuer.set_refresh_response(Some(json!({ "access_token": "opaque", "expires_in": "90" })));
    issuer.set_user_info(json!({ "sub": "248289", "groups": ["operators"] }));
    let third = renew(&settings, now_ms, &renewal).await.unwrap().person;
    assert_eq!((third.role, third.expires), (Role::Operator, NOW + 590));
    for wrong in ["", "AAAA", &renewal[..renewal.len() - 4], &first.token] {
        assert_eq!(role_of(renew(&settings, now_ms, wrong).await), Err(FlowError::Refused));
    }
    issuer.set_refresh_response(None);
    assert_eq!(role_of(renew(&settings, now_ms, &renewal).await), Err(FlowError::Refused));
    issuer.set_away(true);
    assert_eq!(role_of(renew(&settings, now_ms, &renewal).await), Err(FlowError::Away));
}

/// A session token also works for the REST API. It ends with its time, with the setting, and with the owner policy's keys.
#[tokio::test]
async fn sessions_end() {
    let issuer = TestIssuer::start().await;
    let mut settings = settings(&issuer);
    // This policy has all permissions too, and comes first in the alphabet.
    settings.policies.insert("ci".into(), settings.policies["iothubowner"].clone());
    let claims = json!({ "aud": CLIENT, "sub": "248289", "groups": ["readers"], "exp": NOW + 600 });
    issuer.set_refresh_response(Some(json!({ "id_token": issuer.token(claims.clone()) })));
    let first = sign_in(&issuer, &settings, claims).await.unwrap();
    let renewal = first.renewal.unwrap();
    let may = |settings: &TestSettings, token: &str, now_secs, action| {
        let principal = verify_service(settings, now_secs, Some(&format!("Bearer {token}")), Resource::Hub)?;
        authorize(&principal, action, Resource::Hub)
    };
    let read =
        |settings: &TestSettings, token: &str, now_secs| may(settings, token, now_secs, Action::ReadTwins);
    assert_eq!(read(&settings, &first.token, NOW), Ok(()));
    assert_eq!(may(&settings, &first.token, NOW, Action::ReadDevices), Err(LoginError::Forbidden));
    assert_eq!(read(&settings, &first.token, NOW + 600), Err(LoginError::Expired));
    let gone = TestSettings { sign_in: SignIn::default(), ..settings.clone() };
    assert_eq!(read(&gone, &first.token, NOW), Err(LoginError::NoIssuer));
    let changed = TestSettings { sign_in_version: 4, ..settings.clone() };
    assert_eq!(read(&changed, &first.token, NOW), Err(LoginError::Issuer));
    assert_eq!(role_of(renew(&changed, NOW * 1000, &renewal).await), Err(FlowError::Refused));

    let rotate = |settings: &mut TestSettings, key: &str| {
        let owner = settings.policies.get_mut("iothubowner").unwrap();
        owner.secondary_key = std::mem::replace(&mut owner.primary_key, key.to_owned());
    };
    rotate(&mut settings, "b25l");
    assert_eq!(read(&settings, &first.token, NOW), Ok(()), "the secondary key is still valid");
    let renewed = renew(&settings, NOW * 1000, &renewal).await.unwrap();
    rotate(&mut settings, "dHdv");
    for token in [&first.token, &renewed.token] {
        assert_eq!(read(&settings, token, NOW), Err(LoginError::Issuer));
    }
    assert_eq!(
        role_of(renew(&settings, NOW * 1000, &renewed.renewal.unwrap()).await),
        Err(FlowError::Refused)
    );

    let long =
        sign_in(&issuer, &settings, json!({ "groups": ["readers"], "exp": NOW + 1_000_000 })).await.unwrap();
    assert_eq!(session::verify(&settings, &long.token, NOW).unwrap().expires, NOW + 12 * 3600);
}

#[tokio::test]
async fn the_check_notices_an_outage_although_the_keys_are_cached() {
    let issuer = TestIssuer::start().await;
    let settings = settings(&issuer);
    login(&settings, NOW, &issuer.service(NOW, &["IoT Hub Data Reader"])).await.unwrap();
    issuer.set_away(true);
    assert!(check_provider(&settings).await.is_err());
    issuer.set_away(false);
    assert_eq!(check_provider(&settings).await, Ok(()));
    assert_eq!(check_provider(&TestSettings::default()).await, Ok(()));
}

#[tokio::test]
async fn a_refused_client_secret_is_reported_until_its_repair() {
    let issuer = TestIssuer::start().await;
    let good = settings(&issuer);
    let mut expired = good.clone();
    expired.sign_in.client_secret = "expired".to_owned();
    let reader = || json!({ "groups": ["readers"] });
    assert_eq!(role_of(sign_in(&issuer, &expired, reader()).await), Err(FlowError::Refused));
    assert!(is_client_refused(&expired, (NOW + 3599) * 1000));
    assert!(!is_client_refused(&expired, (NOW + 3600) * 1000));
    assert!(!is_client_refused(&TestSettings { sign_in_version: 4, ..good.clone() }, NOW * 1000));
    sign_in(&issuer, &good, reader()).await.unwrap();
    assert!(!is_client_refused(&expired, NOW * 1000));
}
