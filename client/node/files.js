// Reads the small text files that people make: tokens, certificates, keys and host ids. It blocks.
"use strict";

const fs = require("node:fs");

const PIPE_POLL_MS = 10;
const PROBLEMS = {
  ENOENT: "does not exist",
  EISDIR: "is a folder",
  EACCES: "is not readable for this user",
  EAGAIN: "is a pipe whose writer has not finished",
};

function withFile(file, flags, use) {
  const descriptor = fs.openSync(file, flags);
  try {
    return use(descriptor);
  } finally {
    fs.closeSync(descriptor);
  }
}

/** Returns the part of `bytes` that was filled. */
function fill(descriptor, bytes, waitsForPipe) {
  let size = 0;
  for (let count = -1; count && size < bytes.length; ) {
    try {
      size += count = fs.readSync(descriptor, bytes.subarray(size));
    } catch (error) {
      if (error.code !== "EAGAIN" || !waitsForPipe) throw error;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, PIPE_POLL_MS);
    }
  }
  return bytes.subarray(0, size);
}

/** These files begin with an ASCII character, so a zero byte shows UTF-16 even without a byte order mark. */
function decode(bytes) {
  const isEven = bytes.length % 2 === 0;
  if (isEven && (bytes[0] === 0xff || bytes[1] === 0)) return bytes.toString("utf16le");
  if (isEven && (bytes[0] === 0xfe || bytes[0] === 0)) return bytes.swap16().toString("utf16le");
  return bytes.toString("utf8");
}

/**
 * Returns UTF-8 or UTF-16 text without byte order marks, and with "\n" between lines. An error's message ends the
 * sentence "the file …". `waitsForPipe`: wait for a command that writes into a pipe, as in `<(command)`.
 */
function readText(file, bytesMax, { waitsForPipe = false } = {}) {
  const flags = fs.constants.O_RDONLY | fs.constants.O_NONBLOCK; // or a pipe without a writer would block for ever
  let bytes;
  try {
    bytes = withFile(file, flags, (each) => fill(each, Buffer.allocUnsafe(bytesMax + 1), waitsForPipe));
  } catch ({ code }) {
    throw Object.assign(new Error(PROBLEMS[code] ?? `cannot be read (${code})`), { code });
  }
  if (bytes.length > bytesMax) throw new Error(`is larger than ${bytesMax} bytes`);
  const text = decode(bytes).replaceAll("\ufeff", "").replace(/\r\n?/g, "\n");
  if (!text.trim()) throw new Error("is empty");
  return text;
}

module.exports = { readText, withFile };
