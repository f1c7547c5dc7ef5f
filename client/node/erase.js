// Erases a thing for good, and waits for that. It runs on the program's thread.
//
// - It resolves only if the cluster says that the thing is erased (I20).
// - Once the mark is acknowledged, it only reads. A second mark could hit a newer thing of the same name.
// - A path in a copy of a root never erases the file in the root itself.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { CALL, TEXT, check, checkOptions } = require("./arguments");
const { GarbageTruckError, invalid } = require("./error");
const { isObjectUrl } = require("./object_stores");
const places = require("./places");
const { savedAs, textOf } = require("./temporary");

const TIMEOUT_MS_DEFAULT = 30_000;
/** The least time that a call gets for its answer, also at the end of the timeout. */
const ANSWER_MS_MIN = 500;
/**
 * Before a node marks a thing, it may search the store and its trash, and read the rows of a place. Each attempt gets
 * this share of the call's time for that.
 */
const SEARCH_SHARE = 0.25;
const POLL_MS_MAX = 2000;
/** The least time between two polls, because a node may answer at once. */
const POLL_MS_MIN = 50;
const OBSTACLES_NAMED_MAX = 5;
/** @type {Rule} */
const THING = ["a path, a URL or a resource's name", (value) => isText(value) && value !== ""];
/** @type {Rule} */
const REASON = ["a text that says why, for the history", (value) => isText(value) && value.trim() !== ""];
const NEW_CALL = "a new call with the name erases whatever has the name then";
const STANDS = `The erasure stands and goes on. To wait for it, call erase(error.erasure); ${NEW_CALL}`;

/** @typedef {InstanceType<typeof import("./bridge").Thread>} Thread */
/** @typedef {InstanceType<typeof import("./leasing").Leasing>} Leasing */
/** @typedef {import("garbagetruck-cluster").Erasure} Erasure */
/** @typedef {import("garbagetruck-cluster").GarbageTruckError} ClientError */
/** @typedef {[string, (value: unknown) => boolean]} Rule */
/** @typedef {{ root: string, path: string, rootId?: string }} Place */

/**
 * @param {unknown} value
 * @returns {value is string}
 */
function isText(value) {
  return typeof value === "string" && value.isWellFormed();
}

/**
 * @param {Leasing} leasing
 * @param {unknown} thing
 * @param {unknown} options
 * @returns {Promise<Erasure>}
 */
async function erase(leasing, thing, options) {
  const { thread } = leasing;
  const given = checkOptions(/** @type {{}} */ (options), { ...CALL, reason: TEXT });
  const { reason, timeoutMs = TIMEOUT_MS_DEFAULT } = /** @type {{ reason?: string, timeoutMs?: number }} */ (given);
  const deadline = performance.now() + timeoutMs;
  if (isErasure(thing)) return waitUntilErased(thread, thing, deadline);
  const text = textOfThing(thing);
  check("reason", reason, REASON);
  const place = await findPlace(leasing, text);
  const request = { thing: { text, place }, reason, actor: await thread.run("defaultHolder") };
  if (place?.rootId) await refuseCopyOfRoot(place, await mark(thread, { ...request, dryRun: true }, deadline));
  const erasure = await waitUntilErased(thread, await mark(thread, request, deadline), deadline);
  const locations = erasure.targets.map((each) => each.location);
  for (const name of [erasure.resource, ...locations]) thread.post("forgetKeep", [name]); // or a restore repeats it
  return erasure;
}

// -- Which thing is meant ---------------------------------------------------------------------------------------------

/**
 * @param {unknown} thing
 * @returns {thing is Erasure}
 */
function isErasure(thing) {
  const { id, resource, state, obstacles } = Object(thing);
  return Number.isSafeInteger(id) && isText(resource) && isText(state) && Array.isArray(obstacles);
}

/**
 * @param {unknown} thing
 * @returns {string}
 */
function textOfThing(thing) {
  const newPath = savedAs(thing);
  if (newPath) throw invalid("thing", `keepAs has saved it elsewhere; to erase it, pass ${JSON.stringify(newPath)}`);
  return check("thing", textOf(thing), THING);
}

/**
 * The place of the text as a local path, if that lies in a root. A link at its end is not followed.
 * @param {Leasing} leasing
 * @param {string} text
 * @returns {Promise<Place | undefined>}
 */
async function findPlace(leasing, text) {
  const path = asLocalPath(text);
  if (!path) return undefined;
  const place = await places.placeOf(await places.realName(path));
  return place.root ? leasing.inKnownRoot(place) : undefined;
}

/**
 * Empty if the text can only be a resource's name or the URL of an object.
 * @param {string} text
 * @returns {string}
 */
function asLocalPath(text) {
  if (isObjectUrl(text) || text.includes("\0")) return "";
  try {
    return places.asTyped(text, "thing");
  } catch {
    return ""; // another kind of URL, or the current folder is gone
  }
}

/**
 * A copy of a root has the same id, so the nodes take a place in it for their own. A dry run shows where theirs is.
 * @param {Place} place
 * @param {Erasure} planned
 */
