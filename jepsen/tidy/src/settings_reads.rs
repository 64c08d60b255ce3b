//! Product code confirms settings and checks credentials only through `broker/hub/src/confirmed.rs`.
//!
//! The underlying functions accept settings of any age, so calling them directly would
//! bring back the forgotten confirmation.

use crate::Problem;

/// Texts that bypass the confirmed types.
const BYPASSES: [&str; 15] = [
    ".refresh_settings()",
    ".sync_settings()",
    " authenticate_service(",
    " verify_service(",
    " verify_for_path(",
    " verify_key(",
    " policy_with_key(",
    " device_login(",
    "oidc::validate",
    "console_token::verify",
    "login::authenticate_service",
    "login::verify_service",
    "login::verify_for_path",
    "login::verify_key",
    "login::device_login",
];

/// The definitions and implementations of those functions.
const HOMES: [&str; 4] = [
    "broker/access/",
    "broker/hub/src/confirmed.rs",
    "broker/hub/src/memory/",
    "broker/node/src/hub/forwarding.rs",
];

/// Reports each bypass in the Rust file at `path`, apart from its tests.
pub fn check(path: &str, text: &str) -> Vec<Problem> {
    let is_exempt = HOMES.iter().any(|home| path.starts_with(home)) || path.contains("/tests");
    if !path.starts_with("broker/") || is_exempt {
        return Vec::new();
    }
    let lines = (1..).zip(text.lines()).take_while(|(_, line)| *line != "mod tests {");
    let lines = lines.filter(|(_, line)| !line.trim_start().starts_with("//"));
    let problem = |(number, line): (usize, &str)| {
        let bypass = BYPASSES.iter().find(|bypass| line.contains(**bypass))?;
        // An AMQP attach can't wait for the lease. It finds the device's token first, and then checks whether that token needs it.
        if path.starts_with("broker/frontends/amqp/") && bypass.contains("device_login") {
            return None;
        }
        Some(Problem::new(
            path,
            number,
            format!("instead of `{}`, use `fleetline_hub::confirmed`", bypass.trim()),
        ))
    };
    lines.filter_map(problem).collect()
}

#[test]
fn only_unconfirmed_calls_in_product_code_are_reported() {
    let text = "let a = verify_key(&s);\nlet b = s.verify_key();\nhub.sync_settings();\nmod tests {\nhub.sync_settings();";
    let lines = |path| check(path, text).iter().map(|problem| problem.line).collect::<Vec<_>>();
    assert_eq!(lines("broker/frontends/kafka/src/sasl_login.rs"), [1, 3]);
    assert!(lines("broker/access/src/login.rs").is_empty());
}
