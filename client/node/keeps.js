// Remembers the latest keeps on the client's thread, and repeats by target those that a restore has lost. Their leases
// may be lost, too, while the backup has what made them temporary.
//
// Every answer names its incarnation, so the client asks for that only while it is idle.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { call, chunks, later, warn } = require("./calls");
const { heard, retryDelayMs } = require("./connection");
const { isLasting } = require("./error");

const KEEPS_REMEMBERED_MAX = 4096;
const REPEATS_AT_ONCE_MAX = 16;
const TOKENS_PER_INCARNATION = 2 ** 40;
const RESOURCE_BYTES_MAX = 1024;
const ASK_EVERY_MS = 5000;
const ASKS_MAX = 720; // an idle client stops asking after so many answers: by then a backup has its keeps
const CLOSE_MS_MAX = 2000;

/** By the name of the resource, or else of the place: `{ request, incarnation }`, the latest known to have it. */
const keeps = new Map();
let asksLeft = 0;
let isAsking = false;
let repeating;

/** `request` is the `KeepRequest` that repeats it. `incarnation` had answered before the keep was sent. */
function noteKeep(name, request, incarnation = 0) {
  if (Buffer.byteLength(name) <= RESOURCE_BYTES_MAX) request.resource = name;
  incarnation = Math.max(incarnation, Math.floor(request.earlierToken / TOKENS_PER_INCARNATION));
  keeps.delete(name);
  keeps.set(name, { request, incarnation });
  if (keeps.size > KEEPS_REMEMBERED_MAX) keeps.delete(keeps.keys().next().value);
  asksLeft = ASKS_MAX;
  heard.onIncarnation = repeatKeeps;
  if (!isAsking) askWhileIdle();
  if (incarnation < heard.incarnation) repeatKeeps();
}

/** For a lease that the client knows only by its id. */
async function noteKeepOf(leaseId, failures = 0) {
  try {
    const { lease } = (await call("LeaseService.GetLease", { leaseId })).message;
    noteKeep(lease.resource, { earlierToken: lease.fencingToken, earlierLeaseId: leaseId });
  } catch (error) {
    if (error.kind !== "refused") later(failures, (count) => noteKeepOf(leaseId, count));
  }
}

/** The `KeepRequest` that repeats the keep of a lease. */
function repetitionOf({ record, request: { cleanup, cleanups = cleanup && [cleanup], ticket } = {} }) {
  return { earlierToken: record.fencingToken, earlierLeaseId: record.id, cleanups, ticket };
}

/** A temporary thing's keep can be repeated by its place, even if the restore has lost its resource. */
const notePlace = (name, place) => void Object.assign(keeps.get(name)?.request ?? {}, { place });

/** The program has taken its keep back. */
const forgetKeep = (name) => keeps.delete(name);

/** A client that ends waits for this. */
const keepsRepeated = () => repeating && Promise.race([repeating, sleep(CLOSE_MS_MAX)]);

async function askWhileIdle() {
  for (isAsking = true; asksLeft > 0; ) {
    const { answers } = heard;
    await sleep(ASK_EVERY_MS);
    if (heard.answers !== answers) continue;
    const error = await call("AccessService.WhoAmI", {}, ASK_EVERY_MS).then(() => null, (failure) => failure);
    if (!error || error.kind === "refused") asksLeft--;
  }
  isAsking = false;
}

function repeatKeeps() {
  repeating ??= repeatAll();
}

/** Go back from the latest. One that fails lets the others go first. */
async function repeatAll() {
  const unchecked = () => [...keeps].filter(([, kept]) => kept.incarnation < heard.incarnation).reverse();
  let failures = 0;
  await null; // `repeating` is set first
  for (let left; (left = unchecked()).length; ) {
    for (const some of chunks(left, REPEATS_AT_ONCE_MAX)) {
      const results = await Promise.allSettled(some.map((each) => repeat(...each)));
      if (results.some((each) => each.status === "rejected")) await sleep(retryDelayMs(++failures));
    }
  }
  repeating = undefined;
}

/** The node repeats it only if the backup lacked it. */
async function repeat(name, kept) {
  const { incarnation } = heard;
  try {
    const token = keeps.get(name) === kept && (await call("TemporaryService.Keep", kept.request)).message.token;
    if (token) Object.assign(kept.request, { earlierToken: token, earlierLeaseId: "" });
  } catch (error) {
    if (!isLasting(error) || error.reason === "NAMESPACE_NOT_FOUND") throw error;
    const thing = JSON.stringify(name);
    const text = `a restore of the cluster may have lost the keep of ${thing}, and the keep cannot be repeated`;
    warn(`${text}: ${error.message}`);
  }
  kept.incarnation = incarnation;
}

module.exports = { forgetKeep, keepsRepeated, noteKeep, noteKeepOf, notePlace, repetitionOf };
