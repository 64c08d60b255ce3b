// One device: its health, alarms, history, position, identity and twin.

import * as api from "../api.js";
import { append, empty, fill, h, icon, panel, problem, segments, setText } from "../dom.js";
import { hasMembers, parseExactly } from "../exact-json.js";
import { date } from "../format.js";
import { deviceSource } from "../history.js";
import { worldMap } from "../map.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { actions, patchTags } from "./act.js";
import { against, mergePatch, plain, tree } from "../tree.js";
import { button } from "../widgets.js";
import { runList } from "../workflows/run-list.js";
import { deviceAlarms } from "./alarms.js";
import { commandOutcomes, waitingCommands } from "./device-commands.js";
import { connectionTimeline, healthPanel } from "./device-health.js";
import { stateBadge } from "./devices.js";
import { historyPanels } from "./history.js";

const REFRESH_MS = 4000;

function identityPanel(answer) {
  const { identity } = answer;
  const facts = [
    identity.node !== null && ["Node", identity.node],
    ["Partition", answer.partition],
    ["Authentication", identity.auth],
    ["Queued messages", identity.commands],
    identity.model && ["Model", h("code", null, identity.model)],
    identity.installedUpdate && ["Installed update", identity.installedUpdate],
    identity.hasImportedToken && ["hawkBit token", "imported"],
    identity.created && ["Registered", date(identity.created)],
    identity.statusReason && ["Status reason", identity.statusReason],
    identity.scope && ["Scope", h("code", null, identity.scope)],
    ["Generation", h("code", null, identity.generation)],
    identity.subscriptions.length > 0 && ["Subscriptions", identity.subscriptions.map((filter) => h("div", null, h("code", null, filter)))],
  ].filter(Boolean);
  const modules = answer.modules.length > 0 && h("div", { class: "pad" }, h("h3", null, "Modules"), answer.modules.map((module) =>
    h("p", null, module.module, " ", stateBadge(module))));
  return panel("Identity", null, h("div", { class: "pad" }, h("dl", { class: "facts" }, facts.map(([name, item]) => h("div", null, h("dt", null, name), h("dd", null, item))))), modules);
}

/** `part`: `desired` or `tags`. */
function editor(id, twin, part, done, cancel) {
  const before = plain(twin[part]);
  const text = h("textarea", { spellcheck: "false", "aria-label": part === "tags" ? "Tags" : "Desired properties", value: JSON.stringify(before, null, 2) });
  const said = h("div", { role: "status" });
  const apply = h("button", { type: "submit", class: "main-action" }, icon("check", "small"), "Apply");
  const form = h("form", { class: "editor", onsubmit: submit }, text, said, h("div", { class: "row" }, apply, h("button", { type: "button", onclick: cancel }, "Cancel"),
    h("span", { class: "note" }, "Properties that you delete here are removed from the twin.")));
  async function submit(event) {
    event.preventDefault();
    let after;
    try {
      after = parseExactly(text.value);
      if (!hasMembers(after) || Array.isArray(after)) throw new Error("Enter a JSON object.");
    } catch (error) {
      fill(said, problem(error));
      return;
    }
    const patch = mergePatch(before, after);
    if (Object.keys(patch).length === 0) {
      cancel();
      return;
    }
    apply.disabled = true;
    try {
      const path = `devices/${encodeURIComponent(id)}`;
      if (part === "desired") done(await api.patch(`${path}/twin`, { desired: patch, version: twin.version }));
      else done((await patchTags(id, before, patch).then(() => api.get(path))).twin);
    } catch (error) {
      fill(said, problem(error.status === 412 ? "The twin has changed since you opened it. Cancel, check the new values, and try again." : error));
    } finally {
      apply.disabled = false;
    }
  }
  return form;
}

