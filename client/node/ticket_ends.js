// The tickets whose end waits briefly for the release of their block, so that one call ends both. It runs on the
// client's thread, so a busy or exiting program delays nothing. It agrees with client/temporary/end_ticket.py.
"use strict";

const RELEASE_WAIT_MS = 50;

/** @type {Map<string, { timer: NodeJS.Timeout, end: () => Promise<void> }>} */
const waiting = new Map();
/** @type {Map<string, Promise<void>>} */
const sending = new Map();

/**
 * Call `end` soon, unless a release takes the ticket first.
 * @param {string} ticket
 * @param {() => Promise<void>} end
 */
function add(ticket, end) {
  if (!waiting.has(ticket)) waiting.set(ticket, { timer: setTimeout(send, RELEASE_WAIT_MS, ticket), end });
}

/** @param {string} ticket */
function stopWaiting(ticket) {
  const found = waiting.get(ticket);
  clearTimeout(found?.timer);
  waiting.delete(ticket);
  return found;
}

/** @param {string} ticket */
function send(ticket) {
  const sent = stopWaiting(ticket)?.end();
  if (!sent) return;
  sending.set(ticket, sent);
  sent.finally(() => sending.delete(ticket));
}

/**
 * Resolves to the ticket if the caller is to end it. If its end is under way, this waits for that instead.
 * @param {string} ticket
 */
async function take(ticket) {
  if (stopWaiting(ticket)) return ticket;
  await sending.get(ticket);
  return "";
}

/** End all tickets now, because the client is closing. */
async function finish() {
  for (const ticket of waiting.keys()) send(ticket);
  await Promise.all(sending.values());
}

module.exports = { add, finish, take };
