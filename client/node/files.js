// Reads the small text files that people make: tokens, certificates, keys and host ids. It blocks.
"use strict";

const fs = require("node:fs");

const CHUNK_BYTES = 4000;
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

/** Read to the end, or until there are more than `bytesMax`. */
function readBytes(descriptor, bytesMax, waitsForPipe) {
  const chunks = [];
  for (let size = 0, count = -1; count && size <= bytesMax; ) {
    const chunk = Buffer.allocUnsafe(CHUNK_BYTES);
    try {
      size += count = fs.readSync(descriptor, chunk);
      chunks.push(chunk.subarray(0, count));
    } catch (error) {
      if (error.code !== "EAGAIN" || !waitsForPipe) throw error;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, PIPE_POLL_MS);
    }
  }
  return Buffer.concat(chunks);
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
    bytes = withFile(file, flags, (each) => readBytes(each, bytesMax, waitsForPipe));
  } catch ({ code }) {
    throw Object.assign(new Error(PROBLEMS[code] ?? `cannot be read (${code})`), { code });
  }
  if (bytes.length > bytesMax) throw new Error(`is larger than ${bytesMax} bytes`);
  const text = decode(bytes).replaceAll("\ufeff", "").replace(/\r\n?/g, "\n");
  if (!text.trim()) throw new Error("is empty");
  return text;
}

module.exports = { readText, withFile };
