// Makes text safe to show. A name may hold anything, such as a line break or a character that reverses the text.
"use strict";

const UNPRINTABLE = /(?! )[\p{C}\p{Z}]/gu;
const TICKET = /(gtt_[\w-]{4})[\w-]{20,}/g; // what stays is a part of its checksum

function escape(character) {
  if (character === "\n") return "\\n";
  return character.replace(/[^]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** The text of every error and warning passes here, so none shows a ticket. */
function escaped(text) {
  return String(text).replace(TICKET, "$1[hidden]").replace(UNPRINTABLE, escape);
}

/** For names that may differ only in their Unicode form, and so look alike. */
function quotedInAscii(name) {
  return JSON.stringify(name).replace(/[^ -~]/g, escape);
}

/** Every warning leaves through here. With an `error`, the frames of its stack follow. */
function emitWarning(text, error) {
  const frames = typeof error?.stack === "string" ? error.stack.replace(error.message, "").split("\n").slice(1) : [];
  const detail = frames.map(escaped).join("\n") || undefined;
  process.emitWarning(escaped(text), { type: "GarbageTruckWarning", detail });
}

module.exports = { UNPRINTABLE, emitWarning, escaped, quotedInAscii };
