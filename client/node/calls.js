// The connection of the client's thread, and the calls that need more than sending.
//
// - The program's calls take turns, so that thousands at once neither time out nor delay a heartbeat.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { port } = require("node:worker_threads").workerData;
const { methodOf, recordOf, requestOf } = require("./api");
const { Connection, errorOf, finalError, retryDelayMs } = require("./connection");
const { GarbageTruckError, isDenied, isLasting } = require("./error");
const { holderHost, userName } = require("./host");
const { isUnanswered } = require("./outage");
const { Postponed } = require("./postponed");
const { shared } = require("./sharing");
const { quotedInAscii } = require("./text");

const BATCH_ITEMS_MAX = 1000;
const TURNS_MAX = 128; // further calls wait
const UNWANTED_TICKET_MS = 60_000;
const GRACE_WARNINGS_MAX = 128;
const NOT_ENDED_YET = "a ticket could not be ended yet, and may stay open until it expires";

const waiting = [];
const graceWarnings = new Set();
let turns = 0;
let answeredAt = -Infinity;
let timeoutMsDefault;
let connection;
let postponedCalls;
let hasCredentials;
let holder;

const tell = (message) => port.postMessage(message);
const warn = (warning, { mayRepeat } = {}) => tell({ warning, mayRepeat });
const outage = () => connection.outage;
const postponed = () => postponedCalls;
const stream = (...parameters) => connection.stream(...parameters);
const route = () => connection.route;

function connect(options) {
  connection = new Connection(options, warn);
  postponedCalls = new Postponed(connection.outage);
  hasCredentials = Boolean(options.token || options.tokenFile || options.tls);
  timeoutMsDefault = options.timeoutMs;
}

/** A renewal never waits, nor does a call with a timeout of its own. Waiting counts only while no call is answered. */
async function call(name, fields, timeoutMs, how) {
  if (timeoutMs !== undefined || name === "LeaseService.Renew") return connection.call(name, fields, timeoutMs, how);
  const [askedAt, waits] = [performance.now(), turns === TURNS_MAX];
  if (waits) await new Promise((resolve) => waiting.push(resolve));
  else turns++;
  try {
    const leftMs = timeoutMsDefault - (waits ? performance.now() - Math.max(askedAt, answeredAt) : 0);
    if (waits && leftMs <= 0) throw new GarbageTruckError("unavailable", "the calls before this one got no answer");
    const answer = await connection.call(name, fields, leftMs);
    answeredAt = performance.now();
    return answer;
  } catch (error) {
    if (error.kind === "refused") answeredAt = performance.now();
    throw error;
  } finally {
    if (waiting.length) waiting.shift()();
    else turns--;
  }
}

function* chunks(items, size = BATCH_ITEMS_MAX) {
  for (let start = 0; start < items.length; start += size) yield items.slice(start, start + size);
}

/** `user@host`, or under a grant a name that it allows. */
const defaultHolder = shared(async () => {
  if (holder) return holder;
  const name = `${userName()}@${holderHost()}`;
  try {
    const allowed = (hasCredentials && (await call("AccessService.WhoAmI", {})).message.grant?.holders) || [];
    holder = allowed.find((each) => each.endsWith("*"))?.slice(0, -1).concat(name) ?? allowed[0] ?? name;
  } catch (error) {
    if (!isDenied(error)) throw error; // the caller's own call is still sent: its refusal is a sign of life
  }
  return holder ?? name;
});

/** All processes of a host share it, so that the crash of one service does not look like a fleet that is cut off. */
async function temporaryHolder() {
  return (await defaultHolder()).replace(`${userName()}@${holderHost()}`, `temp@${holderHost()}`);
}

