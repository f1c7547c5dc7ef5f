// Finds the files that this process has open. Only Linux tells. It runs on the client's thread.
"use strict";

const { lstatSync, readlinkSync } = require("node:fs");
const fs = require("node:fs/promises");
const { setImmediate } = require("node:timers/promises");
const { isWithin } = require("./mounts");
const { isThere } = require("./places");

const DESCRIPTORS = "/proc/self/fd";
const DESCRIPTORS_AT_ONCE = 100;
const OWNER_WRITES = 0o200;

/** @typedef {{ file: string, descriptor: number, isWritten: boolean }} OpenFile */

/** @type {Promise<OpenFile[]>} */
let latestSearch = Promise.resolve([]);
/** @type {Promise<OpenFile[]> | undefined} The calls that wait share it. */
let nextSearch;

/** It pauses, so that heartbeats go on. */
async function searchDescriptors() {
  const found = [];
  nextSearch = undefined; // a later call may have opened or closed a file that this search has passed
  for (const [count, each] of (await fs.readdir(DESCRIPTORS).catch(() => [])).entries()) {
    if (count % DESCRIPTORS_AT_ONCE === 0) await setImmediate();
    try {
      const link = `${DESCRIPTORS}/${each}`;
      const file = readlinkSync(link); // no disk is asked
      if (!file.startsWith("/")) continue;
      found.push({ file, descriptor: Number(each), isWritten: Boolean(lstatSync(link).mode & OWNER_WRITES) });
    } catch {} // it was closed
  }
  return found;
}

/**
 * The open files at or below a path that has no links.
 * @param {string} real
 */
async function openFilesIn(real) {
  nextSearch ??= latestSearch.then(searchDescriptors);
  latestSearch = nextSearch;
  return (await latestSearch).filter(({ file }) => isWithin(file, real));
}

/**
 * A file at or below this path that is open for writing, if there is one.
 * @param {string} thing
 */
async function fileBeingWritten(thing) {
  for (const { file, isWritten } of await openFilesIn(await fs.realpath(thing).catch(() => thing))) {
    if (isWritten && (await isThere(file))) return file;
  }
  return undefined;
}

module.exports = { fileBeingWritten, openFilesIn };
