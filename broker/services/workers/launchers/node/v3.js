'use strict';
// Programming model v3: each function is a directory with a function.json, which the node reads, and a script.
//
// `app.js` loads the scripts and calls them. The context, the bindings and the HTTP objects come from the unmodified
// `@azure/functions` 3. As in Azure, that package belongs to the worker: apps name it only for its types.

const fs = require('fs');
const path = require('path');

/**
 * @param {string} root The app's directory.
 * @returns {boolean}
 */
function hasFunctionJson(root) {
  return fs.readdirSync(root).some((name) => fs.existsSync(path.join(root, name, 'function.json')));
}

/**
 * Makes version 3 of the package the current programming model.
 * @param {string} packages The worker's node_modules.
 * @returns {void}
 */
function setUpModel(packages) {
  const library = path.join(packages, 'azure-functions-v3');
  if (!fs.existsSync(library)) {
    throw new Error('the installed Node worker is too old for programming model v3: run `fleetline functions workers install` again');
  }
  require(library).setup();
}

/**
 * Finds a function's handler among the exports of its script.
 * @param {any} exported
 * @param {string} entryPoint From function.json. It may be empty.
 * @returns {Function}
 */
function findHandler(exported, entryPoint) {
  const isFunction = (/** @type {string} */ name) => typeof exported?.[name] === 'function';
  if (typeof exported === 'function' && !isFunction(entryPoint)) return exported;
  const names = Object.keys(exported ?? {});
  const conventional = [...(names.length === 1 ? names : []), 'run', 'index', 'default'];
  const found = (entryPoint ? [entryPoint] : conventional).find(isFunction);
  if (found !== undefined) return exported[found].bind(exported);
  const wanted = entryPoint ? `the function "${entryPoint}"` : 'a single function, or one named "run", "index" or "default"';
  throw new Error(`the script doesn't export ${wanted}: check "entryPoint" in function.json (exports: ${names.join(', ')})`);
}

/**
 * Adds what the Azure Functions host would have prepared for an invocation.
 * @param {any} context The package's context.
 * @param {Record<string, {type: string, dataType: string}>} bindings
 * @param {{inputData: {name: string, data: any}[]}} request
 * @returns {void}
 */
function completeContext(context, bindings, request) {
  if (context.req) addRequestData(context);
  for (const { name, data } of request.inputData) {
    // A batch comes as texts if one of its events isn't JSON. The other events must still be objects.
    if (data?.collectionString && bindings[name]?.dataType === 'undefined') {
      const batch = context.bindings[name];
      for (const [index, text] of batch.entries()) batch[index] = parsedIfJson(text);
    }
  }
}

/**
 * `bindingData` has a request's route parameters, query parameters and JSON properties, in this order of precedence.
 * @param {any} context
 * @returns {void}
 */
function addRequestData({ req, bindingData }) {
  const isObject = typeof req.body === 'object' && !Array.isArray(req.body) && !Buffer.isBuffer(req.body);
  for (const source of [req.params, req.query, isObject ? req.body : null]) {
    for (const [key, value] of Object.entries(source ?? {})) {
      const name = key.charAt(0).toLowerCase() + key.slice(1);
      if (!(name in bindingData)) bindingData[name] = source === req.body ? value : parsedIfJson(value);
    }
  }
}

/**
 * @param {string} text
 * @returns {unknown}
 */
function parsedIfJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}

module.exports = { completeContext, findHandler, hasFunctionJson, setUpModel };
