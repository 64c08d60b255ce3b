// Who is signed in, with which permissions, where, and what the page is made of.

import { append, fill, h, icon, panel, setText } from "../dom.js";
import { date } from "../format.js";
import { showHelp } from "../keyboard.js";
import { end } from "../session.js";
import * as store from "../store.js";
import { facts } from "../widgets.js";
import { permissionsPanel } from "./permissions.js";

/** The view. */
export function about(element) {
  const { session } = store;
  const hub = h("div", { class: "pad" });
  const show = (status) => fill(hub, facts([
    ["Hub", status.host || "–"], ["Cluster", h("code", null, status.cluster)], ["This node", status.node], ["Release", status.version],
    ["Nodes", status.nodes.length], ["Stream partitions", status.partitions.filter((row) => !row.forTopics).length], ["Live feed", status.live ? "available" : "off"],
  ]));
  // The role `member` only lets its user sign in.
  const sources = session.permissions.filter(({ source }) => source !== "role member");
  const licences = h("pre", { tabindex: "0", "aria-label": "Licences" }, "…");
  append(element, [h("div", { class: "page about" },
    session.may.status && panel("Hub", null, hub),
    panel("Signed in", h("button", { type: "button", class: "quiet", onclick: () => end("You are signed out.") }, icon("out", "small"), "Sign out"),
      h("div", { class: "pad" }, facts([
        [session.role ? "User" : "Policy", session.policy], Boolean(session.role) && ["Role", session.role], ["Session expires", date(session.expires * 1000)],
      ]))),
    sources.map((effective) => permissionsPanel(`Your permissions from the ${effective.source}`, effective)),
    panel("Keyboard", h("button", { type: "button", class: "quiet", onclick: showHelp }, icon("keyboard", "small"), "Show all keys"),
      h("p", { class: "pad note" }, "Press ? to list the shortcuts. Press g and a letter to open a page, / to search, and the arrow keys to move through tables and the map.")),
    panel("Third-party licences", null, licences))]);
  if (store.status) show(store.status);
  const off = store.on("status", show);
  fetch("vendor/LICENSES.txt").then((answer) => answer.text()).then((text) => setText(licences, text), () => setText(licences, "The licences can't be read."));
  return { leave: off };
}
