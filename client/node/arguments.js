// Checks what a program passes in. A rule is what is expected, in words, and a function that tests a value.
"use strict";

const { inspect } = require("node:util");
const { isGeneratorFunction, isGeneratorObject, isMap, isSet } = require("node:util").types;
const { invalid } = require("./error");
const { emitWarning } = require("./text");

const TEXT = ["a string of valid Unicode", (value) => typeof value === "string" && value.isWellFormed()];
const FLAG = ["true or false", (value) => typeof value === "boolean"];
const COUNT = ["a whole number", (value) => Number.isSafeInteger(value) && value >= 0];
const DURATION = ["a whole number of milliseconds", COUNT[1]];
const TEXTS = ["an object of strings", (value) => isRecord(value) && Object.entries(value).flat().every(TEXT[1])];
const SIGNAL = ["an AbortSignal", (value) => value instanceof AbortSignal];
const FUNCTION = ["a function", (value) => typeof value === "function"];
const NO_GENERATOR = "a function that is no generator and returns none, because that would not run; leave out `*`";
const UNIT_MS = { w: 604_800_000, d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 };
const WITH_UNITS = RegExp(`^${Object.keys(UNIT_MS).map((unit) => `(?:(\\d+(?:\\.\\d+)?)${unit})?`).join("")}$`);
const CALL = { timeoutMs: DURATION };
const RESULT_DEPTH_MAX = 2; // promises are looked for in a collection, and in the collections within it

function isRecord(value) {
  return Object.prototype.toString.call(value) === "[object Object]";
}

function check(field, value, [expected, isValid]) {
  if (!isValid(value)) throw invalid(field, `must be ${expected}`);
  return value;
}

/** Returns a function like `body`. It refuses a generator, and waits for promises as from `files.map(async …)`. */
function checkBody(body, rule = FUNCTION) {
  const refuse = () => invalid("body", `must be ${NO_GENERATOR}`);
  if (isGeneratorFunction(check("body", body, rule))) throw refuse();
  return async (given, onFailure) => {
    const result = await body(given);
    if (isGeneratorObject(result)) throw refuse();
    await settled(result, RESULT_DEPTH_MAX, (error) => {
      emitWarning(`a promise that a block has returned failed: ${error?.message ?? inspect(error)}`);
      onFailure?.(error);
    });
    return result;
  };
}

/** Undefined if there is nothing to wait for. A block's own calls are left to it, or they would count as seen. */
function settled(value, depth, onFailure) {
  if (typeof value?.then === "function" && !("isWatched" in value)) {
    return Promise.resolve(value).then((result) => settled(result, depth, onFailure), onFailure);
  }
  if (!depth || !(Array.isArray(value) || isSet(value) || isMap(value))) return undefined;
  const waits = new Set();
  value.forEach((each) => waits.add(settled(each, depth - 1, onFailure)));
  waits.delete(undefined);
  return waits.size ? Promise.all(waits) : undefined;
}

/** Refuse unknown options: with a misspelt `keepResource`, the resource would be deleted. */
function checkOptions(options = {}, rules) {
  for (const [name, value] of Object.entries(check("options", options, ["an object", isRecord]))) {
    if (!Object.hasOwn(rules, name)) throw invalid(name, `is not an option; use ${Object.keys(rules).join(", ")}`);
    if (value !== undefined) check(name, value, rules[name]);
  }
  return options;
}

/** Read a positive duration: milliseconds, or a text such as "1h30m". */
function msOf(field, given) {
  const counts = TEXT[1](given) && WITH_UNITS.exec(given.trim())?.slice(1);
  const add = (sum, unitMs, index) => sum + Math.round(unitMs * (counts[index] ?? 0));
  const ms = counts ? Object.values(UNIT_MS).reduce(add, 0) : given;
  return check(field, ms, [`${DURATION[0]}, or a text such as "30s" or "7d"`, (value) => COUNT[1](value) && value > 0]);
}

module.exports = {
  CALL, COUNT, DURATION, FLAG, FUNCTION, SIGNAL, TEXT, TEXTS, check, checkBody, checkOptions, isRecord, msOf,
};
