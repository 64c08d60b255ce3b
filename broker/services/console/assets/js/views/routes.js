// Message routes: their live counts, and a form that tests a route on stored messages before it is saved.

import { confirmDialog, formDialog } from "../dialog.js";
import { append, empty, fill, h, panel, problem } from "../dom.js";
import { count } from "../format.js";
import * as hub from "../hub.js";
import * as settings from "../hub-settings.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { badge, button, dataTable, detailHeading, facts, labeled, link, loadInto, note, plural, select, textInput } from "../widgets.js";
import { REFRESH_MS, endpointTable, missingNodes, routingStatus } from "./endpoints.js";

const SOURCES = ["DeviceMessages", "TwinChangeEvents", "DeviceLifecycleEvents", "DeviceConnectionStateEvents", "Topics", "Stream", "AlarmEvents"];
/** @type {[string, string][]} */
const FORMATS = [["", "JSON"], ["cbor", "CBOR"], ["gzip", "JSON in gzip"], ["sparkplug", "Sparkplug B"]];
const TEST_AGE_MS = 3_600_000;

/** @typedef {Record<string, any>} Route A route of the setting `routing`, or its entry in `GET /routing/status`. */

/** @param {Route} route */
const state = (route) => (route.isEnabled === false ? badge("", "disabled") : badge("good", "enabled"));
/** @param {Route} route */
const endpointLinks = (route) => route.endpointNames.map((/** @type {string} */ name, /** @type {number} */ index) => [index > 0 && ", ", link("endpoints", name)]);

/**
 * The setting with a route added, replaced or removed.
 * @param {Record<string, any> | null} routing
 * @param {string | null} name The route to replace, or null to add a route.
 * @param {Route | null} route Null removes the route.
 */
function withRoute(routing, name, route) {
  /** @type {Route[]} */
  const all = routing?.routes ?? [];
  const changed = name === null ? [...all, route] : all.map((other) => (other.name === name ? route : other));
  return { ...routing, routes: changed.filter(Boolean) };
}

/**
 * Runs one route over the stored messages, and describes the result.
 * @param {Record<string, any> | null} routing
 * @param {Route} route
 */
async function testResult(routing, route) {
  const result = await hub.call("POST", "routing/test", { routing: { ...routing, routes: [{ ...route, isEnabled: true }] }, sinceMs: TEST_AGE_MS });
  const counts = result.routes.find((/** @type {Route} */ other) => other.name === route.name);
  const samples = result.endpoints.find((/** @type {{name: string}} */ other) => other.name === route.endpointNames[0])?.samples ?? [];
  return [
    h("p", { role: "status" }, `${count(counts?.matched ?? 0)} of ${plural(result.records, "record")} matched, with ${plural(counts?.errors ?? 0, "error")}.`,
      !result.isComplete && " The test stopped at its limit."),
    samples.map((/** @type {Record<string, any>} */ sample) => h("p", null, h("code", null, JSON.stringify(sample.message)), sample.defect && badge("bad", sample.defect))),
  ];
}

/**
 * Opens the form for a route.
 * @param {import("../hub-settings.js").Stored} stored
 * @param {Route | null} route Null creates a route.
 * @param {() => unknown} onSaved
 */
function edit(stored, route, onSaved) {
  const input = (/** @type {string} */ field, required = false) => textInput({ value: route?.[field] ?? "", required });
  const name = input("name", true);
  name.readOnly = route !== null;
  const source = select(SOURCES.map((value) => [value, value]), route?.source);
  const format = select(FORMATS, route?.decode ?? "");
  const texts = { filter: input("filter"), stream: input("stream"), condition: input("condition"), each: input("each"), select: input("select"), window: input("window"), groupBy: input("groupBy"), time: input("time") };
  const endpoints = textInput({ value: route?.endpointNames.join(", ") ?? "", required: true });
  const ofSource = h("div");
  const showSource = () => fill(ofSource, source.value === "Topics" && labeled("Topic filter", texts.filter), source.value === "Stream" && labeled("Stream", texts.stream));
  source.addEventListener("change", showSource);
  showSource();
  const entered = () => ({
    ...route,
    name: name.value.trim(),
    source: source.value,
    decode: format.value || undefined,
    // A field that is empty, or that belongs to another source, is left out.
    ...Object.fromEntries(Object.entries(texts).map(([field, text]) => [field, (text.isConnected && text.value.trim()) || undefined])),
    endpointNames: endpoints.value.split(",").map((part) => part.trim()).filter(Boolean),
  });
  const result = h("div");
  const test = async () => {
    fill(result, note("Testing…"));
    fill(result, await testResult(stored.value, entered()).catch(problem));
  };
  const known = Object.keys(stored.value?.endpoints ?? {}).join(", ") || "none yet";
  formDialog({
    title: route ? `Edit ${route.name}` : "Add a route",
    content: [
      labeled("Name", name), labeled("Source", source), ofSource, labeled("Body format", format),
      labeled("Condition", texts.condition, "Such as `$body.temp > 80`. If it is empty, every message matches."),
      labeled("For each", texts.each, "Optional. An array such as `$body.readings`, or a path such as `$body.values.*`. Each of its values is `$item`."),
      labeled("Select", texts.select, "Optional. The fields that replace the body, such as `$body.temp AS celsius`."),
      labeled("Window", texts.window, "Optional. A length from `10s` to `1h`. Each sender then has one output per window, with aggregates such as `AVG($body.temp) AS temp`."),
      labeled("Group by", texts.groupBy, "Optional. Values that divide each sender's window, such as `$item.name`."),
      labeled("Time", texts.time, "Optional. The time that windows follow, such as `$body.time`, or `device` for the creation time of a message."),
      labeled("Endpoints", endpoints, `Separated by commas. The hub's endpoints: ${known}.`),
      store.session.may.testRoutes && h("div", null, button("Test on the last hour", test)), result,
    ],
    action: "Save",
    run: () => settings.write("routing", withRoute(stored.value, route?.name ?? null, entered()), stored.etag).then(onSaved),
  });
}

