//! The tables of routes and actions in the manual.

use std::collections::BTreeSet;

use fleetline_access::Action;
use fleetline_http_front::{ConsumerGroupsApi, HttpMount, HubFileApi, NodeQueries, StreamsApi, routes};
use fleetline_hub::manual::{check_routes, check_table};
use fleetline_settings::actions::ACTIONS;

use crate::integration::world::World;

#[tokio::test]
async fn the_manual_has_all_routes() {
    let world = World::new();
    let node_queries = NodeQueries::new(world.hub.node(1));
    let streams = StreamsApi::new(world.hub.node(1));
    let groups = ConsumerGroupsApi::new(world.hub.node(1));
    let hub_file = HubFileApi::new(world.hub.node(1), Vec::new());
    check_routes(
        "hub",
        routes()
            .into_iter()
            .chain(node_queries.routes())
            .chain(streams.routes())
            .chain(groups.routes())
            .chain(hub_file.routes()),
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
