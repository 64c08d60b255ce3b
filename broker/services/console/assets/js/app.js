// The console: sign-in, frame, views.

import * as api from "./api.js";
import { closeDialogs } from "./dialog.js";
import { append, empty, fill, h, icon, setText } from "./dom.js";
import * as issuer from "./issuer.js";
import * as keyboard from "./keyboard.js";
import * as live from "./live.js";
import * as router from "./router.js";
import * as session from "./session.js";
import * as store from "./store.js";
import * as theme from "./theme.js";
import { about } from "./views/about.js";
import { alarmRules } from "./views/alarm-rules.js";
import { alarms } from "./views/alarms.js";
import { audit } from "./views/audit.js";
import { backups } from "./views/backups.js";
import { compare } from "./views/compare.js";
import { configuration, configurations } from "./views/configurations.js";
import { deadLetters, deadLettersOf } from "./views/dead-letters.js";
import { device } from "./views/device.js";
import { devices } from "./views/devices.js";
import { endpoint, endpoints } from "./views/endpoints.js";
import { functions } from "./views/functions.js";
import { group, groups } from "./views/groups.js";
import { health } from "./views/health.js";
import { topicHistory } from "./views/history.js";
import { job, jobs } from "./views/jobs.js";
import { mqttClient, mqttClients } from "./views/mqtt-clients.js";
import { mqttSession, mqttSessions } from "./views/mqtt-sessions.js";
import { nodes } from "./views/nodes.js";
import { overview } from "./views/overview.js";
import { partitions } from "./views/partitions.js";
import { permissions, permissionsOf } from "./views/permissions.js";
import { policies } from "./views/policies.js";
import { provisioning } from "./views/provisioning.js";
import { records } from "./views/records.js";
import { rollout, rollouts } from "./views/rollouts.js";
import { route as routePage, routes } from "./views/routes.js";
import { setting, settings } from "./views/settings.js";
import { signalr } from "./views/signalr.js";
import { signIn } from "./views/signin.js";
import { stream, streams } from "./views/streams.js";
import { topics } from "./views/topics.js";
import { workflow, workflows } from "./views/workflows.js";
import { capitalized } from "./widgets.js";

