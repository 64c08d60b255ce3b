//! The import of Azure's routing configuration, and Azure's route tests.

use fleetline_types::TimestampMs;
use serde_json::{Value, json};

use crate::import::from_azure;
use crate::setting::Routing;
use crate::testing::{test_all, test_new};

fn azure_routing() -> Value {
    json!({
        "endpoints": {
            "serviceBusQueues": [{ "name": "orders", "connectionString": "Endpoint=sb://a/;SharedAccessKey=****;EntityPath=q" }],
            "serviceBusTopics": [],
            "eventHubs": [{ "name": "hot", "connectionString": "Endpoint=sb://a/;SharedAccessKey=****;EntityPath=alarms" }],
            "storageContainers": [{
                "name": "archive", "connectionString": "AccountName=a;AccountKey=****", "containerName": "[parameters('container')]",
                "encoding": "JSON", "batchFrequencyInSeconds": 100, "fileNameFormat": null,
            }],
        },
        "routes": [
            { "name": "jobs", "source": "DeviceJobLifecycleEvents", "condition": "true", "endpointNames": ["events"], "isEnabled": true },
            { "name": "hot", "source": "DeviceMessages", "condition": "level=\"critical\"", "endpointNames": ["Hot"], "isEnabled": true },
            { "name": "twins", "source": "TwinChangeEvents", "condition": null, "endpointNames": ["archive"], "isEnabled": false },
            { "name": "RouteToEventGrid", "source": "DeviceMessages", "condition": "true", "endpointNames": ["eventgrid"] },
        ],
        "enrichments": [{ "key": "site", "value": "$twin.tags.site", "endpointNames": ["events", "hot"] }],
        "fallbackRoute": { "name": "$fallback", "source": "DeviceMessages", "condition": "true", "endpointNames": ["events"], "isEnabled": false },
    })
}

#[test]
fn a_template_is_imported_with_a_note_for_every_change() {
    let template = json!({
        "parameters": { "container": { "defaultValue": "telemetry" } },
        "resources": [{ "type": "Microsoft.Devices/IotHubs", "properties": { "routing": azure_routing() } }],
    });
    let imported = from_azure(&template).unwrap();
    let expected = json!({
        "builtIn": "routed",
        "endpoints": {
            "orders": { "kind": "stream", "stream": "orders" },
            "hot": { "kind": "stream", "stream": "alarms" },
            "archive": { "kind": "files", "folder": "telemetry", "encoding": "json", "batchFrequencyInSeconds": 100 },
        },
        "routes": [
            { "name": "hot", "source": "DeviceMessages", "condition": "level=\"critical\"", "endpointNames": ["hot"], "isEnabled": true },
            { "name": "twins", "source": "TwinChangeEvents", "condition": "", "endpointNames": ["archive"], "isEnabled": false },
        ],
        "enrichments": [{ "key": "site", "value": "$twin.tags.site", "endpointNames": ["events", "hot"] }],
        "fallbackRoute": { "isEnabled": false, "condition": "true" },
    });
    assert_eq!(imported.setting, expected);
    assert_eq!(imported.streams, ["alarms", "orders"]);
    for name in ["orders", "hot", "archive", "jobs", "RouteToEventGrid"] {
        assert!(imported.notes.iter().any(|note| note.contains(&format!("{name:?}"))), "{name}");
    }
}

#[test]
fn expressions_of_a_template_are_never_taken_for_values() {
    let import = |name: &str| {
        let container = json!({
            "name": "[variables('name')]",
            "containerName": "[parameters('withoutDefault')]",
            "connectionString": "[format('AccountName=a;AccountKey={0}', listKeys('a', '1').keys[0].value)]",
        });
        let route =
            json!({ "name": "r", "source": "DeviceMessages", "endpointNames": ["[variables('name')]"] });
        let routing = json!({ "endpoints": { "storageContainers": [container] }, "routes": [route] });
        let template = json!({
            "parameters": { "name": { "defaultValue": "archive" } },
            "variables": { "name": name },
            "resources": [{ "properties": { "routing": routing } }],
        });
        from_azure(&template)
    };
    let setting = import("[parameters('name')]").unwrap().setting;
    assert_eq!(setting["endpoints"], json!({ "archive": { "kind": "files", "folder": "archive" } }));
    assert_eq!(setting["routes"][0]["endpointNames"], json!(["archive"]));
    for (expression, cause) in [
        ("[concat('a', uniqueString('b'))]", "only Azure knows uniqueString"),
        ("[variables('name')]", "name is defined in terms of itself"),
        ("[parameters('other')]", "parameter other has no defaultValue"),
        ("[string(createArray(reference('a')))]", "only Azure knows reference"),
        ("[if(equals(createObject('a', reference('a')).a, 'x'), 'b', 'c')]", "only Azure knows reference"),
    ] {
        let error = import(expression).unwrap_err();
        assert!(error.contains(cause) && error.contains("az iot hub show"), "{error}");
    }
}

