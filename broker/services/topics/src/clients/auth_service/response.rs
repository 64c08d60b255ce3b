//! Reads the responses of an authentication service, which have the format of EMQX 5.
//!
//! Invariants:
//! 1. Only status 204, and status 200 with the result `allow`, accept a client.
//! 2. A condition that the hub can't evaluate never widens permissions: an allow rule is skipped, and a deny rule applies without it.
//! 3. Errors don't quote the response, which may repeat the password.

use fleetline_access::ip_filter::mask_contains;
use fleetline_acl::filter;
use http::StatusCode;
use prost::Message;
use regex_lite::Regex;
use serde_json::{Map, Value};

use crate::clients::admission::Credentials;
use crate::clients::grant::{ALL_CASES, GrantRow, NOT_RETAINED, RETAINED, RuleRow, case};

/// The size limit of a client's ACL and attributes, which its session stores.
const GRANT_BYTES_MAX: usize = 128 << 10;

/// A later `expire_at` is in milliseconds, and would never pass.
const EXPIRES_SECS_MAX: u64 = 1_000_000_000_000;

/// The decision of the service.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Allow(Allowed),
    Deny,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Allowed {
    pub(super) grant: GrantRow,
    /// When the login expires, in seconds since 1970.
    pub(super) expires_secs: Option<u64>,
    /// The allow rules that were skipped because the hub can't evaluate their conditions.
    pub(super) skipped_rules: usize,
    /// A condition is about the client's address.
    pub(super) uses_address: bool,
    /// A condition is about the client ID.
    pub(super) uses_client_id: bool,
}

/// The decision in a response. An error means that the service has made none.
pub(super) fn decision(status: StatusCode, body: &[u8], client: &Credentials) -> Result<Decision, String> {
    match status.as_u16() {
        200 => {}
        204 => return Ok(Decision::Allow(Allowed::default())),
        code @ 400..=499 if code != 408 && code != 429 => return Ok(Decision::Deny),
        _ => return Err(format!("the service answered {status}")),
    }
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    match response["result"].as_str() {
        Some("allow") => allowed(&response, client).map(Decision::Allow),
        Some("deny" | "ignore") => Ok(Decision::Deny),
        _ => Err("the response is not a JSON object whose result is allow, deny or ignore".to_owned()),
    }
}

fn allowed(response: &Value, client: &Credentials) -> Result<Allowed, String> {
    let mut allowed = Allowed::default();
    if !response["expire_at"].is_null() {
        let expires_secs = response["expire_at"].as_u64().filter(|secs| *secs <= EXPIRES_SECS_MAX);
        allowed.expires_secs = Some(expires_secs.ok_or("expire_at is not a whole number of seconds")?);
    }
    match &response["client_attrs"] {
        Value::Null => {}
        attributes @ Value::Object(_) => allowed.grant.attributes = attributes.to_string(),
        _ => return Err("client_attrs is not an object".to_owned()),
    }
    let attributes = &response["client_attrs"];
    // Many databases store a boolean as a number.
    let flag = &response["is_superuser"];
    let is_superuser = *flag == true || *flag == 1 || matches!(flag.as_str(), Some("true" | "1"));
    match &response["acl"] {
        _ if is_superuser => {
            allowed.add("all", "#", true, ALL_CASES, attributes)?;
            allowed.add("subscribe", "$SYS/#", true, ALL_CASES, attributes)?;
        }
        Value::Null => {}
        Value::Array(rules) => {
            rules.iter().try_for_each(|rule| allowed.add_rule(rule, attributes, client))?
        }
        Value::Object(lists) => allowed.add_lists(lists, attributes)?,
        _ => return Err("acl is neither a list nor an object".to_owned()),
    }
    if allowed.grant.encoded_len() > GRANT_BYTES_MAX {
        return Err(format!("acl and client_attrs have more than {GRANT_BYTES_MAX} bytes"));
    }
    Ok(allowed)
}

impl Allowed {
    /// EMQX's earlier format, which lists all that is allowed.
    fn add_lists(&mut self, lists: &Map<String, Value>, attributes: &Value) -> Result<(), String> {
        self.grant.is_complete = true;
        for (action, topics) in lists.iter().filter(|(_, topics)| !topics.is_null()) {
            for topic in topics.as_array().ok_or("pub, sub and all in acl must be lists")? {
                let topic = topic.as_str().ok_or("a topic in acl is not a string")?;
                self.add(action, topic, true, ALL_CASES, attributes)?;
            }
        }
        Ok(())
    }