const $ = (id) => document.getElementById(id);
/** `needs`: the permissions of the session of which the page needs one. `heading`: the section of the menu. `pinned`: in a phone's bar. */
const ROUTES = [
  { name: "overview", title: "Overview", pinned: true, picture: icon("overview"), view: overview, needs: ["status", "devices", "live"] },
  { name: "devices", title: "Devices", pinned: true, picture: icon("devices"), view: devices, needs: ["devices"] },
  { name: "devices", title: "Device", deep: true, view: device, needs: ["devices"] },
  { name: "compare", title: "Compare", picture: icon("chart"), view: compare, needs: ["telemetry"] },
  { name: "alarms", title: "Alarms", pinned: true, picture: icon("bell"), view: alarms, needs: ["telemetry"] },
  { name: "alarm-rules", title: "Alarm rules", picture: icon("sliders"), view: alarmRules, needs: ["settings", "testRoutes"] },
  { name: "provisioning", title: "Provisioning", picture: icon("plus"), view: provisioning, needs: ["enrollments"] },
  { name: "functions", title: "Functions", picture: icon("functions"), view: functions, needs: ["status", "functions"] },
  { name: "workflows", title: "Workflows", picture: icon("workflow"), view: workflows, needs: ["workflows"] },
  { name: "workflows", title: "Workflow", deep: true, view: workflow, needs: ["workflows"] },
  { name: "signalr", title: "SignalR", picture: icon("broadcast"), view: signalr, needs: ["status"] },
  { name: "configurations", title: "Configurations", heading: "Fleet", picture: icon("sliders"), view: configurations, needs: ["configurations"] },
  { name: "configurations", title: "Configuration", deep: true, view: configuration, needs: ["configurations"] },
  { name: "jobs", title: "Jobs", heading: "Fleet", picture: icon("play"), view: jobs, needs: ["jobs"] },
  { name: "jobs", title: "Job", deep: true, view: job, needs: ["jobs"] },
  { name: "rollouts", title: "Rollouts", heading: "Fleet", picture: icon("in"), view: rollouts, needs: ["rollouts"] },
  { name: "rollouts", title: "Rollout", deep: true, view: rollout, needs: ["rollouts"] },
  { name: "routes", title: "Routes", heading: "Routing", picture: icon("out"), view: routes, needs: ["routes"] },
  { name: "routes", title: "Route", deep: true, view: routePage, needs: ["routes"] },
  { name: "endpoints", title: "Endpoints", heading: "Routing", picture: icon("link"), view: endpoints, needs: ["routes"] },
  { name: "endpoints", title: "Endpoint", deep: true, view: endpoint, needs: ["routes"] },
  { name: "dead-letters", title: "Dead letters", heading: "Routing", picture: icon("alert"), view: deadLetters, needs: ["deadLetters"] },
  { name: "dead-letters", title: "Dead letters", deep: true, view: deadLettersOf, needs: ["deadLetters"] },
  { name: "records", title: "Records", heading: "Stream", pinned: true, picture: icon("search"), view: records, needs: ["live"] },
  { name: "groups", title: "Consumer groups", heading: "Stream", picture: icon("group"), view: groups, needs: ["status"] },
  { name: "groups", title: "Consumer group", deep: true, view: group, needs: ["status"] },
  { name: "partitions", title: "Partitions", heading: "Stream", picture: icon("partitions"), view: partitions, needs: ["status"] },
  { name: "streams", title: "Named streams", heading: "Stream", picture: icon("list"), view: streams, needs: ["streams"] },
  { name: "streams", title: "Named stream", deep: true, view: stream, needs: ["streams"] },
  { name: "mqtt-clients", title: "MQTT clients", heading: "MQTT broker", picture: icon("user"), view: mqttClients, needs: ["mqtt"] },
  { name: "mqtt-clients", title: "MQTT client", deep: true, view: mqttClient, needs: ["mqtt"] },
  { name: "mqtt-sessions", title: "MQTT sessions", heading: "MQTT broker", picture: icon("link"), view: mqttSessions, needs: ["mqtt"] },
  { name: "mqtt-sessions", title: "MQTT session", deep: true, view: mqttSession, needs: ["mqtt"] },
  { name: "topics", title: "Topics", heading: "MQTT broker", picture: icon("send"), view: topics, needs: ["mqtt", "listen", "publish"] },
  { name: "topics", title: "Topic", deep: true, view: topicHistory, needs: ["listen"] },
  { name: "nodes", title: "Nodes", heading: "Cluster", picture: icon("server"), view: nodes, needs: ["status"] },
  { name: "health", title: "Health", heading: "Cluster", pinned: true, picture: icon("shield"), view: health, needs: ["status"] },
  { name: "backups", title: "Backups", heading: "Cluster", picture: icon("bytes"), view: backups, needs: ["status"] },
  { name: "policies", title: "Policies", heading: "Administration", picture: icon("key"), view: policies, needs: ["settings"] },
  { name: "settings", title: "Settings", heading: "Administration", picture: icon("sliders"), view: settings, needs: ["settings"] },
  { name: "settings", title: "Setting", deep: true, view: setting, needs: ["settings"] },
  { name: "audit", title: "Audit log", heading: "Administration", picture: icon("list"), view: audit, needs: ["audit"] },
  { name: "permissions", title: "Permissions", heading: "Administration", picture: icon("user"), view: permissions, needs: ["audit"] },
  { name: "permissions", title: "Permissions", deep: true, view: permissionsOf, needs: ["audit"] },
  { name: "about", title: "About", heading: "Administration", picture: icon("about"), view: about },
];

const isAllowed = (route) => route.needs?.some((name) => store.session.may[name]) ?? true;

/** The first page of the menu. */
const home = () => `#/${ROUTES.find((route) => route.picture && isAllowed(route)).name}`;

function forbidden(element) {
  append(element, [empty("key", "No permission", "Your permissions don't include this page. The page About lists them.")]);
}

/** On a phone, the menu is a bar with a few pages, and it opens to show all pages. */
function setMenuOpen(isOpen) {
  $("nav").classList.toggle("open", isOpen);
  $("nav").querySelector(".nav-toggle").setAttribute("aria-expanded", String(isOpen));
}

function nav() {
  const count = h("span", { class: "count", hidden: true, title: "Active alarms that nobody has acknowledged" });
  const items = ROUTES.filter((route) => route.picture && isAllowed(route)).map((route, at, all) => [
    route.heading !== all[at - 1]?.heading && h("div", { class: "nav-heading" }, route.heading),
    h("a", { class: route.pinned ? "nav-item pinned" : "nav-item", href: `#/${route.name}`, "data-name": route.name, title: route.title }, route.picture.cloneNode(true),
      h("span", { class: "name" }, route.title), route.name === "alarms" && count)]);
  const isOpen = () => $("nav").classList.contains("open");
  const toggle = h("button", { type: "button", class: "nav-toggle", onclick: () => setMenuOpen(!isOpen()) }, icon("menu"), "Menu");
  $("nav").onclick = (event) => { if (event.target.closest("a")) setMenuOpen(false); };
  $("nav").onkeydown = (event) => {
    if (event.key !== "Escape" || !isOpen()) return;
    event.stopPropagation();
    setMenuOpen(false);
    toggle.focus();
  };
  const cluster = h("b", null, store.session.may.status && "…"), version = h("span");
  fill($("nav"), h("a", { class: "brand", href: home() }, h("img", { src: "img/logo.svg", alt: "" }), h("span", null, "Fleetline")), items, toggle,
    h("div", { class: "nav-foot" }, cluster, version,
      h("span", { class: "keys" }, h("kbd", null, "?"), "keyboard")));
  const showCount = (total) => {
    count.hidden = total === 0;
    setText(count, total > 99 ? "99+" : total);
  };
  store.on("alarm-count", showCount);
  store.on("status", (status) => {
    setText(cluster, status.host || status.cluster);
    setText(version, `node ${status.node} of ${status.nodes.length} · ${status.version}`);
  });
}