async function refuseCopyOfRoot(place, planned) {
  const end = `/${place.path}`;
  const location = planned.targets.find((each) => each.location.endsWith(end))?.location;
  if (!location || isObjectUrl(location)) return;
  const root = location.slice(0, -end.length);
  const problem = await places.sightProblem({ root, rootId: place.rootId }, place);
  if (problem) throw invalid("thing", `${problem}. To erase the nodes' own file, pass ${JSON.stringify(location)}`);
}

// -- The calls --------------------------------------------------------------------------------------------------------

/**
 * Send a call that the node may take `waitMs` to answer.
 * @param {Thread} thread
 * @param {string} method
 * @param {object} request
 * @param {{ deadline: number, waitMs: number }} times
 * @returns {Promise<Erasure>}
 */
async function send(thread, method, request, { deadline, waitMs }) {
  const timeoutMs = Math.max(ANSWER_MS_MIN, deadline - performance.now() - waitMs);
  return (await thread.run("read", [`ErasureService.${method}`, request, timeoutMs, { waitMs }])).erasure;
}

/**
 * @param {Thread} thread
 * @param {object} request
 * @param {number} deadline
 */
async function mark(thread, request, deadline) {
  const leftMs = Math.max(0, deadline - performance.now());
  const waitMs = leftMs * SEARCH_SHARE;
  return send(thread, "Erase", request, { deadline, waitMs });
}

/**
 * Give the erasure once the thing is erased, or else throw. An outage before the deadline does not end the wait.
 * @param {Thread} thread
 * @param {Erasure} marked
 * @param {number} deadline
 */
async function waitUntilErased(thread, marked, deadline) {
  const { namespace, resource, id } = marked;
  const mentions = new Map(marked.targets.map((each) => [each.target, each.mention])); // only `Erase` answers with them
  let erasure = marked;
  /** @type {ClientError | undefined} */
  let failure;
  while (erasure.state === "waiting") {
    const askedAt = performance.now();
    if (askedAt >= deadline) throw errorOfWait(erasure, failure);
    const waitMs = Math.ceil(Math.min(POLL_MS_MAX, deadline - askedAt));
    try {
      erasure = await send(thread, "GetErasure", { namespace, resource, id, waitMs }, { deadline, waitMs });
      for (const each of erasure.targets) each.mention = mentions.get(each.target) ?? "";
      failure = undefined;
    } catch (error) {
      failure = /** @type {ClientError} */ (error);
      if (failure.reason === "RESOURCE_NOT_FOUND") throw errorOfLoss(erasure, failure);
      if (failure.kind !== "unavailable" || thread.stopped) throw errorOfWait(erasure, failure);
    }
    if (erasure.state === "waiting") await sleep(Math.max(0, askedAt + POLL_MS_MIN - performance.now()));
  }
  if (erasure.state !== "erased") throw errorOfEnd(erasure);
  return erasure;
}

// -- The errors -------------------------------------------------------------------------------------------------------

/**
 * @param {string} kind
 * @param {string | undefined} reason
 * @param {Erasure} erasure
 * @param {string} predicate What is said of the thing.
 */
function errorAbout(kind, reason, erasure, predicate) {
  const details = { reason, metadata: { resource: erasure.resource, erasure: String(erasure.id) } };
  const error = new GarbageTruckError(kind, `${JSON.stringify(erasure.resource)} ${predicate}`, details);
  return Object.assign(error, { erasure });
}

/**
 * @param {Erasure} erasure As the cluster has last reported it.
 * @param {ClientError} [failure] Why there is no later report.
 */
function errorOfWait(erasure, failure) {
  const obstacles = describeObstacles(erasure);
  const predicate = failure
    ? `is not known to be erased, as the cluster could not be asked (${failure.message}). Before that: ${obstacles}`
    : `is not erased yet: ${obstacles}`;
  return errorAbout("refused", "NOT_ERASED", erasure, `${predicate}. ${STANDS}`);
}

/** @param {Erasure} erasure */
function describeObstacles({ obstacles, hasBegun }) {
  if (!obstacles.length) return hasBegun ? "its deletion is under way" : "it waits for its turn";
  const named = obstacles.slice(0, OBSTACLES_NAMED_MAX).map((each) => each.description);
  const others = obstacles.length - named.length;
  return others ? `${named.join("; ")}; and ${others} more` : named.join("; ");
}

/**
 * @param {Erasure} erasure
 * @param {ClientError} failure
 */
function errorOfLoss(erasure, failure) {
  const predicate = `may not be erased, because the cluster no longer knows its erasure (${failure.message})`;
  const advice = `If the thing is still there, erase it again; ${NEW_CALL}`;
  return errorAbout("outcome-unknown", undefined, erasure, `${predicate}. ${advice}`);
}

/** @param {Erasure} erasure It has ended, but not as erased. */
function errorOfEnd(erasure) {
  if (erasure.state === "not_found") {
    const predicate = "was not found: there is no trace of it in the cluster, the store or the trash";
    return errorAbout("refused", "RESOURCE_NOT_FOUND", erasure, predicate);
  }
  if (erasure.state === "cancelled") {
    const damage = erasure.hasBegun ? ", after a part of it may have been deleted" : "";
    return errorAbout("refused", "NOT_ERASED", erasure, `is not erased: the erasure was cancelled${damage}`);
  }
  const predicate = "may not be erased: this client does not know the state of its erasure; upgrade the client";
  return errorAbout("outcome-unknown", undefined, erasure, predicate);
}

module.exports = { erase };
