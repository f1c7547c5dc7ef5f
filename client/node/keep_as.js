// The steps of `keepAs`. A program that is killed between any two leaves the old or the new content at the name.
// It agrees with client/temporary/keep_as.py and results.py.
//
// 1. The destination is checked, and its keep is recorded. From then on no cleanup deletes it. From another mount, the
//    keep waits for the copy, which may find no room or no folder there.
// 2. A thing that this block has made on that mount, and alone claims, is renamed. Any other file is copied into a
//    `tempFile`, which is renamed. A grace or a `keep_if` may promise the thing of `use` to somebody who has no lease.
// 3. Before a copy gets its name, the cluster records that the source needs no trash, where it would outlive an erasure
//    of the copy.
//
// Whatever has not got its name yet has a lease, so nothing else is left. A result never is a hard link, because a
// program that writes to the temporary name would then change the kept file.
"use strict";

const { createReadStream, createWriteStream } = require("node:fs");
const fs = require("node:fs/promises");
const path = require("node:path");
const { pipeline } = require("node:stream/promises");
const { invalid } = require("./error");
const { isOnSameMount, isWithin } = require("./mounts");
const { isObjectUrl } = require("./object_stores");
const { isUnanswered } = require("./outage");
const places = require("./places");
const fallbackThings = require("./fallback_things");
const { readVariable } = require("./settings");
const { emitWarning } = require("./text");

const { SET_GROUP, ignoring, isInBucket, locationOf, nearest } = places;
const PERMISSIONS = 0o777; // what a result takes over: the replaced file's owner may be another, so setuid is not
const [OWNER_WRITES, ANYBODY_WRITES] = [0o200, 0o2];
const COPY_CHUNK_BYTES = 1 << 20;
const NOT_ALLOWED = ["EACCES", "EPERM"];
const REFUSES_COPY = /^(INVALID_ARGUMENT|UNKNOWN_HANDLER|PERMISSION_DENIED|TARGET_OVERLAPS|EACCES|EPERM)$/;
const AVOID_LINK = "replace the link by a copy, or make it relative if it points within the folder";
const NO_BUCKET = "works only between paths, because a bucket cannot rename; copy it to its key with your own client";

const systemError = (code, text, file) => Object.assign(new Error(`${code}: ${file} ${text}`), { code, path: file });
const taken = (file) => systemError("EEXIST", "exists, and a folder cannot replace it; choose another name", file);

function otherMount(source, destination) {
  const problem = `${destination} is on another mount than ${source}; keepAs copies only files, and only into a root`;
  return invalid("path", `${problem}. Use \`dir\` to create the temporary file or folder in a root on that mount`);
}

function sharedFolder(source) {
  const problem =
    `${source} cannot be renamed, because others may still use the folder: it was made by a different block, ` +
    "or a ticket was issued for it, or another program holds it";
  return invalid("keepAs", `${problem}; keep() it where it is, or copy it into a tempDir and keepAs that`);
}

/** Give the thing of a `Block` the name `given`. It sets the block's `renamedTo`, unless it makes a copy. */
async function keepAs(block, given, { mode, timeoutMs }) {
  const typed = places.asTyped(given, "path");
  if (isInBucket(block.place) || isObjectUrl(typed)) {
    throw invalid("keepAs", `${NO_BUCKET}, or keep() it where it is`);
  }
  await places.follow(typed, { refreshes: true });
  const seen = await places.placeOf(await places.realName(typed));
  await fallbackThings.checkDestination(seen);
  if (block.fallbackThing) await fallbackThings.checkKeepAs(locationOf(block.place), seen);
  const place = await block.leasing.patiently(() => block.leasing.inKnownRoot(seen, timeoutMs), timeoutMs);
  const [source, destination] = [block.place, place].map(locationOf);
  if (block.renamedTo === destination && (await places.isMissing(block.place))) return;
  block.requireThing("keepAs");
  block.requireLease("keepAs");
  const found = await fs.stat(source);
  const isFolder = found.isDirectory();
  if (!isFolder && !found.isFile()) throw invalid("keepAs", `${source} is no file or folder; keep() it where it is`);
  if (!isFolder && /[/\\]$/.test(typed)) throw invalid("path", `${typed} names a folder; name the file, too`);
  const isNear = await canRename(source, destination);
  const isInReach = isNear || (!isFolder && place.root && (await isFolderNear(place.root, destination)));
  if (!isInReach) throw otherMount(source, destination);
  await checkDestination(destination, isFolder);
  const isAlone = (await block.isAlone(timeoutMs)) && !(await fs.lstat(source)).isSymbolicLink();
  if (isFolder && !isAlone) throw sharedFolder(source);
  if (block.place.root && !isAlone) await block.leasing.refuseIfBeingErased(block, timeoutMs);
  const file = await block.leasing.thread.run("fileBeingWritten", [source]);
  if (file) throw invalid("keepAs", `${file} is still open for writing; close it first`);
  const { leasing } = block;
  const findOwner = (each) => leasing.patiently(() => leasing.call("FindOwner", { place: each }, timeoutMs), timeoutMs);
  const broken = isFolder && (await linkProblem(block.place, findOwner, false));
  if (broken) throw invalid("keepAs", broken);
  const named = await places.spelledLike(place, typed);
  if (block.place.root && !place.root) named.mountPoint = ""; // then it is on the same mount, which hides no root
  const record = async () => {
    const kept = await block.leasing.keep({ place: named, isDestination: true, labels: block.terms.labels }, timeoutMs);
    const foreign = await places.clusterProblem(kept.place, kept.header.clusterId);
    const problem = foreign || (await places.sightProblem(kept.place, place));
    if (problem) throw invalid("path", problem);
  };
  if (!isNear) return copy(block, place, place.root, { mode, timeoutMs, record });
  await record();
  if (isAlone) await prepare(block, source, source, destination, mode);
  // The disk may take long, so the cluster is asked again right before the rename.
  if (isAlone && (await block.isAlone(timeoutMs))) await rename(block, source, place, destination);
  else if (isFolder) throw sharedFolder(source);
  else await copy(block, place, readVariable("GARBAGETRUCK_DIR"), { mode, timeoutMs });
}