fn hub(routing: &Value) -> Value {
    json!({ "type": "Microsoft.Devices/IotHubs", "properties": { "routing": routing } })
}

#[test]
fn modules_loops_and_functions_of_a_template_are_evaluated() {
    let route = json!({
        "name": "[format('{0}-{1}', variables('prefix'), copyIndex('routes', 1))]",
        "source": "DeviceMessages",
        "condition": "[format('site = ''{0}''', parameters('sites')[copyIndex('routes')])]",
        "endpointNames": ["[variables('prefix')]"],
        "IsEnabled": "false",
    });
    let routing = json!({
        "endpoints": {
            "eventHubs": "[createArray(createObject('name', variables('prefix'), 'connectionString', listKeys('a').key))]",
        },
        "copy": [{ "name": "routes", "count": "[length(parameters('sites'))]", "input": route }],
    });
    let mut unused = hub(&azure_routing());
    unused["condition"] = "[empty(variables('prefix'))]".into();
    let module = json!({
        "expressionEvaluationOptions": { "scope": "inner" },
        "parameters": { "project": { "value": "[variables('prefix')]" }, "sites": { "value": ["a", "b"] } },
        "template": {
            "parameters": { "project": { "type": "string" }, "sites": { "type": "array" } },
            "variables": { "prefix": "[toLower(parameters('project'))]" },
            "resources": { "hub": hub(&routing) },
        },
    });
    let template = json!({
        "variables": { "prefix": "Plant" },
        "resources": [unused, { "type": "Microsoft.Resources/deployments", "properties": module }],
    });
    let imported = from_azure(&template).unwrap();
    let expected = |name: &str, condition: &str| json!({ "name": name, "source": "DeviceMessages", "condition": condition, "endpointNames": ["plant"], "isEnabled": false });
    assert_eq!(
        imported.setting["routes"],
        json!([expected("plant-1", "site = 'a'"), expected("plant-2", "site = 'b'")])
    );
    assert_eq!(imported.streams, ["plant"]);
}

#[test]
fn a_hub_without_routes_keeps_its_built_in_endpoint() {
    for routing in [json!({ "routes": [] }), json!({ "routes": [], "fallbackRoute": null })] {
        assert_eq!(from_azure(&routing).unwrap().setting["fallbackRoute"]["isEnabled"], true);
    }
    let disabled = json!({ "routes": [], "fallbackRoute": { "isEnabled": false } });
    assert_eq!(from_azure(&disabled).unwrap().setting["fallbackRoute"]["isEnabled"], false);
}

#[test]
fn a_missing_fallback_route_is_disabled_beside_routes() {
    let route = json!({ "name": "r", "source": "DeviceMessages", "condition": "true", "endpointNames": ["events"], "isEnabled": true });
    let imported = from_azure(&json!({ "routes": [route] })).unwrap();
    assert_eq!(imported.setting["fallbackRoute"]["isEnabled"], false);
    assert!(imported.notes[0].starts_with("The fallback route is disabled"), "{:?}", imported.notes);
}

#[test]
fn only_endpoints_of_the_same_event_hub_share_a_stream() {
    let endpoints = json!({
        "eventHubs": [
            { "name": "east", "endpointUri": "sb://east.example", "entityPath": "Alarms" },
            { "name": "west", "connectionString": "Endpoint=sb://west.example/;EntityPath=alarms" },
            { "name": "again", "connectionString": "Endpoint=sb://East.example:5671/;EntityPath=alarms" },
            { "name": "hidden", "endpointUri": "[parameters('uri')]", "entityPath": "alarms" },
        ],
        "serviceBusQueues": [{ "name": "alarms" }],
    });
    let setting = from_azure(&json!({ "endpoints": endpoints, "routes": [] })).unwrap().setting;
    let streams =
        ["east", "west", "again", "hidden", "alarms"].map(|name| &setting["endpoints"][name]["stream"]);
    assert_eq!(streams, ["alarms", "west", "alarms", "hidden", "alarms-2"]);
}

