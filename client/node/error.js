// The client's errors. index.d.ts describes their fields.
"use strict";

const { escaped } = require("./text");

const REASONS = { "outcome-unknown": "OUTCOME_UNKNOWN" }; // the other kinds stand for many

class GarbageTruckError extends Error {
  name = "GarbageTruckError";

  constructor(kind, message, { reason = REASONS[kind] ?? "", metadata = {}, retryAfterMs } = {}) {
    super(escaped(message));
    Object.assign(this, { kind, reason, metadata, retryAfterMs });
  }
}

class EventsLost extends GarbageTruckError {
  static reason = "EVENT_INDEX_TOO_OLD";
  name = "EventsLost";

  constructor(message, metadata) {
    super("refused", message, { reason: EventsLost.reason, metadata });
  }
}

/** Build the error for an argument that cannot be sent. */
function invalid(field, problem) {
  return new GarbageTruckError("refused", `${field}: ${problem}`, { reason: "INVALID_ARGUMENT" });
}

/** Returns a function that gives an error the stack of the present call of `called`, in place of this client's. */
function callSite(called) {
  const site = {};
  Error.captureStackTrace(site, called);
  return (error) => Object.assign(error, { stack: site.stack.replace("Error", () => String(error)) });
}

/** Whether an error says that a lease or session is over. No other error does, not even a denied renewal. */
function isOver(error) {
  return /^(LEASE|SESSION)_(ENDED|NOT_FOUND)$/.test(error.reason);
}

/** Whether a refusal says that a thing has gone, or is going. */
function isGone(error) {
  return ["GONE", "RESOURCE_NOT_FOUND", "RESOURCE_BEING_CLEANED"].includes(error.reason);
}

/** Whether a call was refused because its thing is marked for erasure. The reason depends on the call. */
function isBeingErased(error) {
  return error.kind === "refused" && Boolean(error.metadata?.erasure);
}

function isDenied(error) {
  return ["PERMISSION_DENIED", "UNAUTHENTICATED"].includes(error.reason);
}

/** Whether a call would be refused again later. */
function isLasting(error) {
  return error.kind === "refused" && !/^((MEMORY|STORAGE)_LOW|UNAUTHENTICATED)$/.test(error.reason);
}

function mayHaveApplied(error) {
  return ["outcome-unknown", "server-fault"].includes(error.kind);
}

function sessionIsOver() {
  return new GarbageTruckError("lost", "the session is closed or lost; open another one");
}

module.exports = {
  EventsLost, GarbageTruckError, callSite, invalid, isBeingErased, isDenied, isGone, isLasting, isOver,
  mayHaveApplied, sessionIsOver,
};
