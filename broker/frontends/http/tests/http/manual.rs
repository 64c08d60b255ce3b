//! The tables of routes and actions in the manual.

use std::collections::BTreeSet;

use fleetline_access::Action;
use fleetline_http_front::{ConsumerGroupsApi, HttpMount, HubFileApi, NodeQueries, StreamsApi, routes};
use fleetline_hub::manual::{check_routes, check_table};
use fleetline_runtime::losses::LossReport;
use fleetline_settings::actions::ACTIONS;

use crate::integration::world::World;

#[tokio::test]
async fn the_manual_has_all_routes() {
    let world = World::new();
    let node_queries = NodeQueries::new(world.hub.node(1));
    let streams = StreamsApi::new(world.hub.node(1), world.discards());
    let groups = ConsumerGroupsApi::new(world.hub.node(1));
    let losses = LossReport::new(world.hub.node(1), Default::default());
    let hub_file = HubFileApi::new(world.hub.node(1), Vec::new(), world.discards(), Default::default());
    check_routes(
        "hub",
        routes()
            .into_iter()
            .chain(node_queries.routes())
            .chain(streams.routes())
            .chain(groups.routes())
            .chain(losses.routes())
            .chain(hub_file.routes()),
    );
}

/// A function app can hide a path that isn't reserved, and the list of reserved paths can't grow. The manual has the routes of all
/// services. Add a line to `routes_outside_hub.txt` only if another product's clients dictate the path.
#[test]
fn new_routes_are_below_hub() {
    let manual = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/reference/permissions.md"
    ))
    .unwrap();
    let cells = manual.lines().filter_map(|line| line.strip_prefix("| ")?.split_once("` | "));
    let routes = cells.filter_map(|(request, _)| request.split_once(" `/"));
    let outside: BTreeSet<String> = routes
        .filter(|(method, _)| *method == "any" || method.bytes().all(|byte| byte.is_ascii_uppercase()))
        .filter(|(_, path)| !path.starts_with("hub/") && !path.starts_with("console/"))
        .map(|(method, path)| format!("{method} /{path}"))
        .collect();
    let allowed: BTreeSet<String> =
        include_str!("routes_outside_hub.txt").lines().map(str::to_owned).collect();
    let different: Vec<_> = outside.symmetric_difference(&allowed).collect();
    assert!(
        different.is_empty(),
        "new routes belong below /hub/, and existing routes must stay: {different:?}"
    );
}

/// A policy can name exactly the actions that are enforced.
#[test]
fn the_manual_has_all_actions() {
    let names = Action::ALL.iter().flat_map(|action| action.rules()).flat_map(|rule| rule.names);
    let enforced: BTreeSet<&str> = names.copied().filter(|name| *name != "unsupported").collect();
    assert_eq!(enforced, ACTIONS.iter().map(|(name, _)| *name).collect());
    let rows = ACTIONS.iter().map(|(name, meaning)| [format!("`{name}`"), (*meaning).to_owned()]);
    check_table("actions", ["Action", "Allows you to"], rows);
}