const LINKS = {
  connecting: ["warn", "Connecting", "Connecting to the live feed"],
  live: ["good", "Live", "The live feed is on"],
  polling: ["good", "Polling", "No live feed: the status is polled every two seconds"],
  lost: ["bad", "Offline", "The connection is lost"],
};

/** Fills the top bar, and returns its heading. */
function top() {
  const title = h("h1");
  const dot = h("span", { class: "dot" }), name = h("span", { class: "name" });
  const pill = h("a", { class: "pill", href: store.session.may.status && "#/health", "aria-live": "polite" }, dot, name);
  const input = h("input", { id: "search", type: "search", placeholder: "Search devices", "aria-label": "Search devices", autocomplete: "off", spellcheck: "false" });
  const form = h("form", { class: "search", role: "search", "aria-label": "All devices", onsubmit: (event) => {
    event.preventDefault();
    router.go(`#/devices?q=${encodeURIComponent(input.value.trim())}`);
    input.blur();
  } }, icon("search"), input, h("kbd", { "aria-hidden": "true" }, "/"));
  const switcher = h("button", { type: "button", class: "quiet square", onclick: theme.next });
  const { may } = store.session;
  fill($("top"), title, h("span", { class: "spring" }), may.devices && form, (may.status || may.live) && pill, switcher);
  const showTheme = () => {
    const chosen = theme.chosen();
    const picture = { dark: icon("moon"), light: icon("sun"), auto: icon("auto") }[chosen];
    fill(switcher, picture);
    switcher.title = `Theme: ${chosen === "auto" ? "system" : chosen}`;
    switcher.setAttribute("aria-label", switcher.title);
  };
  const showLink = () => {
    const [kind, text, long] = LINKS[store.link];
    // Green is for a cluster that is well, too.
    const [worst] = kind === "good" ? store.troubles() : [];
    dot.className = `dot ${worst?.kind ?? kind}`;
    pill.className = `pill ${store.link} ${worst?.kind ?? ""}`;
    pill.title = worst?.text ?? long;
    // The details of a health issue follow a colon. The page Health has room for them.
    setText(name, worst ? capitalized(worst.text.split(": ")[0]) : text);
  };
  showTheme();
  showLink();
  theme.onChange(showTheme);
  store.on("link", showLink);
  store.on("status", showLink);
  return title;
}

/** The banner comes only after a moment: a link that is back at once needs no words. */
function banner() {
  let timer = 0;
  const element = $("banner");
  store.on("link", (link) => {
    clearTimeout(timer);
    if (link !== "lost") {
      element.hidden = true;
      return;
    }
    timer = setTimeout(() => {
      fill(element, h("span", { class: "spin", "aria-hidden": "true" }), "Connection lost. The data may be out of date. Reconnecting…");
      element.hidden = false;
    }, 800);
  });
}

/** Alarms are said to who can't see them, one at a time. */
function speaker() {
  let last = 0;
  store.on("alarm", (alarm) => {
    const now = Date.now();
    if (now - last < 4000) return;
    last = now;
    $("said").textContent = `Alarm of ${alarm.device}: ${alarm.text}`;
  });
}

async function open() {
  store.setSession(await api.get("session"));
  $("signin").hidden = true;
  $("app").hidden = false;
  const title = top();
  nav();
  banner();
  speaker();
  live.start();
  keyboard.start();
  // Every sign-in leads to the overview, which an auditor, for example, may not see.
  if (!isAllowed(ROUTES[0]) && (router.path()?.[0] ?? "overview") === "overview") history.replaceState(null, "", home());
  router.start($("main"), ROUTES.map((route) => (isAllowed(route) ? route : { ...route, view: forbidden })), (route) => {
    closeDialogs();
    setMenuOpen(false);
    setText(title, route.title);
    for (const item of $("nav").querySelectorAll(".nav-item")) {
      if (item.dataset.name === route.name) item.setAttribute("aria-current", "page");
      else item.removeAttribute("aria-current");
    }
    $("nav").querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "nearest" });
  });
}

function askToSignIn(message) {
  $("signin").hidden = false;
  signIn($("signin"), message, async () => {
    await open();
    $("main").focus();
  });
}

async function begin() {
  session.start();
  const notice = session.takeNotice();
  const failed = await issuer.comeBack();
  if (failed || !session.current()) return askToSignIn(failed ?? notice);
  try {
    await open();
  } catch (error) {
    if (error.status === 401) return askToSignIn(api.TOKEN_REFUSED);
    append(document.body, [h("p", { class: "problem", role: "alert" }, error.message)]);
    setTimeout(() => location.reload(), 3000);
  }
  return undefined;
}

begin();
