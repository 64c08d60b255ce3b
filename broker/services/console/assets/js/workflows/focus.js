// Keyboard navigation between the steps of a workflow and the panel of the selected step.

/**
 * Lets the arrow keys move between the steps in an element.
 * @param {KeyboardEvent} event
 */
export function moveBetweenSteps(event) {
  const offset = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  const steps = [.../** @type {HTMLElement} */ (event.currentTarget).querySelectorAll("button[aria-pressed]")];
  const index = steps.indexOf(document.activeElement);
  if (!offset || index < 0) return;
  event.preventDefault();
  /** @type {HTMLElement} */ (steps[index + offset])?.focus();
}

/**
 * Makes the panel of the selected step focusable, and lets Escape return to that step.
 * @param {HTMLElement} details
 * @param {HTMLElement} steps
 */
export function returnOnEscape(details, steps) {
  details.tabIndex = -1;
  details.addEventListener("keydown", (event) => {
    if (event.key !== "Escape") return;
    event.stopPropagation();
    /** @type {HTMLElement} */ (steps.querySelector("[data-key][aria-pressed=true]"))?.focus();
  });
}

/**
 * Moves the focus to the panel of the selected step. The page scrolls only if that panel is below the steps.
 * @param {HTMLElement} details
 */
export const focusDetails = (details) => details.focus({ preventScroll: getComputedStyle(details).position === "sticky" });