#[test]
fn conditions_are_translated_and_their_differences_are_noted() {
    let mut routing = azure_routing();
    routing["routes"][1]["condition"] = "$body.sensor-1 <> 5".into();
    let imported = from_azure(&routing).unwrap();
    assert_eq!(imported.setting["routes"][0]["condition"], "$body.[[sensor-1]] <> 5");
    for start in
        ["The condition of the route \"hot\" became", "Check the condition of the route \"hot\". Here, <>"]
    {
        assert!(imported.notes.iter().any(|note| note.starts_with(start)), "{:?}", imported.notes);
    }
}

#[test]
fn an_import_names_what_is_wrong() {
    let mut routing = azure_routing();
    routing["routes"][1]["condition"] = "level = ".into();
    let error = from_azure(&routing).unwrap_err();
    assert!(error.starts_with("route \"hot\": condition: line 1, column 9"), "{error}");
    assert!(from_azure(&json!([])).unwrap_err().contains("no routing configuration"));
    let two = json!([{ "routing": routing }, { "routing": routing }]);
    assert!(from_azure(&two).unwrap_err().contains("of 2 hubs"));
    let unknown = json!({ "resources": [hub(&json!({ "routes": "[parameters('routes')]" }))] });
    assert!(from_azure(&unknown).unwrap_err().starts_with("routes can't be evaluated here"));
}

#[test]
fn testall_lists_the_matching_routes_or_the_fallback_route() {
    let routing: Routing = serde_json::from_value(json!({
        "builtIn": "routed",
        "routes": [
            { "name": "hot", "condition": "$body.t > 80 AND $twin.tags.site = level", "endpointNames": ["e"] },
            { "name": "twins", "source": "TwinChangeEvents", "endpointNames": ["e"] },
        ],
    }))
    .unwrap();
    let matched = |body: &str| -> Vec<Value> {
        let message = json!({ "body": body, "appProperties": { "level": "b" }, "systemProperties": null });
        let request = json!({ "routingSource": "DeviceMessages", "message": message, "twin": { "tags": { "site": "b" } } });
        let response = test_all(&routing, request.to_string().as_bytes(), TimestampMs(0)).unwrap();
        response["routes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|route| route["properties"]["name"].clone())
            .collect()
    };
    assert_eq!(matched(r#"{"t":81}"#), ["hot"]);
    assert_eq!(matched(r#"{"t":80}"#), ["$fallback"]);
    assert!(test_all(&routing, b"{", TimestampMs(0)).is_err());
}

#[test]
fn names_in_conditions_are_read_as_in_azure() {
    let body = json!({ "lwm2m": { "3303": { "0": { "5700": { "value": 21 } } } }, "sensor-1": 9, "n": 9 });
    let twin = json!({ "tags": { "company": "north", "site": "a", "Site": "b", "list": [{ "id": 1 }] } });
    for (condition, expected) in [
        ("IS_DEFINED($body.lwm2m.3303.0.5700.value)", "true"),
        ("$body.sensor-1 > 5 AND $body.n-1 = 8", "true"),
        ("$twin.Tags.Company = 'north' AND $twin.tags.List[0].ID = 1", "true"),
        ("$twin.tags.site = 'a' AND $twin.tags.Site = 'b'", "true"),
        ("$body.N = 9 OR $body.type <> 'x' OR $body.type = null", "false"),
    ] {
        let request =
            json!({ "route": { "condition": condition }, "message": { "body": body }, "twin": twin });
        let response = test_new(request.to_string().as_bytes(), TimestampMs(0)).unwrap();
        assert_eq!(response, json!({ "result": expected }), "{condition}");
    }
}

#[test]
fn testnew_evaluates_a_route_or_locates_its_mistake() {
    let test = |route: Value, system: Value| {
        let request = json!({ "route": route, "message": { "systemProperties": system } });
        test_new(request.to_string().as_bytes(), TimestampMs(0)).unwrap()
    };
    let of_pump = json!({ "condition": "$connectionDeviceId = 'pump'" });
    assert_eq!(test(of_pump.clone(), json!({ "connectionDeviceId": "pump" })), json!({ "result": "true" }));
    assert_eq!(test(of_pump, json!({})), json!({ "result": "false" }));
    let on_topic =
        json!({ "source": "Topics", "filter": "a/+", "condition": "$topic[1] = 'b' AND $qos = 1" });
    assert_eq!(test(on_topic.clone(), json!({ "topic": "a/b", "qos": "1" }))["result"], "true");
    assert_eq!(test(on_topic, json!({ "topic": "c/b", "qos": "1" }))["result"], "false");
    let invalid = test(json!({ "condition": "a = 1 AND\nb ==" }), json!({}));
    assert_eq!(invalid["result"], "undefined");
    assert_eq!(
        invalid["details"]["compilationErrors"][0]["location"]["start"],
        json!({ "line": 2, "column": 4 })
    );
}
