// Remembers the latest keeps of temporary things on the client's thread, and repeats by target those that a restore
// has lost. Their leases may be lost, too, while the backup has what made them temporary.
"use strict";

const { call, chunks, later, temporaryHolder, warn } = require("./calls");
const { isLasting, isTooOld } = require("./error");
const { RELEASES_REMEMBERED_MAX } = require("./leaked_leases");

const REPEATS_AT_ONCE_MAX = 16;
const TOKENS_PER_INCARNATION = 2 ** 40;

const keeps = [];
let latest = { incarnation: 0 };

/** `kept` is the `KeepRequest` that repeats it, with both `place` and `ticket` if the thing has one. */
function noteKeep(kept) {
  if (keeps.unshift(kept) > RELEASES_REMEMBERED_MAX) keeps.pop();
}

/** Once for each incarnation that a session meets. */
function repeatKeepsIn(incarnation) {
  const isEarlier = ({ earlierToken }) => earlierToken < incarnation * TOKENS_PER_INCARNATION;
  if (incarnation > latest.incarnation) latest = { incarnation, done: repeatKeeps(keeps.filter(isEarlier)) };
  return latest.done;
}

/** Go back from the latest. Returns after one pass; what failed is repeated. */
async function repeatKeeps(left, failures = 0) {
  const failed = [];
  for (const some of chunks(left, REPEATS_AT_ONCE_MAX)) {
    await Promise.all(some.map((each) => repeat(each).catch(() => failed.push(each))));
  }
  if (failed.length) later(failures, (count) => repeatKeeps(failed, count));
}

/** The node repeats it only if the backup lacked it. If the ticket is lost, too, the thing is named by its place. */
async function repeat(kept, { place, ticket, ...earlier } = kept) {
  try {
    const request = { ...earlier, ...(ticket ? { ticket } : { place }), holder: await temporaryHolder() };
    const { message } = await call("TemporaryService.Keep", request);
    if (message.token) Object.assign(kept, { earlierToken: message.token, earlierLeaseId: "" });
  } catch (error) {
    if (isTooOld(error)) return;
    if (!isLasting(error)) throw error;
    if (ticket) await repeat(kept, { place, ...earlier });
    else warn(`a restore may have lost a keep, which cannot be repeated: ${error.message}`);
  }
}

module.exports = { noteKeep, repeatKeepsIn };
