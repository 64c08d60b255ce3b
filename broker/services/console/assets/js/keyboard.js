// Keys that work everywhere, and the list of them.

import { fill, h, icon } from "./dom.js";
import * as router from "./router.js";
import * as theme from "./theme.js";

const PLACES = { o: "overview", d: "devices", n: "nodes", p: "partitions", t: "topics", f: "functions", w: "workflows", a: "about" };
const LIST = [
  [["g", "o"], "Overview"], [["g", "d"], "Devices"], [["g", "n"], "Nodes"], [["g", "p"], "Partitions"], [["g", "t"], "Topics"], [["g", "f"], "Functions"], [["g", "w"], "Workflows"], [["g", "a"], "About"],
  [["/"], "Search devices"], [["t"], "Switch the theme"], [["m"], "Focus the map"], [["↑", "↓"], "Move through a table or a workflow"],
  [["Enter"], "Open the selection"], [["n", "p"], "On the map: next or previous device"], [["+", "−", "0"], "On the map: zoom, show all"],
  [["?"], "This list"], [["Esc"], "Close"],
];

/** `g` was pressed: the next key says where to go. Nobody has to be quick, and a busy page loses no key. */
let isGoing = false;
const stay = () => { isGoing = false; };

const isTyping = (target) => target instanceof Element && target.closest("input, textarea, select, [contenteditable]") !== null;

/** Hears the key after `g` before the map and tables do, which have keys of their own. */
function onSecond(event) {
  if (!isGoing || event.key === "Shift") return;
  isGoing = false;
  if (event.ctrlKey || event.metaKey || event.altKey || isTyping(event.target) || !PLACES[event.key]) return;
  event.preventDefault();
  event.stopPropagation();
  router.go(`#/${PLACES[event.key]}`);
}

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (document.querySelector("dialog[open]")) return;
  if (isTyping(event.target)) {
    if (event.key === "Escape") event.target.blur();
    return;
  }
  const action = {
    g: () => { isGoing = true; },
    "/": () => document.getElementById("search")?.focus(),
    "?": showHelp,
    t: theme.next,
    m: () => document.querySelector(".map canvas.over")?.focus(),
    Escape: () => history.length > 1 && router.path()?.length > 1 && history.back(),
    ArrowDown: () => document.querySelector(".main tbody tr[tabindex]")?.focus(),
  }[event.key];
  if (!action || (event.key === "ArrowDown" && event.target !== document.body && event.target.id !== "main")) return;
  event.preventDefault();
  action();
}

/** The list of keys. */
export function showHelp() {
  const help = document.getElementById("help");
  fill(help,
    h("header", null, h("h1", { id: "help-title" }, "Keyboard"),
      h("button", { type: "button", class: "quiet square", "aria-label": "Close", onclick: () => help.close() }, icon("close"))),
    h("dl", null, LIST.map(([keys, text]) => [h("dt", null, keys.map((key) => h("kbd", null, key))), h("dd", null, text)])));
  help.onclick = (event) => { if (event.target === help) help.close(); };
  help.showModal();
}

/** Listens. */
export function start() {
  addEventListener("keydown", onSecond, true);
  addEventListener("pointerdown", stay, true);
  addEventListener("keydown", onKey);
}