async function checkDestination(destination, isFolder) {
  const { file: folder } = await nearest(path.dirname(destination));
  await fs.access(folder, fs.constants.W_OK).catch((error) => places.throwWithWriteRemedy(error, folder));
  if (isFolder && (await places.isThere(destination))) throw taken(destination);
  const found = await fs.stat(destination).catch(ignoring("ENOENT"));
  if (found?.isDirectory()) throw systemError("EISDIR", "is a folder; name the file, too", destination);
}

/** All that can be seen in a folder, each with its path in `file`. That is a buffer, because it may be no UTF-8. */
async function* within(folder) {
  const listing = fs.readdir(folder, { encoding: "buffer", withFileTypes: true });
  for (const each of (await listing.catch(ignoring("ENOENT", ...NOT_ALLOWED))) ?? []) {
    each.file = Buffer.concat([folder, path.sep, each.name].map((part) => Buffer.from(part)));
    yield each;
    if (each.isDirectory()) yield* within(each.file);
  }
}

/** What is wrong if a link needs a temporary thing. Unless the thing `stays`, its own name is one. */
async function linkProblem(place, findOwner, stays) {
  const thing = await places.realName(locationOf(place));
  const own = await fs.lstat(thing).catch(ignoring("ENOENT"));
  if (!own) return undefined;
  own.file = thing;
  const needed = new Map();
  for await (const each of own.isDirectory() ? within(thing) : [own]) {
    if (!each.isSymbolicLink()) continue;
    const { dir, base } = path.parse(String(each.file));
    for (const name of (await places.follow(base, { from: dir })).drawn) needed.set(name, each.file);
  }
  for (const [name, link] of needed) {
    if (isWithin(path.dirname(name), thing) || (stays && isWithin(thing, name))) continue;
    const asking = places.placeOf(name).then(findOwner);
    const isKept = await asking.then((found) => found.isKept, (error) => isUnanswered(error) && Promise.reject(error));
    if (!isKept) return `${link} is a link to or through the temporary ${name}; ${AVOID_LINK}`;
  }
}

const isFolderNear = (dir, file) => !isObjectUrl(dir) && canRename(path.resolve(dir, "_"), file);

async function canRename(...files) {
  const [one, other] = await Promise.all(files.map((each) => nearest(path.dirname(each))));
  const [from, to] = await Promise.all(files.map(places.realName));
  return one.dev === other.dev && isOnSameMount(from, to);
}

/**
 * Into the first folder on the destination's mount in which this program may make a `tempFile`. `usual` is a root, or
 * the default. The copy's resource outlasts its rename, so in the destination's folder it would block its erasure.
 */