async function acquire(request, timeoutMs) {
  if (!request.sessionId) request.holder ||= await defaultHolder();
  const { message, firstSent } = await call("LeaseService.Acquire", request, timeoutMs);
  if (request.resource && !request.generation) warnAbout(message.lease, request);
  const { graceWarning } = message.lease;
  if (graceWarning && !graceWarnings.has(graceWarning) && graceWarnings.size < GRACE_WARNINGS_MAX) {
    graceWarnings.add(graceWarning);
    warn(graceWarning);
  }
  const deadline = { sent: firstSent, ms: message.lease.remainingMs };
  return { record: message.lease, deadline, incarnation: message.header };
}

function warnAbout({ resource, similarResource, kept, containsKept }, { cleanup, cleanups, keepsOnSuccess }) {
  const name = JSON.stringify(resource);
  if (similarResource) {
    const [made, similar] = [resource, similarResource].map(quotedInAscii);
    warn(`the lease made a new resource ${made} and does not protect ${similar}`);
  }
  if (keepsOnSuccess) return; // what was there before is meant to stay
  if (kept && (cleanup || cleanups)) warn(`${name} was kept, and what was kept is not cleaned; unkeep takes that back`);
  if (containsKept) warn(`${name} contains something that was kept, so it is not cleaned; unkeep takes that back`);
}

/** Only the batch has the field `reason`. */
async function release({ leaseId, reason, ...how }, timeoutMs) {
  if (!reason) return void (await call("LeaseService.Release", { leaseId, ...how }, timeoutMs));
  const request = { leaseIds: [leaseId], reason, ...how };
  const { message, sent, firstSent } = await call("LeaseService.BatchRelease", request, timeoutMs);
  if (message.errors.length) throw finalError(errorOf(message.errors[0].status), firstSent !== sent);
}

/** Try again after a pause, without keeping the process alive. `attempt` gets the new number of failures. */
function later(failures, attempt) {
  sleep(retryDelayMs(failures + 1)).then(() => attempt(failures + 1));
}

/** Returns after one call. If that fails, it is repeated until the cluster answers or the client ends. */
async function endTicket(ticket, failures = 0) {
  try {
    await call("TemporaryService.EndTicket", { ticket });
  } catch (error) {
    if (!failures) warn(`${NOT_ENDED_YET}: ${error.message}`);
    later(failures, (count) => endTicket(ticket, count));
  }
}

/**
 * As `endTicket`, with `failFast`. Without an answer the call is postponed, and the block's release then follows it.
 * `confirmLeases` rejects while the ticket may be all that protects a thing in use.
 */
async function endTicketOrPostpone(ticket, confirmLeases) {
  const end = async () => {
    await confirmLeases();
    await call("TemporaryService.EndTicket", { ticket }).catch((error) => {
      if (isUnanswered(error)) throw error;
      return endTicket(ticket); // a refusal may pass, but no release waits for that
    });
  };
  try {
    outage().admit();
    await end();
  } catch (error) {
    warn(`${NOT_ENDED_YET}: ${error.message}`);
    postponedCalls.add(end, ticket);
  }
}

/**
 * As `endTicket`, for a `HandOver` whose answer nobody got. The same secret gives the same ticket. So this learns its
 * text, and a first attempt that arrives later is void.
 */
async function takeBack(request, failures = 0) {
  try {
    const ttlMs = Math.min(request.ttlMs, UNWANTED_TICKET_MS);
    await endTicket((await call("TemporaryService.HandOver", { ...request, ttlMs })).message.ticket);
  } catch (error) {
    if (!isLasting(error)) later(failures, (count) => takeBack(request, count));
  }
}

const withinMs = (timeoutMs) => timeoutMs ?? timeoutMsDefault;

/** Returns the response as a record. */
async function read(name, filter, timeoutMs, how) {
  const { resolvedRequestType, resolvedResponseType } = methodOf(name);
  const { message } = await call(name, requestOf(resolvedRequestType, filter), timeoutMs, how);
  return recordOf(resolvedResponseType, message);
}

module.exports = {
  acquire, call, chunks, connect, defaultHolder, endTicket, endTicketOrPostpone, later, outage,
  postponed, read, release, route, stream, takeBack, tell, temporaryHolder, warn, withinMs,
};
