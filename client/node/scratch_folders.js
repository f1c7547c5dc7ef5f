// A client's scratch folders, in which blocks with `fallback` make their things without a call.
// It agrees with client/temporary/scratch_folders.py.
//
// At any time, one folder is *current* for each `dir` and set of terms. A folder that is *retired* gets no new things,
// and its lease is released when the last of its things has ended (I15). So a long block pins only its own folder.
"use strict";

const path = require("node:path");

/** Others may pass through a scratch folder, so that the mode of each thing decides who can open it. */
const FOLDER_MODE = 0o711;
/** How long a folder stays current. Whatever a program has left in it can go only after that. */
const AGE_MS_MAX = 60_000;
/** A folder is retired after it has been unused for this long. */
const UNUSED_MS = 5000;
/** The most current folders. A further one retires the oldest. */
const CURRENT_MAX = 16;

/** One leased folder, and a count of its things. It begins with the thing for which it was made. */
class ScratchFolder {
  /** @type {Set<string>} The marker files that were made in it. They stay until it goes. */
  markers = new Set();
  #things = 1;
  #isRetired = false;
  #madeAt = performance.now();
  #unused = setTimeout(() => this.#things === 0 && this.retire(), UNUSED_MS).unref();
  #release;

  /**
   * @param {{ root: string, path: string }} place
   * @param {string} realPath
   * @param {import("garbagetruck-cluster").Lease} lease
   * @param {() => unknown} release
   */
  constructor(place, realPath, lease, release) {
    this.place = place;
    this.realPath = realPath;
    this.name = path.basename(realPath);
    this.lease = lease;
    this.#release = release;
  }

  /** Count a new thing, unless the folder takes no more. Returns whether it was counted. */
  join() {
    if (this.lease.remainingMs === 0 || performance.now() > this.#madeAt + AGE_MS_MAX) this.retire();
    if (!this.#isRetired) this.#things += 1;
    return !this.#isRetired;
  }

  /** Count one thing fewer. */
  leave() {
    this.#things -= 1;
    if (this.#isRetired) this.#releaseIfEmpty();
    else this.#unused.refresh();
  }

  retire() {
    if (this.#isRetired) return;
    this.#isRetired = true;
    clearTimeout(this.#unused);
    this.#releaseIfEmpty();
  }

  #releaseIfEmpty() {
    if (this.#things === 0) this.#release();
  }
}

/** The current scratch folders of one client. A key stands for a `dir` and the terms of a lease. */
class ScratchFolders {
  /** @type {Map<string, Promise<unknown>>} For each folder that a block is making, the end of that attempt. */
  openings = new Map();
  /** @type {Map<string, ScratchFolder>} */
  #current = new Map();
  /** @type {Map<string, number>} */
  #refusedAt = new Map();

  /**
   * Count a new thing in the current folder, and return that. Returns undefined if a new folder is needed.
   * @param {string} key
   */
  joinCurrent(key) {
    const folder = this.#current.get(key);
    return folder?.join() ? folder : undefined;
  }

  /**
   * Make a folder, which becomes the current one.
   * @param {string} key
   * @param {() => Promise<ScratchFolder>} make
   */
  async open(key, make) {
    const { promise, resolve } = Promise.withResolvers();
    this.openings.set(key, promise);
    try {
      const folder = await make();
      this.#retire(key);
      this.#current.set(key, folder);
      for (const oldest of [...this.#current.keys()].slice(0, -CURRENT_MAX)) this.#retire(oldest);
      return folder;
    } finally {
      if (this.openings.get(key) === promise) this.openings.delete(key);
      resolve(undefined);
    }
  }

  /**
   * Remember for a while that no folder can be made, so that the next blocks do not ask again.
   * @param {string} key
   */
  noteRefusal(key) {
    if (this.#refusedAt.size >= CURRENT_MAX) this.#refusedAt.clear();
    this.#refusedAt.set(key, performance.now());
  }

  /** @param {string} key */
  mayOpen(key) {
    return performance.now() > (this.#refusedAt.get(key) ?? -Infinity) + AGE_MS_MAX;
  }

  retireAll() {
    for (const key of this.#current.keys()) this.#retire(key);
  }

  /** @param {string} key */
  #retire(key) {
    this.#current.get(key)?.retire();
    this.#current.delete(key);
  }
}

module.exports = { FOLDER_MODE, ScratchFolder, ScratchFolders };