async function copy(block, place, usual, { mode, timeoutMs, record }) {
  const { leasing, place: own } = block;
  const [source, destination] = [own, place].map(locationOf);
  const inRoots = [place.root && path.dirname(destination), own.root && path.dirname(source), own.root];
  const problems = [];
  for (const dir of new Set([usual, ...inRoots.filter(Boolean)])) {
    if (dir && !(await isFolderNear(dir, destination))) continue;
    // The ticket admits the copy past alarms and quotas.
    const terms = { ...block.terms, graceMs: undefined };
    const inner = { terms, leases: [], fallbackThings: [], ticket: block.ticket, isKeptAs: true };
    try {
      const make = () => leasing.make(inner, dir, { prefix: ".", isFolder: false });
      const made = await leasing.patiently(make, timeoutMs).catch((error) => {
        if ((dir !== usual || inRoots.includes(dir)) && !REFUSES_COPY.test(error.reason ?? error.code)) throw error;
        problems.push(error.message);
      });
      inner.place = made;
      const file = made && locationOf(made);
      if (!file || !(await canRename(file, destination))) continue;
      await noteCopy(leasing, inner, place, timeoutMs); // it is left behind if this program is killed
      const reading = createReadStream(source, { highWaterMark: COPY_CHUNK_BYTES });
      await pipeline(reading, createWriteStream(file, { flags: "r+" })); // which creates no file
      await prepare(block, file, source, destination, mode);
      await record?.();
      await noteCopy(leasing, block, place, timeoutMs); // only now, so that a failed copy costs the source no undo
      return await rename(block, file, place);
    } finally {
      if (inner.place) await fs.unlink(locationOf(inner.place)).catch(() => {}); // a failed copy may fill the disk
      await leasing.end(inner).catch(() => {}); // a file that got its name does not depend on that lease any more
    }
  }
  const problem = `${source} has to be copied, and no tempFile can be made on the mount of ${destination}`;
  throw invalid("keepAs", [problem, ...problems.slice(-1)].join(": "));
}

/** Have a block's file skip the trash. A failure is only a warning, because the job's result matters more. */
async function noteCopy(leasing, { protectingLease, lease: own, place }, destination, timeoutMs) {
  const lease = own ?? protectingLease;
  if (!lease || !destination.root) return;
  const note = () => leasing.call("NoteCopy", { leaseId: lease.id }, timeoutMs);
  await leasing.patiently(note, timeoutMs).catch((error) => {
    emitWarning(`${locationOf(place)} may go to the trash, where an erasure of its copy misses it: ${error.message}`);
  });
}

/** Give the result the owner, group and mode that it has to have at the destination, and write it to the disk. */
async function prepare({ leasing }, result, source, destination, mode) {
  const [own, like, parent] = [await fs.stat(result), await fs.stat(source), await nearest(path.dirname(destination))];
  const replaced = await fs.stat(destination).catch(ignoring("ENOENT"));
  const { gid } = replaced ?? (parent.mode & SET_GROUP ? parent : own.uid === 0 ? like : own);
  const hasMode = mode !== undefined && mode !== null;
  const { uid } = hasMode && parent.mode & ANYBODY_WRITES ? like : (replaced ?? like); // any user may have come first
  if (gid !== own.gid) await fs.chown(result, -1, gid).catch(() => {});
  mode ??= replaced ? replaced.mode & PERMISSIONS : (own.isDirectory() ? 0o777 : 0o666) & ~(await umask());
  if (own.isDirectory()) await leasing.thread.run("makeDurable", [result]);
  await sync(result, async (file) => {
    const tolerated = hasMode ? [] : NOT_ALLOWED; // some storage sets all modes itself
    await file.chmod(mode | (own.isDirectory() ? own.mode & SET_GROUP : 0)).catch(ignoring(...tolerated));
    if (uid !== own.uid) await file.chown(uid, -1).catch(() => {}); // only root may. It is last, because it ends setuid
  });
}

/** Linux tells it. Elsewhere Node.js has to set it for a moment. */
async function umask() {
  const told = /Umask:\s*(\d+)/.exec(await fs.readFile("/proc/self/status", "utf8").catch(() => ""));
  return told ? parseInt(told[1], 8) : process.umask();
}

/** `change` gets the open file, since its new mode may forbid opening it. Windows syncs only what it may write. */
async function sync(name, change) {
  const isWindows = process.platform === "win32";
  if (isWindows && (await fs.stat(name)).isDirectory()) return;
  const file = await fs.open(name, isWindows ? "r+" : "r");
  try {
    await change(file);
    await file.sync();
  } finally {
    await file.close();
  }
}

/** Rename the result, make missing parents, and write the folders to the disk. */
async function rename(block, result, place, renamedTo) {
  const destination = locationOf(place);
  const own = await fs.stat(result);
  if (own.isDirectory() && (await places.isThere(destination))) throw taken(destination); // it may be an empty folder
  const isReadOnly = own.isDirectory() && !(own.mode & OWNER_WRITES); // such a folder cannot get another parent
  if (isReadOnly) await fs.chmod(result, own.mode | OWNER_WRITES);
  const move = () => (block.requireLease("keepAs"), fs.rename(result, destination));
  await places.withParents(destination, move, Boolean(place.root)).catch((error) => {
    if (error.code === "EXDEV") throw otherMount(result, destination);
    throw error.code === "ENOTEMPTY" ? taken(destination) : error;
  });
  block.savedAs = destination;
  if (renamedTo) Object.assign(block, { renamedTo, isKeptAs: Boolean(place.root) });
  if (isReadOnly) await fs.chmod(destination, own.mode);
  await block.leasing.thread.run("syncParents", [destination]);
}

module.exports = { keepAs, linkProblem };
