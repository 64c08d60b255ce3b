// The workflow that is being edited, with its undo history.
//
// An unsaved draft stays in memory while the user visits other pages. It can contain secrets, so it is never
// written to the browser's storage, and ends with the session's page.

import * as hub from "../hub.js";
import * as session from "../session.js";
import { parse, pretty } from "./json.js";
import { pathOf } from "./runs.js";

const UNDO_STEPS_MAX = 50;

/** @type {Map<string, Draft>} */
const drafts = new Map();

export const unsavedDrafts = () => [...drafts.values()].filter((draft) => draft.isUnsaved);

// At the end of a session, the question would let the user keep the page with its data.
addEventListener("beforeunload", (event) => { if (!session.isOver && unsavedDrafts().length > 0) event.preventDefault(); });

export class Draft {
  /** @type {{run?: string, input?: unknown, mocks?: unknown}} The inputs of Try. */
  trial = {};
  /** @type {string[]} */
  #history = [];
  /** @type {unknown} */
  #lastSource = null;
  #savedText = "";

  /**
   * @param {string} app
   * @param {string} name
   * @param {object} definition
   * @param {string} [version] The deployed version that the draft is based on. A new workflow has none.
   */
  constructor(app, name, definition, version) {
    this.app = app;
    this.name = name;
    this.version = version;
    this.text = pretty(definition);
    this.definition = parse(this.text);
    if (version) this.#savedText = this.text;
    drafts.set(pathOf(app, name), this);
  }

  /**
   * The unsaved draft of a workflow, or else its deployed definition.
   * @param {string} app
   * @param {string} name
   */
  static async open(app, name) {
    const earlier = drafts.get(pathOf(app, name));
    if (earlier?.isUnsaved) return earlier;
    const { properties } = parse((await hub.ask("GET", pathOf(app, name))).text);
    return new Draft(app, name, properties.definition, properties.version);
  }

  get isUnsaved() { return this.text !== this.#savedText; }

  get canUndo() { return this.#history.length > 0; }

  /**
   * Records that `definition` has changed.
   * @param {unknown} [source] Consecutive changes from one source, such as keystrokes in one field, are undone together.
   */
  record(source) {
    const text = pretty(this.definition);
    if (text === this.text) return;
    if (!source || source !== this.#lastSource) this.#history = [...this.#history, this.text].slice(-UNDO_STEPS_MAX);
    this.#lastSource = source;
    this.text = text;
  }

  undo() {
    this.text = this.#history.pop();
    this.definition = parse(this.text);
    this.#lastSource = null;
  }

  discard() { drafts.delete(pathOf(this.app, this.name)); }

  request() { return { properties: { definition: parse(this.text) } }; }

  /** @param {boolean} overwrite Without it, the hub answers 412 if somebody else has deployed a version meanwhile. */
  async save(overwrite) {
    const { text } = this;
    const condition = this.version ? { "if-match": this.version } : { "if-none-match": "*" };
    const saved = await hub.call("PUT", pathOf(this.app, this.name), this.request(), overwrite ? {} : condition);
    this.version = saved.properties.version;
    this.#savedText = text;
  }
}
