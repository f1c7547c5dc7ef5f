// What comes before a keep or a ticket: the thing must not depend on a temporary one, and must be on the disk (I21).
// It runs on the client's thread, so that a keep which has begun outlasts its caller's wait and a close.
"use strict";

const path = require("node:path");
const { call, withinMs } = require("./calls");
const { makeDurable, syncMachine } = require("./durability");
const { invalid } = require("./error");
const { linkProblem } = require("./keep_as");
const { DRAWN_NAME, isInBucket, locationOf, seesRoot } = require("./places");

const LOCATE_MS_MAX = 2000;

/** @typedef {{ root: string, path: string }} Place */

/**
 * For the thing of a block.
 * @param {string} method What a refusal names.
 * @param {Place} place
 * @param {number} [timeoutMs]
 */
async function prepareThing(method, place, timeoutMs) {
  if (isInBucket(place)) return;
  /** @param {Place} each */
  const findOwner = async (each) => (await call("TemporaryService.FindOwner", { place: each }, timeoutMs)).message;
  const problem = await linkProblem(place, findOwner, true);
  if (problem) throw invalid(method, problem);
  await makeDurable(locationOf(place));
}

/**
 * For all that the cleanups of a lease would delete. Only a resource with a drawn name is known to have just one.
 * @param {string} leaseId
 * @param {{ place?: Place, timeoutMs?: number }} how `place` is that of the lease's block, if it has one.
 */
async function prepareLease(leaseId, { place, timeoutMs }) {
  if (place) await prepareThing("keep", place);
  if (place && (isInBucket(place) || DRAWN_NAME.test(path.basename(place.path)))) return;
  const files = await findFiles(leaseId, timeoutMs);
  if (!files) await syncMachine();
  for (const file of files ?? []) await makeDurable(locationOf(file));
}

/**
 * Undefined if they are not known, or if this program may have written them under other paths than the nodes'.
 * @param {string} leaseId
 * @param {number} [timeoutMs]
 * @returns {Promise<Place[] | undefined>}
 */
async function findFiles(leaseId, timeoutMs) {
  const answer = await call("LeaseService.GetLease", { leaseId }, Math.min(LOCATE_MS_MAX, withinMs(timeoutMs))).catch(
    () => undefined,
  );
  if (!answer?.message.knowsFiles) return undefined;
  const { files } = answer.message;
  return (await Promise.all(files.map(seesRoot))).every(Boolean) ? files : undefined;
}

module.exports = { prepareLease, prepareThing };
