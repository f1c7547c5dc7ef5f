// This machine's side of a place: which root a path lies in, whether its cleaner can delete there, and making things.
// It agrees with client/temporary/places.py, and runs on the program's thread, so a hanging disk delays no heartbeat.
"use strict";

const fs = require("node:fs/promises");
const os = require("node:os");
const path = require("node:path");
const { fileURLToPath } = require("node:url");
const { invalid } = require("./error");
const { HOST_FILE } = require("./host");
const { shared } = require("./sharing");

const ID_FILE = ".garbagetruck-fence-id";
const HANDLER_FILE = ".garbagetruck-handler";
const BUCKET_SCHEME = "s3://";
const MARK_BYTES_MAX = 256;
const CREATE_TRIES_MAX = 5; // a handler with `remove_empty_folders` may remove the parent just before a thing is made
const [PERMISSIONS, SET_GROUP, STICKY, WRITE, SEARCH] = [0o7777, 0o2000, 0o1000, 0o2, 0o1];

const isInBucket = (place) => place.root.startsWith(BUCKET_SCHEME);
const locationOf = (place) => (isInBucket(place) ? `${place.root}/${place.path}` : path.join(place.root, place.path));

/** For `catch`: an error with one of these codes gives undefined. */
const ignoring = (...codes) => (error) => {
  if (!codes.includes(error.code)) throw error;
};
const statOf = (file) => fs.stat(file).catch(ignoring("ENOENT", "ENOTDIR"));

/** An absolute path, and then each folder above it. */
function upwards(file) {
  return path.dirname(file) === file ? [file] : [file, ...upwards(path.dirname(file))];
}

/** The URL of a bucket, or the absolute path without symbolic links. The end of a path need not exist. */
async function resolved(text, field) {
  if (text.startsWith(BUCKET_SCHEME)) return text;
  if (text.startsWith("file:///")) return realPath(fileURLToPath(text));
  if (text.includes("://") || text.startsWith("s3:/")) { // `path.join` drops the second slash
    throw invalid(field, `"${text}" is neither a path nor a text that begins with s3://; give one of those`);
  }
  return realPath(text.startsWith("~/") ? os.homedir() + text.slice(1) : text);
}

function realPath(file) {
  const [parent, name] = [path.dirname(file), path.basename(file)];
  return fs.realpath(file).catch(async () => (parent === file ? file : path.join(await realPath(parent), name)));
}

/** `location` is `resolved`. */
async function placeOf(location) {
  if (location.startsWith(BUCKET_SCHEME)) {
    const [bucket, ...key] = location.slice(BUCKET_SCHEME.length).split("/");
    return { root: BUCKET_SCHEME + bucket, path: key.join("/") };
  }
  for (const root of upwards(location)) {
    const [rootId, host] = await Promise.all([mark(root, ID_FILE), mark(root, HOST_FILE)]);
    const below = path.relative(root, location).replaceAll(path.sep, "/");
    if (rootId || host) return { root, path: below, rootId, host, handler: await mark(root, HANDLER_FILE) };
  }
  return { root: "", path: location };
}

const mark = (root, name) => readMark(path.join(root, name));

/** Thousands of blocks that each opened the file would use up the process's descriptors. */
const readMark = shared(async (name) => {
  let file;
  try {
    file = await fs.open(name, fs.constants.O_RDONLY | fs.constants.O_NONBLOCK);
    const { buffer, bytesRead } = await file.read(Buffer.alloc(MARK_BYTES_MAX));
    return buffer.toString("utf8", 0, bytesRead).trim();
  } catch {
    return "";
  } finally {
    await file?.close();
  }
});

/** The nodes look into buckets. */
async function isMissing(place) {
  return !isInBucket(place) && !(await statOf(locationOf(place)));
}

