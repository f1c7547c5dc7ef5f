// Writes files, trees and their parents to the disk, so that a loss of power cannot undo a keep or a ticket (I21).
// It agrees with client/durability/syncing.py, and runs on the client's thread.
//
// - It never fills the thread pool, which also resolves the nodes' names, and it holds only a few descriptors.
// - A file that this process has open is synced through that descriptor. Closing another would end its POSIX locks.
// - What this user may not open is covered by a sync of the whole machine.
"use strict";

const { execFile } = require("node:child_process");
const { constants, fstat, fsync } = require("node:fs");
const fs = require("node:fs/promises");
const path = require("node:path");
const { promisify } = require("node:util");
const { mountOf } = require("./mounts");
const { openFilesIn } = require("./open_files");
const { ignoring, nearest, realName, upwards } = require("./places");

/** One less than the threads of Node.js's pool. */
const SYNCS_AT_ONCE_MAX = 3;
/** A larger tree is synced with its whole file system, which is many times faster for each file. */
const SINGLE_SYNCS_MAX = 100;
/** Where that is as good as a sync of each file. FUSE, for one, does not pass it on. */
const SYNCED_AS_A_WHOLE = ["ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "overlay", "nfs", "nfs4", "tmpfs"];
const IS_WINDOWS = process.platform === "win32";
/** Windows syncs only what it may write. Elsewhere, a name may have become a link or a pipe since it was listed. */
const OPEN_FLAGS = IS_WINDOWS ? constants.O_RDWR : constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK;
const NOT_THERE = ["ENOENT", "ENOTDIR", "ELOOP"];
const NOT_ALLOWED = ["EACCES", "EPERM", "ERR_ACCESS_DENIED"];
/** Some file systems have nothing to sync, or cannot sync a folder. */
const NOT_SUPPORTED = ["EINVAL", "ENOTSUP"];

/** @typedef {{ name: Buffer, isFolder: boolean }} Entry A name is a buffer, because it may be no UTF-8. */

/** @type {((value?: unknown) => void)[]} */
const waiting = [];
let turns = 0;
/** @type {Promise<unknown>} */
let latestMachineSync = Promise.resolve();
/** @type {Promise<unknown> | undefined} The calls that wait share it. */
let nextMachineSync;

/**
 * Sync a file or a tree, and the folders above it. For a link, also sync what it leads to. It need not exist.
 * @param {string} thing
 */
async function makeDurable(thing) {
  const named = await realName(thing);
  const target = await fs.realpath(named).catch(() => named);
  await syncTree(target);
  for (const each of new Set([target, named])) await syncParents(each);
}

/**
 * Sync the folders above a path that has no links, up to the top of its file system. Any of them may be new.
 * @param {string} real
 */
async function syncParents(real) {
  if (IS_WINDOWS) return;
  const { file: lowest, dev } = await nearest(path.dirname(real));
  for (const folder of upwards(lowest)) {
    const found = await fs.stat(folder).catch(ignoring(...NOT_THERE, ...NOT_ALLOWED));
    if (found && found.dev !== dev) return;
    const isSynced = await wasAllowed(syncName(folder));
    if (!isSynced && (await mayWrite(folder))) return syncMachine();
  }
}

/** Sync all disks. A machine without the program `sync` offers no way to do so. */
async function syncMachine() {
  const run = () => {
    nextMachineSync = undefined; // a later call may have written what this run has passed
    return runSync();
  };
  nextMachineSync ??= latestMachineSync.then(run, run);
  latestMachineSync = nextMachineSync;
  await latestMachineSync.catch(ignoring("ENOENT", "ERR_ACCESS_DENIED"));
}

/**
 * Resolves to whether that has worked. Node.js has no call for it.
 * @param {string} folder
 */
async function syncFileSystem(folder) {
  if (!SYNCED_AS_A_WHOLE.includes((await mountOf(folder))?.kind)) return false;
  return runSync("-f", folder).then(() => true, () => false);
}

/** @param {string[]} options */
async function runSync(...options) {
  await promisify(execFile)("sync", options);
}

/** @param {string} top */
async function syncTree(top) {
  const found = await fs.lstat(top).catch(ignoring(...NOT_THERE));
  if (!found?.isFile() && !found?.isDirectory()) return;
  /** @type {Entry[]} */
  const entries = [{ name: Buffer.from(top), isFolder: found.isDirectory() }];
  let isComplete = true;
  for (const { name, isFolder } of entries) {
    if (isFolder && !(await wasAllowed(addEntries(name, entries)))) isComplete = false;
  }
  if (entries.length > SINGLE_SYNCS_MAX && (await syncFileSystem(top))) return;
  const descriptors = new Map((await openFilesIn(top)).map(({ file, descriptor }) => [file, descriptor]));
  const left = entries.filter(({ isFolder }) => !(isFolder && IS_WINDOWS));
  const work = async () => {
    for (let entry = left.pop(); entry; entry = left.pop()) {
      if (!(await wasAllowed(syncName(entry.name, descriptors.get(String(entry.name)))))) isComplete = false;
    }
  };
  await Promise.all(Array.from({ length: SYNCS_AT_ONCE_MAX }, work));
  if (!isComplete) await syncMachine();
}

/**
 * Append the files and folders in a folder. Links, pipes and sockets are synced with the folder itself.
 * @param {Buffer} folder
 * @param {Entry[]} entries
 */
async function addEntries(folder, entries) {
  const listing = fs.readdir(folder, { encoding: "buffer", withFileTypes: true });
  for (const each of (await listing.catch(ignoring(...NOT_THERE))) ?? []) {
    const name = Buffer.concat([folder, Buffer.from(path.sep), each.name]);
    if (each.isFile() || each.isDirectory()) entries.push({ name, isFolder: each.isDirectory() });
  }
}

/**
 * Sync one file or folder when its turn has come.
 * @param {string | Buffer} name
 * @param {number} [descriptor] One that the program had for it a moment ago.
 */
async function syncName(name, descriptor) {
  if (turns === SYNCS_AT_ONCE_MAX) await new Promise((resolve) => waiting.push(resolve));
  else turns++;
  try {
    if (descriptor !== undefined && (await syncThrough(descriptor, name))) return;
    const file = await fs.open(name, OPEN_FLAGS).catch(ignoring(...NOT_THERE));
    await file?.sync().catch(ignoring(...NOT_SUPPORTED)).finally(() => file.close());
  } finally {
    const next = waiting.shift();
    if (next) next();
    else turns--;
  }
}

/**
 * Resolves to false if the program has closed the descriptor meanwhile, so that it may have been another file's.
 * @param {number} descriptor
 * @param {string | Buffer} name
 */
async function syncThrough(descriptor, name) {
  const failure = await promisify(fsync)(descriptor).catch((error) => error);
  const open = await promisify(fstat)(descriptor).catch(() => undefined);
  const named = await fs.lstat(name).catch(() => undefined);
  const isSame = open && open.dev === named?.dev && open.ino === named.ino;
  if (!isSame || failure?.code === "EBADF") return false;
  if (failure) ignoring(...NOT_SUPPORTED)(failure);
  return true;
}

/** @param {Promise<unknown>} step */
async function wasAllowed(step) {
  return Boolean(await step.then(() => true, ignoring(...NOT_ALLOWED)));
}

/** @param {string} folder */
function mayWrite(folder) {
  return fs.access(folder, constants.W_OK).then(() => true, () => false);
}

module.exports = { makeDurable, syncMachine, syncParents };
