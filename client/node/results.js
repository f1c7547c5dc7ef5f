// What the result of a worker's function says about its target. client/worker/results.py has the same rule.
//
// - Only the values that the manual lists count as a success.
// - A count and an exit code are both numbers. So a function that returns a positive one is called a second time. If it
//   has counted deletions, it then returns 0, while a failing command fails again.
// - No message quotes returned text, which may be secret.
"use strict";

const { ChildProcess } = require("node:child_process");
const { isRecord } = require("./arguments");

const REMEDY = "return nothing or true if the target is deleted, false if nothing was there, and throw otherwise";

/** @param {string} returned */
function noSuccess(returned, remedy = REMEDY) {
  return new Error(`the function returned ${returned}; ${remedy}`);
}

/** @param {unknown} value */
const isNumber = (value) => typeof value === "number" || typeof value === "bigint";

/**
 * Return true if the result is a positive number, or an array of numbers that has one.
 * @param {unknown} result
 */
function needsSecondCall(result) {
  const parts = [result].flat();
  return parts.every(isNumber) && parts.some((each) => Number(each) > 0);
}

/**
 * Return the result of both calls. `first` is shown to be a count if the second call has found nothing.
 * @param {unknown} first
 * @param {unknown} second
 */
function combine(first, second) {
  return [second].flat().every((each) => each === 0 || each === 0n || each === false) ? true : first;
}

/**
 * Return true if the result means "deleted", and false if it means "already gone". Throws otherwise.
 * @param {any} result
 * @returns {boolean}
 */
function hasDeleted(result) {
  if (result === undefined) return true;
  if (result === null) throw noSuccess("null, as the status of a process that was killed or not found is");
  if (typeof result === "boolean") return result;
  if (isNumber(result)) return readNumber(Number(result));
  if (Array.isArray(result)) return result.map(unwrapSettled).map(hasDeleted).includes(true);
  if (result instanceof Error) throw result;
  if (result instanceof ChildProcess) requireCleanExit(result.exitCode);
  else if (result.pid !== undefined && result.signal !== undefined) requireCleanExit(result.status); // of `spawnSync`
  else if (typeof result.ok === "boolean") requireDeletingResponse(result);
  else throw noSuccess(`a value of the type ${result.constructor?.name ?? typeof result}`);
  return true;
}

/** @param {number} number */
function readNumber(number) {
  if (number === 0) return false;
  const remedy = "throw if a command fails, and return `count > 0` in place of a count";
  throw noSuccess(`${number}, which may be an exit code`, remedy);
}

/**
 * Return the value of an entry of `Promise.allSettled`, or throw its reason. Any other part is returned as it is.
 * @param {any} part
 */
function unwrapSettled(part) {
  const keys = isRecord(part) && Object.keys(part).join();
  if (keys === "status,reason" && part.status === "rejected") throw part.reason;
  return keys === "status,value" && part.status === "fulfilled" ? part.value : part;
}

/** @param {number | null} code */
function requireCleanExit(code) {
  if (code === null) throw noSuccess("a process that was killed, or has not ended", "wait until it exits with 0");
  if (code !== 0) throw noSuccess(`a process that exited with ${code}`, "only the exit code 0 counts as a deletion");
}

/** @param {{ redirected?: boolean, status?: unknown }} response */
function requireDeletingResponse({ redirected, status }) {
  if (redirected) throw noSuccess("a response that was redirected, as to a login page");
  if (status === 200 || status === 204) return;
  throw noSuccess(`a response with ${typeof status === "number" ? `the status ${status}` : "no status"}`);
}

module.exports = { combine, hasDeleted, needsSecondCall };
