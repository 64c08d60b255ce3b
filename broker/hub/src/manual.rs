//! Compares the generated tables in `docs/reference/permissions.md` with the declarations in the code. Tests call it.
//!
//! Each table stands between `<!-- routes: NAME -->` and `<!-- end -->`. With the environment variable
//! `FLEETLINE_WRITE_MANUAL`, the tests write the tables instead.

use std::path::Path;

use fleetline_access::route::{Auth, Route, Scope};
use fleetline_access::{Action, Rule};

/// Compares the table of these routes.
///
/// # Panics
/// If the manual differs, or has no such table.
pub fn check_routes<'a>(name: &str, routes: impl IntoIterator<Item = &'a Route>) {
    let row = |route: &Route| {
        check_scope(route);
        let permission = match (route.auth, route.scope) {
            (Auth::Public, _) => "anyone".to_owned(),
            (Auth::Handler(credential), _) => credential.to_owned(),
            (Auth::Action(action), Scope::Path) if !route.path.contains("{device}") => permission(action, ""),
            (Auth::Action(action), Scope::AnyDevice) => permission(action, "any device"),
            (Auth::Action(action), Scope::Stream) => permission(action, "the stream"),
            (Auth::Action(action), Scope::AnyStream) => permission(action, "any stream"),
            (Auth::Action(action), _) => permission(action, "the device"),
        };
        let audit = route.audit.map_or("", |audited| audited.action);
        let request = format!("{} `{}`", route.method, route.documented_path());
        [request, route.summary.to_owned(), permission, audit.to_owned()]
    };
    check_table(name, ["Request", "Description", "Permission", "Audited as"], routes.into_iter().map(row));
}

/// The lists of effective permissions and of gains would otherwise omit the route's action for a limited policy.
fn check_scope(route: &Route) {
    let Auth::Action(action) = route.auth else { return };
    let is_known = match route.scope {
        Scope::Path if !route.path.contains("{device}") => true,
        Scope::Stream | Scope::AnyStream => action.applies_to_streams(),
        _ => action.applies_to_devices(),
    };
    assert!(
        is_known,
        "add {action:?} to `applies_to_devices` or `applies_to_streams`, because of {}",
        route.path
    );
}

/// Describes who may perform an action. `scope` names the devices that a policy must cover, and is empty for all devices.
pub fn permission(action: Action, scope: &str) -> String {
    let rule = |rule: &Rule| {
        let rights = rule.rights.iter().map(|right| format!("`{}`", right.name()));
        let parts: Vec<String> = rights.chain(rule.names.iter().map(|name| format!("`{name}`"))).collect();
        if parts.is_empty() { "any policy".to_owned() } else { parts.join(" + ") }
    };
    let mut policies = action.rules().iter().map(rule).collect::<Vec<_>>().join(" or ");
    if !policies.is_empty() && !scope.is_empty() {
        policies = format!("{policies}, for {scope}");
    }
    let callers = [
        (action.is_allowed_for_device(), "the device itself"),
        (action.is_allowed_for_signed_url(), "a signed URL"),
        (!policies.is_empty(), policies.as_str()),
    ];
    callers.iter().filter(|(applies, _)| *applies).map(|(_, text)| *text).collect::<Vec<_>>().join("; or ")
}

/// Compares any table.
///
/// # Panics
/// If the manual differs, or has no such table.
pub fn check_table<const N: usize>(name: &str, headings: [&str; N], rows: impl Iterator<Item = [String; N]>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/permissions.md");
    let page = std::fs::read_to_string(&path).expect("the manual can be read");
    let begin = format!("<!-- routes: {name} -->\n");
    let (before, rest) = page.split_once(&begin).expect("the page has this table");
    let (found, after) = rest.split_once("<!-- end -->").expect("the table has an end");
    let rows: String = rows.map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    let table = format!("\n| {} |\n|{}\n{rows}\n", headings.join(" | "), "---|".repeat(N));
    if std::env::var_os("FLEETLINE_WRITE_MANUAL").is_some() {
        std::fs::write(&path, format!("{before}{begin}{table}<!-- end -->{after}"))
            .expect("the manual can be written");
        return;
    }
    assert_eq!(found, table, "FLEETLINE_WRITE_MANUAL=1 makes this test write the table");
}
