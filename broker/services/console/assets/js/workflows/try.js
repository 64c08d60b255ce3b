// The dialog that runs a draft with mocked calls.

import { formDialog } from "../dialog.js";
import { append, h, problem } from "../dom.js";
import { date } from "../format.js";
import * as hub from "../hub.js";
import { labeled, select } from "../widgets.js";
import { codeInput, jsonOf } from "./fields.js";
import { parse, pretty } from "./json.js";
import { listRuns, pathOf } from "./runs.js";
import { exampleBody } from "./templates.js";

/**
 * @param {import("./draft.js").Draft} draft Remembers the inputs for the next try.
 * @param {(run: import("./runs.js").Run) => void} onResult
 */
export function tryDialog(draft, onResult) {
  const source = select([["", "Enter a body"]]);
  const body = codeInput(pretty(draft.trial.input ?? exampleBody(draft.definition)), 7), mocks = codeInput(pretty(draft.trial.mocks) ?? "", 5);
  const bodyField = labeled("Trigger body", body);
  const showSource = () => { bodyField.hidden = source.value !== ""; };
  source.addEventListener("change", showSource);
  formDialog({
    title: "Try the draft",
    content: [
      h("p", { class: "note" }, "Nothing is stored, sent or called, and waits take no time."), labeled("Trigger", source), bodyField,
      labeled("Mocks", mocks, 'Replies by step name, such as `{"Call": {"statusCode": 500}}`. Other calls get status 200 and an empty object.'),
    ],
    action: "Try",
    async run() {
      draft.trial = { ...(source.value ? { run: source.value } : { input: jsonOf(body) }), mocks: jsonOf(mocks) };
      const { text } = await hub.ask("POST", pathOf(draft.app, draft.name, "try"), { ...draft.request(), ...draft.trial });
      onResult(parse(text));
    },
  });
  if (!draft.version) return;
  listRuns({ app: draft.app, workflow: draft.name, $top: "20" }).then(({ value: runs }) => {
    append(source, runs.map(({ name, properties }) => h("option", { value: name, selected: name === draft.trial.run },
      [`Run of ${date(Date.parse(properties.startTime))}`, properties.status, properties.device].filter(Boolean).join(" · "))));
    showSource();
  }, (error) => source.after(problem(error)));
}
