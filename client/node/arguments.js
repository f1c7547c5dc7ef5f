// Checks what a program passes in. A rule is what is expected, in words, and a function that tests a value.
"use strict";

const { isGeneratorFunction, isGeneratorObject } = require("node:util").types;
const { invalid } = require("./error");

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

function isRecord(value) {
  return Object.prototype.toString.call(value) === "[object Object]";
}

function check(field, value, [expected, isValid]) {
  if (!isValid(value)) throw invalid(field, `must be ${expected}`);
  return value;
}

/** Returns a function like `body`, which throws if that returns a generator. */
function checkBody(body, rule = FUNCTION) {
  const refuse = () => invalid("body", `must be ${NO_GENERATOR}`);
  if (isGeneratorFunction(check("body", body, rule))) throw refuse();
  return async (given) => {
    const result = await body(given);
    if (isGeneratorObject(result)) throw refuse();
    return result;
  };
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
