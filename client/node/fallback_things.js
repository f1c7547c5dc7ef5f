// A fallback thing: the file or folder of a block with `fallback`. It agrees with client/temporary/fallback_things.py.
//
// It lies in a leased scratch folder, or without an answer from the cluster in the system's temporary folder. This
// process then deletes it. Where no folder can be leased, it is leased itself. It always lasts until its own block and
// every `use` of it on this thread have ended (I15), so that such a `use` can do without the cluster.
"use strict";

const { randomUUID } = require("node:crypto");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const { GarbageTruckError, invalid } = require("./error");
const { mountPointWithin } = require("./mounts");
const { isObjectUrl } = require("./object_stores");
const places = require("./places");
const { emitWarning } = require("./text");

/** How `run --fallback` tells its command's clients of its folder: a JSON object that says by path if it is leased. */
const RUN_VARIABLE = "GARBAGETRUCK_RUN_SCRATCH";
/**
 * Begins the name of a file beside a thing that this process deletes, if that lies in a root or a temporary folder.
 * Other processes then refuse to `use` that thing, since no lease would protect it. Elsewhere the nodes refuse that.
 */
const MARKER_PREFIX = ".garbagetruck-scratch-";
const DRAWN_NAMES = new RegExp(places.DRAWN_NAME, "g");
const OWNER_ONLY = 0o700;
/** Before a deletion, a subfolder with a longer path within its tree moves to the top, as paths have a limit. */
const NESTING_BYTES_MAX = 400;
const WHOLE_TREE = { recursive: true, force: true };

/** @typedef {{ root: string, path: string }} Place */
/** @typedef {import("garbagetruck-cluster").Lease} Lease */
/** @typedef {InstanceType<typeof import("./scratch_folders").ScratchFolder>} ScratchFolder */

/** @type {Map<string, FallbackThing>} By real path. */
const open = new Map();
/** @type {Set<string>} What has fallen back, and is not deleted yet. */
const toDeleteAtExit = new Set();

/** Counts the blocks that use one fallback thing. */
class FallbackThing {
  /** @type {ScratchFolder | undefined} */
  scratchFolder;
  #blocks = 1;
  /** @type {Lease | undefined} There is none if it has fallen back, or if `run` holds it. */
  #lease;
  /** @type {object | undefined} The client that holds that lease. */
  #client;
  /** Deletes or releases it. */
  #end = async () => {};

  /**
   * @param {string} realPath
   * @param {boolean} isLeased
   */
  constructor(realPath, isLeased) {
    this.path = realPath;
    this.isLeased = isLeased;
  }

  /**
   * Register a thing that a block has made in a root.
   * @param {Place} place
   * @param {object} client
   * @param {Lease} lease
   * @param {() => Promise<void>} release
   */
  static async leased(place, client, lease, release) {
    const made = new FallbackThing(await fs.promises.realpath(places.locationOf(place)), true);
    made.#lease = lease;
    made.#client = client;
    made.#end = release;
    open.set(made.path, made);
    return made;
  }

  /**
   * Make a thing in a scratch folder that has counted it.
   * @param {ScratchFolder} folder
   * @param {object} client
   * @param {string} name
   * @param {number | undefined} mode
   * @param {boolean} isFolder
   */
  static async inScratchFolder(folder, client, name, mode, isFolder) {
    const made = new FallbackThing(path.join(folder.realPath, name), true);
    for (const marker of [markerName(folder.name), markerName(name)]) {
      if (!folder.markers.has(marker)) await fs.promises.writeFile(path.join(folder.realPath, marker), "");
      folder.markers.add(marker);
    }
    await places.create(made.path, mode, isFolder, { makesParents: false });
    made.scratchFolder = folder;
    made.#lease = folder.lease;
    made.#client = client;
    made.#end = () => deleteThing(made.path).finally(() => folder.leave());
    open.set(made.path, made);
    return made;
  }

  /**
   * Make a thing in the system's temporary folder. It is deleted at the latest when the program exits.
   * @param {string} name
   * @param {number | undefined} mode
   * @param {boolean} isFolder
   */
  static async local(name, mode, isFolder) {
    const folder = await fs.promises.realpath(os.tmpdir());
    const needsMarker = places.DRAWN_NAME.test(folder) || (await places.placeOf(folder)).root;
    const made = new FallbackThing(path.join(folder, name), false);
    await places.create(made.path, mode, isFolder);
    if (toDeleteAtExit.size === 0) process.on("exit", deleteAtExit);
    toDeleteAtExit.add(made.path);
    if (needsMarker) await fs.promises.writeFile(markerOf(made.path), "");
    made.#end = () => deleteThing(made.path, { withMarker: true });
    open.set(made.path, made);
    return made;
  }

