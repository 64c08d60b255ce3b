//! The console's routes: each refuses a caller without its permission, and the manual lists them all.

use fleetline_access::policy::default_policies;
use fleetline_access::route::Auth;
use fleetline_access::{Principal, Resource};
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::manual::check_routes;

use crate::integration::world::World;

#[tokio::test]
async fn the_manual_has_all_routes() {
    let world = World::new();
    world.add_device("x");
    let routes = world.console.routes();
    for route in &routes {
        let target = route.path.replace("{device}", "x").replace("{group}", "g").replace('*', "");
        let ask = async |token: Option<&str>| {
            world.send(route.method.parse().unwrap(), &target, token, "{}", "10.1.2.3").await.status.as_u16()
        };
        assert_eq!(ask(None).await == 401, route.auth != Auth::Public, "{target}");
        let Auth::Action(action) = route.auth else { continue };
        for (name, policy) in default_policies(String::new) {
            let status = ask(Some(&world.token(&name))).await;
            let is_allowed = Principal::of_policy(&name, &policy).may(action, Resource::Hub);
            assert!(status != 401 && (status != 403) == is_allowed, "{target} by {name}: {status}");
        }
    }
    check_routes("console", routes);
}