/** Why this process must not use a place that a node gave it for the place `asked`; empty if it may. */
async function sightProblem(place, asked) {
  const { root, rootId, host } = place;
  if (!root || isInBucket(place)) return "";
  if (host) return (await mark(root, HOST_FILE)) === host ? "" : `${root} is on the disk of ${host} only`;
  if ((await mark(root, ID_FILE)) !== rootId) {
    return `this program does not see the nodes' root ${root}; mount it at that path, readable for this user`;
  }
  if (!asked || asked.root === root) return "";
  const [ours, theirs] = await Promise.all([asked.root, root].map((each) => fs.stat(each, { bigint: true })));
  const isSame = ours.dev === theirs.dev && ours.ino === theirs.ino;
  return isSame ? "" : `${asked.root} is only a copy of the nodes' root ${root}`;
}

/** Why a thing that this process makes in the folder could not be deleted; empty if it could. */
async function cleanerProblem({ place, cleanerUid, cleanerGids }, forFolders) {
  if (isInBucket(place)) return "";
  const wanted = upwards(locationOf(place)).slice(0, place.path ? place.path.split("/").length + 1 : 1);
  const found = await Promise.all(wanted.map(async (folder) => ({ folder, ...(await statOf(folder)) })));
  const present = found.filter((each) => each.mode);
  if (present[0].dev !== present.at(-1).dev) {
    return `${present[0].folder} is on another file system than its root ${place.root}, and cleanups stay on that one`;
  }
  const worker = place.host && (await fs.stat(path.join(place.root, HANDLER_FILE)));
  const [uid, gids] = worker ? [worker.uid, [worker.gid]] : [cleanerUid, cleanerGids];
  if (!uid || !process.geteuid || uid === process.geteuid()) return "";
  const cleaner = `user ${uid}, who cleans ${place.root},`;
  if (forFolders) {
    const remedy = "run this program as that user, or start a `garbagetruck worker --root` as this one";
    return `${cleaner} could not delete the private folders of user ${process.geteuid()}; ${remedy}`;
  }
  const closed = closedFolder(present, uid, gids, present.length < wanted.length);
  return closed ? `${cleaner} could not delete files in ${closed.folder}; share its group, with mode 2770` : "";
}

/** The folder that keeps a user from deleting in the first of `folders`, or in a new one like it. They go upwards. */
function closedFolder(folders, uid, gids, isNew) {
  return folders.find((found, height) => {
    const isCopied = height === 0 && isNew;
    if (found.uid === uid && !isCopied) return false;
    const granted = gids.includes(found.gid) ? found.mode >> 3 : found.mode;
    const needed = height === 0 ? WRITE | SEARCH : SEARCH;
    const isRehearsed = found === folders.at(-1) && !isCopied; // by the cleaner, so an access list may allow it
    return ((granted & needed) !== needed && !isRehearsed) || (height === 0 && found.mode & STICKY);
  });
}

/** Make a new file or folder, and its missing parents. It is private, or has `mode` whatever the umask. */
async function create(file, mode, isFolder) {
  for (let tries = 1; ; tries++) {
    try {
      await (isFolder ? fs.mkdir(file, 0o700) : fs.writeFile(file, "", { flag: "wx", mode: 0o600 }));
      break;
    } catch (error) {
      if (error.code !== "ENOENT" || tries === CREATE_TRIES_MAX) throw error;
      await createLikeParent(path.dirname(file)).catch(ignoring("ENOENT", "EEXIST"));
    }
  }
  if (mode !== undefined) await fs.chmod(file, mode | ((await fs.stat(file)).mode & SET_GROUP));
}

/** With the parent's group and mode, so that the same users can write and clean there. */
async function createLikeParent(folder) {
  const parent = path.dirname(folder);
  if (!(await statOf(parent))) await createLikeParent(parent).catch(ignoring("EEXIST"));
  const { gid, mode } = await fs.stat(parent);
  await fs.mkdir(folder);
  await fs.chown(folder, -1, gid).catch(ignoring("EPERM"));
  await fs.chmod(folder, mode & PERMISSIONS);
}

module.exports = {
  BUCKET_SCHEME, cleanerProblem, create, isInBucket, isMissing, locationOf, placeOf, resolved, sightProblem,
};