    fn add_rule(&mut self, rule: &Value, attributes: &Value, client: &Credentials) -> Result<(), String> {
        let allows = match rule["permission"].as_str() {
            Some("allow") => true,
            Some("deny") => false,
            _ => return Err("the permission of a rule in acl is neither allow nor deny".to_owned()),
        };
        let mut cases = ALL_CASES;
        for (name, value) in rule.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            self.uses_address |= name == "ipaddr";
            self.uses_client_id |= name.starts_with("clientid");
            match cases_of(name, value, client) {
                Some(met) => cases &= met,
                None if allows => {
                    self.skipped_rules += 1;
                    return Ok(());
                }
                None => {}
            }
        }
        if cases == 0 {
            return Ok(());
        }
        // A service that writes all fields of its rules sends an empty `topics` beside `topic`.
        let has_topic = rule["topic"].as_str().is_some_and(|topic| !topic.is_empty());
        let topics = rule["topics"].as_array().filter(|_| !has_topic);
        let topics = topics.map_or(std::slice::from_ref(&rule["topic"]), Vec::as_slice);
        for topic in topics {
            let topic = topic.as_str().ok_or("a rule in acl has no topic")?;
            self.add(rule["action"].as_str().unwrap_or_default(), topic, allows, cases, attributes)?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        action: &str,
        topic: &str,
        allows: bool,
        cases: u32,
        attributes: &Value,
    ) -> Result<(), String> {
        let (mut publish, mut subscribe) = match action {
            "publish" | "pub" => (true, false),
            "subscribe" | "sub" => (false, true),
            "all" => (true, true),
            _ => return Err("an action in acl is not publish, subscribe or all".to_owned()),
        };
        let exact = topic.strip_prefix("eq ");
        if exact.is_some_and(|exact| exact.contains(['+', '#'])) {
            // Such a rule is about the text of a filter. Denying that text keeps no topic from the client.
            publish = false;
            subscribe &= allows;
        }
        let filter = exact.map_or_else(|| with_variables(topic, attributes), filter::literal);
        filter::check(&filter).map_err(|_| "a topic in acl is not a topic filter")?;
        let rule = |except: u32| RuleRow { filter: filter.clone(), allows, except };
        self.grant.publish.extend(publish.then(|| rule(ALL_CASES & !cases)));
        // The retain flag doesn't matter for a subscription.
        self.grant.subscribe.extend(subscribe.then(|| rule(NOT_RETAINED & !(cases | cases >> 3))));
        Ok(())
    }
}

/// The cases in which a field lets its rule apply. `None` if it is a condition that the hub can't evaluate.
fn cases_of(name: &str, value: &Value, client: &Credentials) -> Option<u32> {
    // EMQX's regular expressions work on bytes, and their `$` also matches before a final line break.
    let is_match = |text: &str| {
        let is_plain = text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
        is_plain.then_some(Regex::new(value.as_str()?).ok()?.is_match(text))
    };
    // EMQX ignores these two columns of a database row. But a rule that names another client is probably not for this one.
    let names = |own: &str| (value == own || value == "").then_some(true);
    let is_met = match name {
        "qos" => return qos_cases(value),
        "retain" => return retain_cases(value),
        "ipaddr" => mask_contains(value.as_str()?, client.address)?,
        "username_re" => is_match(&client.name)?,
        "clientid_re" => is_match(&client.client_id)?,
        "username" => names(&client.name)?,
        "clientid" => names(&client.client_id)?,
        "zone" | "listener" | "ipaddrs" | "who" => return None,
        _ if name.ends_with("_re") => return None,
        _ => true,
    };
    Some(if is_met { ALL_CASES } else { 0 })
}

/// Reads a level, a list of levels, or a text such as `0,1`.
fn qos_cases(value: &Value) -> Option<u32> {
    let level = |text: &str| {
        let qos = text.trim().parse().ok().filter(|qos| *qos <= 2)?;
        Some(case(qos, false) | case(qos, true))
    };
    let cases = match value {
        Value::Number(number) => level(&number.to_string()),
        Value::String(text) => text.split(',').try_fold(0, |all, text| Some(all | level(text)?)),
        Value::Array(levels) => levels.iter().try_fold(0, |all, value| Some(all | qos_cases(value)?)),
        _ => None,
    };
    // An empty list may stand for an omitted field.
    cases.filter(|cases| *cases != 0)
}