/** @param {Route[]} all */
function routeTable(all) {
  if (all.length === 0) return empty("out", "No routes", "A route sends selected messages to webhooks, databases, files, streams or MQTT topics.");
  return dataTable("Routes", all, [
    ["Route", (one) => link("routes", one.name), "wraps"],
    ["Source", (one) => one.source, "only-wide"],
    ["Endpoints", endpointLinks, "wraps"],
    ["State", state, "only-wide"],
    ["Matched", (one) => count(one.matched), "num"],
    ["Errors", (one) => count(one.errors), "num"],
  ]);
}

/**
 * The page `#/routes`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function routes(element) {
  const [list, targets, error] = [h("div"), h("div"), h("div")];
  const loader = loadInto(list, routingStatus, (status) => {
    fill(targets, status.endpoints.length > 0 && panel("Endpoints", null, endpointTable(status.endpoints)));
    return [routeTable(status.routes), missingNodes(status)];
  }, REFRESH_MS);
  const add = () => settings.read("routing").then((stored) => edit(stored, null, loader.refresh), (failure) => fill(error, problem(failure)));
  append(element, [h("div", { class: "page" }, panel("Routes", store.session.may.changeSettings && button("Add route", add, "main-action"), error, list), targets)]);
  return loader;
}

/**
 * @param {import("../hub-settings.js").Stored} stored
 * @param {string} name
 * @param {() => Promise<void>} refresh
 */
function definition(stored, name, refresh) {
  const found = stored.value?.routes?.find((/** @type {Route} */ other) => other.name === name);
  if (!found) return null;
  const save = (/** @type {Route | null} */ changed) => settings.write("routing", withRoute(stored.value, name, changed), stored.etag);
  const isEnabled = found.isEnabled !== false;
  const action = isEnabled ? "Disable" : "Enable";
  const toggle = () => formDialog({
    title: `${action} ${name}?`,
    content: h("p", null, "The change applies to new messages."),
    action,
    run: () => save({ ...found, isEnabled: !isEnabled }).then(refresh),
  });
  const remove = () => confirmDialog(`Delete the route ${name}?`, "Its endpoints remain, but they get no more messages from this route.", "Delete", () =>
    save(null).then(() => router.go("#/routes")));
  const tools = store.session.may.changeSettings && [button("Edit", () => edit(stored, found, refresh)), button(action, toggle), button("Delete", remove, "danger")];
  const code = (/** @type {string} */ text) => (text ? h("code", null, text) : "–");
  return panel("Definition", tools, h("div", { class: "pad" }, facts([
    found.source === "Topics" && ["Topic filter", code(found.filter)],
    found.source === "Stream" && ["Stream", link("streams", found.stream)],
    found.decode && ["Body format", code(found.decode)],
    ["Condition", code(found.condition)],
    ["For each", code(found.each)],
    ["Select", code(found.select)],
    found.window && ["Window", code(found.window)],
    found.groupBy && ["Group by", code(found.groupBy)],
    found.time && ["Time", code(found.time)],
  ])));
}

/**
 * The page `#/routes/NAME`.
 * @param {HTMLElement} element
 * @param {string[]} parameters
 * @returns {import("../widgets.js").View}
 */
export function route(element, [name]) {
  const [counts, rules] = [h("div"), h("div")];
  const loaders = [loadInto(counts, routingStatus, (status) => {
    const found = status.routes.find((other) => other.name === name);
    if (!found) return empty("out", "No such route");
    return panel("Route", null, h("div", { class: "pad" }, facts([
      ["Source", found.source], ["Endpoints", endpointLinks(found)], ["State", state(found)], ["Matched", count(found.matched)], ["Errors", count(found.errors)],
    ])), note("The counts begin when a node starts. An error is a message on which the route's expressions failed."));
  }, REFRESH_MS)];
  const refresh = async () => { await Promise.all(loaders.map((loader) => loader.refresh())); };
  // The setting contains secrets, so it is read only when it is needed.
  if (store.session.may.settings) loaders.push(loadInto(rules, () => settings.read("routing"), (stored) => definition(stored, name, refresh)));
  append(element, [h("div", { class: "page" }, detailHeading("routes", name), counts, rules)]);
  return { title: name, leave: () => loaders.forEach((loader) => loader.leave()) };
}
