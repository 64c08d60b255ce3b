'use strict';
// Repairs the list of actions that an orchestrator of `durable-functions` returns.
//
// When `Task.any` or `Task.all` gets a task that has already started, the package lists the task's action again, but gives
// it no new number (azure-functions-durable-js, issue 574). The node would run the task twice, and pass later results to the
// wrong tasks. A repetition is the same object, so it can be recognized here, but not in JSON.

/** @typedef {{ compoundActions?: Action[] }} Action */

/**
 * @param {{ bindings: Record<string, { type?: string }> }} metadata
 * @returns {boolean}
 */
function isOrchestrator(metadata) {
  return Object.values(metadata.bindings).some((binding) => binding.type?.toLowerCase() === 'orchestrationtrigger');
}

/**
 * @param {{ actions?: Action[][] } | null | undefined} state
 * @returns {void}
 */
function dropRepeatedActions(state) {
  if (!Array.isArray(state?.actions)) return;
  /** @type {Set<Action>} */
  const seen = new Set();
  /** @type {(actions: Action[]) => Action[]} */
  const firstOnly = (actions) =>
    actions.flatMap((action) => {
      if (seen.has(action)) return [];
      seen.add(action);
      return action.compoundActions ? { ...action, compoundActions: firstOnly(action.compoundActions) } : action;
    });
  state.actions = state.actions.map(firstOnly);
}

module.exports = { dropRepeatedActions, isOrchestrator };