fn retain_cases(value: &Value) -> Option<u32> {
    match value.as_str().map_or_else(|| value.to_string(), str::to_owned).as_str() {
        "true" | "1" => Some(RETAINED),
        "false" | "0" => Some(NOT_RETAINED),
        "all" => Some(ALL_CASES),
        _ => None,
    }
}

/// Converts EMQX's placeholders into the hub's variables. An unknown placeholder becomes a variable without a value.
fn with_variables(mut topic: &str, attributes: &Value) -> String {
    let mut converted = String::new();
    while let Some((before, rest)) = topic.split_once("${")
        && let Some((name, after)) = rest.split_once('}')
    {
        converted.push_str(&before.replace('%', "%{%}"));
        match (name, name.strip_prefix("client_attrs.")) {
            ("username", _) => converted.push_str("%u"),
            ("clientid", _) => converted.push_str("%c"),
            ("$", _) => converted.push('$'),
            (_, None) => converted.push_str("%{}"),
            (_, Some(attribute)) => match attributes[attribute].as_str() {
                // A variable would turn these levels into one, so that a deny rule would miss its topics.
                Some(levels) if levels.contains('/') && !levels.contains(['+', '#']) => {
                    converted.push_str(&levels.replace('%', "%{%}"));
                }
                _ => converted.extend(["%{", attribute, "}"]),
            },
        }
        topic = after;
    }
    converted + &topic.replace('%', "%{%}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::clients::auth_service::tests::credentials;

    fn decision(status: StatusCode, body: &[u8]) -> Result<Decision, String> {
        super::decision(status, body, &credentials(""))
    }

    fn of(response: &Value) -> Result<Decision, String> {
        decision(StatusCode::OK, response.to_string().as_bytes())
    }

    fn shown(rules: &[RuleRow]) -> Vec<(&str, bool)> {
        rules.iter().map(|rule| (rule.filter.as_str(), rule.allows)).collect()
    }

    #[test]
    fn only_an_explicit_result_accepts_a_client() {
        assert_eq!(decision(StatusCode::NO_CONTENT, b""), Ok(Decision::Allow(Allowed::default())));
        assert_eq!(decision(StatusCode::FORBIDDEN, br#"{"result":"allow"}"#), Ok(Decision::Deny));
        assert_eq!(of(&json!({ "result": "ignore" })), Ok(Decision::Deny));
        for status in
            [StatusCode::OK, StatusCode::FOUND, StatusCode::TOO_MANY_REQUESTS, StatusCode::BAD_GATEWAY]
        {
            assert!(!decision(status, b"<p>s3cret</p>").unwrap_err().contains("s3cret"));
        }
        let rule = |topic: &str| json!([{ "permission": "deny", "action": "all", "topic": topic }]);
        let large = json!({ "all": vec!["a".repeat(400); GRANT_BYTES_MAX / 800] });
        for acl in [json!("all"), json!([{ "action": "all", "topic": "a" }]), rule("a/#/b"), large] {
            assert!(of(&json!({ "result": "allow", "acl": acl })).is_err());
        }
    }

    #[test]
    fn fields_mean_what_they_mean_in_emqx() {
        let acl = json!([
            { "permission": "deny", "action": "publish", "topic": "lock", "topics": [] },
            { "permission": "allow", "action": "publish", "topic": "", "topics": ["a", "b"] },
        ]);
        let granted = |is_superuser: Value| {
            let response = json!({ "result": "allow", "is_superuser": is_superuser, "acl": acl });
            let Ok(Decision::Allow(found)) = of(&response) else { panic!() };
            found.grant.publish
        };
        assert_eq!(shown(&granted(json!(0))), [("lock", false), ("a", true), ("b", true)]);
        assert_eq!(shown(&granted(json!(1))), [("#", true)]);
        assert!(of(&json!({ "result": "allow", "expire_at": 1_654_254_601_000_u64 })).is_err());
    }

    #[test]
    fn an_attribute_can_have_several_levels() {
        let acl =
            json!([{ "permission": "deny", "action": "publish", "topic": "${client_attrs.site}/lock" }]);
        for (site, filter) in [("acme/%u", "acme/%{%}u/lock"), ("acme/+", "%{site}/lock")] {
            let response = json!({ "result": "allow", "acl": acl, "client_attrs": { "site": site } });
            let Ok(Decision::Allow(found)) = of(&response) else { panic!() };
            assert_eq!(shown(&found.grant.publish), [(filter, false)]);
        }
    }

    /// The cases in which an allow rule and a deny rule with this field apply to publishing.
    fn applying(name: &str, value: &Value) -> [u32; 2] {
        ["allow", "deny"].map(|permission| {
            let rule = json!({ "permission": permission, "action": "all", "topic": "t", name: value });
            let found = allowed(&json!({ "acl": [rule] }), &credentials("")).unwrap().grant;
            found.publish.first().map_or(0, |rule| ALL_CASES & !rule.except)
        })
    }

    #[test]
    fn conditions_are_evaluated_and_other_fields_are_ignored() {
        let rows = [
            ("qos", json!([0, 1]), 0b011_011),
            ("qos", json!("1,2"), 0b110_110),
            ("qos", json!(0), 0b001_001),
            ("qos", json!(["0", 1, 2]), ALL_CASES),
            ("retain", json!(true), RETAINED),
            ("retain", json!(0), NOT_RETAINED),
            ("retain", json!("all"), ALL_CASES),
            ("ipaddr", json!("192.0.2.0/24"), ALL_CASES),
            ("ipaddr", json!("10.0.0.1"), 0),
            ("username_re", json!("^a.n$"), ALL_CASES),
            ("clientid_re", json!("^ann"), 0),
            ("username", json!("ann"), ALL_CASES),
            ("id", json!(7), ALL_CASES),
            ("zone", Value::Null, ALL_CASES),
        ];
        for (name, value, cases) in rows {
            assert_eq!(applying(name, &value), [cases; 2], "{name} {value}");
        }
        let unknown = json!({
            "qos": [], "retain": "yes", "ipaddr": "office", "username_re": "(?=a)", "clientid": "other",
            "zone": "a", "listener": "tcp:default", "listener_re": ".*",
        });
        for (name, value) in unknown.as_object().unwrap() {
            assert_eq!(applying(name, value), [0, ALL_CASES], "{name}");
        }
    }

    #[test]
    fn the_retain_flag_does_not_limit_subscriptions() {
        let acl = json!([{ "permission": "deny", "action": "all", "topic": "t", "retain": true, "qos": 1 }]);
        let Ok(Decision::Allow(found)) = of(&json!({ "result": "allow", "acl": acl })) else { panic!() };
        assert_eq!((found.grant.publish[0].except, found.grant.subscribe[0].except), (0b101_111, 0b101));
    }

    #[test]
    fn an_acl_can_list_a_thousand_devices() {
        let topics: Vec<String> =
            (0..1000).map(|number| format!("tenants/acme/devices/{number:032}/#")).collect();
        assert!(of(&json!({ "result": "allow", "acl": { "all": topics } })).is_ok());
    }

    #[test]
    fn conditions_never_widen_permissions() {
        let acl = json!([
            { "permission": "allow", "action": "publish", "topic": "t/${clientid}/%u/${client_attrs.site}" },
            { "permission": "allow", "action": "all", "topic": "eq t/1/#", "qos": [0, 1, 2] },
            { "permission": "allow", "action": "all", "topic": "near", "zone": "inside" },
            { "permission": "deny", "action": "publish", "topic": "t/${zone}", "retain": true },
            { "permission": "deny", "action": "subscribe", "topic": "eq #" },
        ]);
        let Ok(Decision::Allow(found)) = of(&json!({ "result": "allow", "acl": acl })) else { panic!() };
        assert_eq!(shown(&found.grant.publish), [("t/%c/%{%}u/%{site}", true), ("t/%{}", false)]);
        assert_eq!(shown(&found.grant.subscribe), [("t/1/#", true)]);
        assert_eq!((found.skipped_rules, found.grant.is_complete), (1, false));

        let lists = json!({ "result": "allow", "acl": { "pub": ["a/${username}"], "sub": ["b"] } });
        let Ok(Decision::Allow(found)) = of(&lists) else { panic!() };
        assert_eq!((shown(&found.grant.publish), found.grant.is_complete), (vec![("a/%u", true)], true));
    }
}