  /** Whether more than one block uses it. */
  get isShared() {
    return this.#blocks > 1;
  }

  /**
   * Whether its lease, if it has one, is this client's. The program may close another client at any time.
   * @param {object} client
   */
  protectsBlocksOf(client) {
    return this.#client === undefined || this.#client === client;
  }

  /**
   * Throw the loss if this client relies on the thing's lease, and the cluster may have deleted the thing.
   * @param {object} client
   */
  requireLease(client) {
    if (this.#client === client) this.#lease?.signal.throwIfAborted();
  }

  /** Count one more block, unless the thing has ended. Returns whether it was counted. */
  join() {
    if (this.#blocks === 0) return false;
    this.#blocks += 1;
    return true;
  }

  /** Count one block less, and end the thing if that was the last. */
  async leave() {
    this.#blocks -= 1;
    if (this.#blocks > 0) return;
    try {
      await this.#end();
    } finally {
      open.delete(this.path); // only now, so that a `use` does not take a thing that is being deleted for another file
    }
  }
}

/**
 * The open fallback thing that is or contains this real path.
 * A root within such a thing, as that of a test cluster under `run --fallback`, has its own rules.
 * It throws for a thing that another process or thread will delete itself.
 * @param {string} location
 * @param {Place} place
 */
async function find(location, place) {
  if (places.isInBucket(place)) return undefined;
  const ofRun = readRunVariable();
  for (const each of places.upwards(location)) {
    if (each === place.root) break;
    if (open.has(each)) return open.get(each);
    // `run` outlasts this process, so it counts as a block that never ends.
    if (each in ofRun) return new FallbackThing(each, ofRun[each]);
    if ((await hasMarker(each)) && (await places.isThere(each)) && !isInOwnScratchFolder(each)) {
      const problem = `${each} is private to another process or thread, which will delete it even if it is in use`;
      throw invalid("path", `${problem}; leave \`fallback\` out in that process or thread`);
    }
  }
  return undefined;
}

/**
 * Refuse a `use` of a scratch folder itself, or of a thing that its process has deleted. A lease on the folder would
 * succeed in both cases, and would protect no thing.
 * @param {string} location
 */
async function checkUseOutsideThings(location) {
  const name = path.basename(location);
  if (places.DRAWN_NAME.test(name) && (await places.isThere(path.join(location, markerName(name))))) {
    const problem = `${location} is a scratch folder, whose files are private to their blocks`;
    throw invalid("path", `${problem}; leave \`fallback\` out, or make a \`tempDir\``);
  }
  for (const each of places.upwards(location)) {
    if ((await hasMarker(each)) && !(await places.isThere(each))) {
      const text = `${location} is gone; a file or folder made with \`fallback\` is deleted when its block ends`;
      throw new GarbageTruckError("refused", text, { reason: "GONE" });
    }
  }
}

/** @param {string} file */
const hasMarker = (file) => places.DRAWN_NAME.test(path.basename(file)) && places.isThere(markerOf(file));

/**
 * Whether this thread has put the file beside one of its things, as with another suffix.
 * @param {string} file
 */
function isInOwnScratchFolder(file) {
  return [...open.values()].some(({ scratchFolder }) => scratchFolder?.realPath === path.dirname(file));
}

/** @param {string} thing */
const markerOf = (thing) => path.join(path.dirname(thing), markerName(path.basename(thing)));

/** @param {string} name */
const markerName = (name) => MARKER_PREFIX + (name.match(DRAWN_NAMES) ?? []).join("");

/** @returns {Record<string, boolean>} */
function readRunVariable() {
  try {
    return { ...JSON.parse(process.env[RUN_VARIABLE] ?? "{}") };
  } catch {
    return {};
  }
}

// -- Refusals ---------------------------------------------------------------------------------------------------------

/**
 * Throw if a fallback thing cannot be made there.
 * @param {string} location
 */
function checkFolder(location) {
  if (isObjectUrl(location)) {
    throw refusal("dir", `it cannot be in the bucket ${location}`, "give a folder");
  }
}

/**
 * Throw unless the fallback thing could be copied to the destination from any mount.
 * @param {string} source
 * @param {Place} destination
 */
async function checkKeepAs(source, destination) {
  const found = await fs.promises.stat(source).catch(() => undefined);
  if (found?.isDirectory()) {
    throw refusal("keepAs", "it cannot be kept as a whole folder", "keep its files, with `use` and keepAs");
  }
  if (!destination.root) {
    throw refusal("path", `it cannot be kept as ${destination.path}, outside the roots`, "give a path in a root");
  }
}

/**
 * Throw for a `keepAs` into a folder that has fallen back, of which the cluster knows nothing.
 * @param {Place} destination
 */
async function checkDestination(destination) {
  const location = places.locationOf(destination);
  const around = await find(location, destination);
  if (!around || around.isLeased) return;
  const text = `${location} would be deleted with the temporary ${around.path}; give a path outside it`;
  throw new GarbageTruckError("refused", text, { reason: "TARGET_OVERLAPS" });
}

/**
 * Build the error for something that would not work after a fallback, and is therefore always refused.
 * @param {string} field
 * @param {string} problem
 * @param {string} remedy
 */
function refusal(field, problem, remedy) {
  const rule = "a file or folder made with `fallback` is private to its block";
  return invalid(field, `${rule}, so ${problem}; ${remedy}, or leave \`fallback\` out`);
}

/** Build the error for `fallback` in a place, where a row could name a file that this process deletes. */
function rowsRefusal() {
  return refusal("dir", "it cannot be in a place whose files rows hold", "give another folder");
}

// -- Deleting ---------------------------------------------------------------------------------------------------------

/**
 * Delete a thing without a lease of its own. A failure is only a warning, because the block's work is done.
 * @param {string} thing
 */
async function deleteThing(thing, { withMarker = false } = {}) {
  try {
    await fs.promises.unlink(thing).catch(() => deleteTree(thing));
    if (withMarker) await fs.promises.rm(markerOf(thing), { force: true });
  } catch (error) {
    emitWarning(notDeleted(thing, error));
  }
  if (toDeleteAtExit.delete(thing) && toDeleteAtExit.size === 0) process.off("exit", deleteAtExit);
}

/** @param {string} thing */
async function deleteTree(thing) {
  refuseMounts(thing);
  await fs.promises.rm(thing, WHOLE_TREE).catch(() => deleteBlocking(thing));
}

function deleteAtExit() {
  for (const thing of toDeleteAtExit) {
    try {
      refuseMounts(thing);
      deleteBlocking(thing);
      fs.rmSync(markerOf(thing), { force: true });
    } catch (error) {
      console.error(notDeleted(thing, error)); // a warning would need the event loop
    }
  }
}

/**
 * @param {string} thing
 * @param {unknown} error
 */
const notDeleted = (thing, error) => `${thing} could not be deleted, so delete it yourself: ${error}`;

/**
 * What is mounted in the folder is not ours to delete.
 * @param {string} thing
 */
function refuseMounts(thing) {
  const point = mountPointWithin(thing);
  if (point) throw new Error(`something is mounted at ${point}`);
}

/** @param {string} thing */
function deleteBlocking(thing) {
  makeDeletable(thing);
  fs.rmSync(thing, WHOLE_TREE);
}

/**
 * Open a folder and those below it to their owner. Tools such as Go leave read-only ones. No link is followed.
 * Deeply nested folders are also moved to the top.
 * @param {string} top
 */
function makeDeletable(top) {
  const paths = [Buffer.from(top)]; // a name may be no UTF-8
  for (let folder = paths.pop(); folder; folder = paths.pop()) {
    try {
      if (!fs.lstatSync(folder).isDirectory()) continue;
      fs.chmodSync(folder, OWNER_ONLY);
      if (folder.length - Buffer.byteLength(top) > NESTING_BYTES_MAX) {
        const moved = Buffer.from(path.join(top, randomUUID()));
        fs.renameSync(folder, moved);
        folder = moved;
      }
      for (const name of fs.readdirSync(folder, "buffer")) {
        paths.push(Buffer.concat([folder, Buffer.from(path.sep), name]));
      }
    } catch {
      // The deletion then says what is wrong.
    }
  }
}

module.exports = {
  FallbackThing,
  checkDestination,
  checkFolder,
  checkKeepAs,
  checkUseOutsideThings,
  find,
  refusal,
  rowsRefusal,
};
