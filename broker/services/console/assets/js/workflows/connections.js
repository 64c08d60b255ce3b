// The dialog that binds a connection of an app, such as its mail server.

import { formDialog } from "../dialog.js";
import { fill, h } from "../dom.js";
import * as hub from "../hub.js";
import { labeled, select, textInput } from "../widgets.js";
import { fieldInput } from "./fields.js";
import { pathOf } from "./runs.js";

/**
 * @param {import("./catalog.js").Catalog} catalog
 * @param {string} app
 * @param {{name: string, kind?: string}} suggested
 * @param {() => unknown} onSaved
 */
export function connectionDialog({ connectionKinds }, app, suggested, onSaved) {
  const name = textInput({ value: suggested.name, required: true });
  const kind = select(connectionKinds.map((entry) => [entry.name, `${entry.name}: ${entry.description}`]), suggested.kind);
  const fields = h("div", { class: "stack flow-form" });
  let connection = {};
  function showKind() {
    connection = { kind: kind.value };
    fill(fields, connectionKinds[kind.selectedIndex].fields.map((field) => fieldInput(connection, field)));
  }
  kind.addEventListener("change", showKind);
  showKind();
  formDialog({
    title: "Set up a connection",
    content: [labeled("Name", name, `All workflows of the app \`${app}\` share it. It replaces a connection with this name at once.`), labeled("Kind", kind), fields],
    action: "Save connection",
    async run() {
      await hub.call("PUT", `${pathOf(app)}/$connections/${encodeURIComponent(name.value.trim())}`, connection);
      onSaved();
    },
  });
}
