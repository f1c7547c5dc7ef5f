// Reads the kernel's table of mounts. Where there is no such table, no mount is known. Paths are real ones.
// It agrees with garbagetruck/base/mounts.py.
"use strict";

const { readFileSync } = require("node:fs");
const fs = require("node:fs/promises");
const path = require("node:path");

const MOUNTS = "/proc/self/mountinfo";
const LOCAL_KINDS = /^(devtmpfs|overlay|proc|ramfs|rootfs|sysfs|tmpfs|zfs)$/; // no device, and no view of a folder

const isWithin = (file, folder) => folder === "/" || `${file}/`.startsWith(`${folder}/`);
const unescaped = (field) => field.replace(/\\([0-7]{3})/g, (_, code) => String.fromCharCode(parseInt(code, 8)));

/** `folder`: the part of the file system that is mounted. A mount `isWhole` if it hides nothing above it. */
function mountOfLine(line) {
  const fields = line.split(" ").map(unescaped);
  const [id, parent, device, folder, point] = fields;
  const [kind, source] = fields.slice(fields.indexOf("-") + 1);
  const isDisk = source.startsWith("/dev/") && kind.split(".")[0] !== "fuse";
  const isWhole = folder === "/" && (isDisk || LOCAL_KINDS.test(kind));
  const isReadOnly = [fields[5], fields.at(-1)].some((options) => options.split(",").includes("ro"));
  return { id, parent, device, folder, point, kind, source, isWhole, isReadOnly, isNfs: /^nfs4?$/.test(kind) };
}

const tableOf = (text) => text.split("\n").filter((line) => line.includes(" - ")).map(mountOfLine);

function noTable(error) {
  if (!["ENOENT", "EACCES", "EPERM", "ERR_ACCESS_DENIED"].includes(error.code)) throw error;
  return [];
}

let latest = { text: "", table: [] };

/** It blocks, so that it works while the process exits. The kernel answers from memory, and mounts seldom change. */
function readTable() {
  try {
    const text = readFileSync(MOUNTS, "utf8");
    if (text !== latest.text) latest = { text, table: tableOf(text) };
    return latest.table;
  } catch (error) {
    return noTable(error);
  }
}

/** A mount point at or below the folder, if there is one. */
const mountPointWithin = (folder) => readTable().find(({ point }) => isWithin(point, folder))?.point;

/** Go down the tree of mounts as the kernel does, because a mount hides those that were below its point before. */
function mountIn(table, file) {
  const above = table.filter(({ point }) => isWithin(file, point)).sort((a, b) => a.point.length - b.point.length);
  const isChild = (one, other) => one !== other && one.parent === other.id;
  let found;
  let next = above.find((one) => !above.some((other) => isChild(one, other)));
  for (; next; next = above.find((one) => isChild(one, found))) found = next;
  return found;
}

/** Returns a function that tells whether a folder is on NFS, or nothing if no folder is. */
async function nfsTest() {
  const table = readTable();
  return table.some(({ isNfs }) => isNfs) && ((folder) => Boolean(mountIn(table, folder)?.isNfs));
}

const mountOf = async (file) => mountIn(readTable(), file);

async function isOnSameMount(one, other) {
  const table = readTable();
  return mountIn(table, one) === mountIn(table, other);
}

async function isSameFile(...files) {
  const [one, other] = await Promise.all(files.map((each) => fs.stat(each, { bigint: true })));
  return one.dev === other.dev && one.ino === other.ino;
}

/** The `mount` of a file, and its `others`: its paths in mounts that show more. `widest` is the mount of the last. */
async function viewsOf(file) {
  const table = readTable();
  const mount = mountIn(table, file);
  const views = { mount, widest: mount, others: [] };
  if (!mount) return views;
  const isWider = ({ device, folder }) => device === mount.device && folder !== mount.folder;
  const wider = table.filter((each) => isWider(each) && isWithin(mount.folder, each.folder));
  for (const each of wider.sort((a, b) => b.folder.length - a.folder.length)) {
    const same = path.join(each.point, path.relative(each.folder, mount.folder));
    if (!(await isSameFile(same, mount.point).catch(() => false))) continue;
    views.others.push(path.join(same, path.relative(mount.point, file)));
    views.widest = each;
  }
  return views;
}

module.exports = { isOnSameMount, isSameFile, isWithin, mountOf, mountPointWithin, nfsTest, viewsOf };
