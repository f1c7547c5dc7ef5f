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

function decode(bytes) {
  if (bytes.includes(0)) throw new Error("is not UTF-8 text: it has NUL bytes, as UTF-16 has, so save it as UTF-8");
  const text = new TextDecoder().decode(bytes); // this drops a leading byte order mark
  // OpenSSL would skip the certificate that follows a mark, without an error.
  if (text.includes("\ufeff")) throw new Error("has a byte order mark after its start, so remove that character");
  return text;
}

/**
 * Returns the text of a UTF-8 file. An error's message ends the sentence "the file …". `waitsForPipe`: wait for a
 * command that writes into a pipe, as in `<(command)`.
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
  const text = decode(bytes);
  if (!text.trim()) throw new Error("is empty");
  return text;
}

module.exports = { readText, withFile };
