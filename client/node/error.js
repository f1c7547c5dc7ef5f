// The client's errors. index.d.ts describes their fields.
"use strict";

const { escaped } = require("./text");

class GarbageTruckError extends Error {
  name = "GarbageTruckError";

  constructor(kind, message, { reason = "", metadata = {}, retryAfterMs } = {}) {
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

/** Whether an error says that a lease or session is over. No other error does, not even a denied renewal. */
function isOver(error) {
  return /^(LEASE|SESSION)_(ENDED|NOT_FOUND)$/.test(error.reason);
}

function isDenied(error) {
  return ["PERMISSION_DENIED", "UNAUTHENTICATED"].includes(error.reason);
}

function mayHaveApplied(error) {
  return ["outcome-unknown", "server-fault"].includes(error.kind);
}

function sessionIsOver() {
  return new GarbageTruckError("lost", "the session is closed or lost; open another one");
}

module.exports = { EventsLost, GarbageTruckError, invalid, isDenied, isOver, mayHaveApplied, sessionIsOver };