function twinPanel(id) {
  let twin = null, mayChange = false, shown = "desired", editing = false;
  const body = h("div", { class: "pad" });
  const edit = h("button", { type: "button", class: "quiet", onclick: () => { editing = true; draw(); } }, icon("edit", "small"), "Edit");
  const tabs = segments("Part of the twin", [["desired", "Desired"], ["reported", "Reported"], ["tags", "Tags"]], shown, (name) => { shown = name; editing = false; draw(); });
  const element = panel("Twin", [edit, tabs], body);
  function draw() {
    edit.hidden = !mayChange || shown === "reported" || editing;
    if (!twin) {
      fill(body, h("p", { class: "note" }, "You have no permission to read twins."));
      return;
    }
    if (editing) {
      fill(body, editor(id, twin, shown, (changed) => { twin = changed; editing = false; draw(); }, () => { editing = false; draw(); }));
      body.querySelector("textarea").focus();
      return;
    }
    const part = twin[shown];
    const marks = shown === "desired" ? against(twin.reported) : null;
    fill(body, tree(plain(part), part.$metadata, marks), part.$version !== undefined && h("p", { class: "note" }, `version ${part.$version}`));
  }
  function show(answer) {
    const isSame = JSON.stringify(answer.twin) === JSON.stringify(twin) && twin !== null;
    mayChange = answer.may.change;
    if (editing || isSame) return;
    twin = answer.twin;
    draw();
  }
  return { element, show };
}

/** The view. */
export function device(element, [id]) {
  const path = `devices/${encodeURIComponent(id)}`;
  const state = h("span"), label = h("span", { class: "note" });
  const head = h("div", { class: "device-head" },
    h("a", { class: "button square quiet", href: "#/devices", "aria-label": "All devices" }, icon("back")), h("h1", null, id), state, label);
  const twin = twinPanel(id), acts = actions(id, () => { look(); });
  const identity = h("div"), mapBox = h("section", { class: "panel mini-map", "aria-label": "Map", hidden: true });
  const runs = store.session.may.workflows ? runList({ device: id }) : null;
  const left = h("div"), right = h("div", null, mapBox, identity, acts.element, twin.element);
  const grid = h("div", { class: "device-grid" }, left, right);
  const page = h("div", { class: "page" }, head, grid);
  append(element, [page]);
  let map = null, isLeft = false;
  /** The panels that poll. They start once the device is known to exist. */
  let parts = null;

  const showPlace = () => {
    const place = store.places.get(id);
    if (!place || map) return;
    mapBox.hidden = false;
    map = worldMap(mapBox, { only: id });
    setText(label, place.label && place.label !== id ? place.label : "");
  };
  const off = store.on("places", showPlace);
  showPlace();

  async function look(signal) {
    const answer = await api.get(path, signal);
    fill(state, stateBadge(answer.identity));
    fill(identity, identityPanel(answer));
    acts.show(answer);
    twin.show(answer);
    return answer;
  }
  const stop = api.poll(REFRESH_MS, async (signal) => {
    try {
      const answer = await look(signal);
      if (!isLeft) parts ??= startParts(answer.may);
    } catch (error) {
      if (error.name === "AbortError") throw error;
      if (!parts) fill(page, head, problem(error));
      throw error;
    }
  });
  function startParts(may) {
    // An error may have replaced the grid.
    if (!grid.isConnected) fill(page, head, grid);
    const health = healthPanel(id);
    const waiting = may.send ? [waitingCommands(id, may.withdraw)] : [];
    if (!may.telemetry) {
      fill(left, health.element, waiting[0]?.element, runs?.element, panel("History", null, empty("overview", "No permission", "You have no permission to read telemetry.")));
      return [health, ...waiting];
    }
    const alarms = deviceAlarms(id), timeline = connectionTimeline(id), commands = commandOutcomes(id);
    const onRange = (range) => [timeline, commands].forEach((part) => part.show(range));
    const compare = button("Compare", () => router.go(`#/compare?${new URLSearchParams([["device", id], ...router.query()])}`), "quiet");
    const history = historyPanels(deviceSource(id), { onRange, onRecords: placeFrom, tools: compare });
    fill(left, health.element, alarms.element, history.charts, timeline.element, waiting[0]?.element, commands.element, runs?.element, history.messages);
    return [health, alarms, timeline, ...waiting, commands, history];
  }
  /** Puts the device on the map out of its records, when no live feed does. */
  function placeFrom(list) {
    if (store.places.has(id)) return;
    const number = (body, ...names) => names.map((name) => body[name]).find((item) => typeof item === "number") ?? null;
    const rows = list.filter((record) => record.kind === "json" && record.body && typeof record.body === "object").reverse().map(({ body, at }) =>
      [id, number(body, "latitude", "lat"), number(body, "longitude", "lon"), number(body, "heading", "track", "true_track"), number(body, "altitude", "alt"), number(body, "speed", "velocity"), at, null]);
    for (const one of rows) if (one[1] !== null && one[2] !== null) store.takePositions([one]);
  }
  return { title: id, leave: () => { isLeft = true; stop(); off(); map?.destroy(); parts?.forEach((part) => part.leave()); runs?.leave(); } };
}
