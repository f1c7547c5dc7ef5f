// The client's one error class. index.d.ts describes its fields.
"use strict";

const { escaped } = require("./text");

class GarbageTruckError extends Error {
  name = "GarbageTruckError";

  constructor(kind, message, { reason = "", metadata = {}, retryAfterMs } = {}) {
    super(escaped(message));
    Object.assign(this, { kind, reason, metadata, retryAfterMs });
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

function sessionIsOver() {
  return new GarbageTruckError("lost", "the session is closed or lost; open another one");
}

module.exports = { GarbageTruckError, invalid, isDenied, isOver, sessionIsOver };
