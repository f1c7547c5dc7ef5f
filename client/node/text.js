// Makes text safe to show. A name may hold anything, such as a line break or a character that reverses the text.
"use strict";

const UNPRINTABLE = /(?! )[\p{C}\p{Z}]/gu;

function escape(character) {
  if (character === "\n") return "\\n";
  return character.replace(/[^]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

function escaped(text) {
  return String(text).replace(UNPRINTABLE, escape);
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
