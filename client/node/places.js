// This machine's side of a place: which root a path lies in, whether its cleaner can delete there, and making things.
// It agrees with client/temporary/places.py, and runs on the program's thread, so a hanging disk delays no heartbeat.
"use strict";

const { randomUUID } = require("node:crypto");
const { closeSync, existsSync, open } = require("node:fs");
const fs = require("node:fs/promises");
const os = require("node:os");
const path = require("node:path");
const querystring = require("node:querystring");
const { promisify } = require("node:util");
const { invalid } = require("./error");
const { HOST_FILE, machineOf } = require("./host");
const { isOnSameMount, isSameFile, nfsTest, viewsOf } = require("./mounts");
const pods = require("./pods");
const { URL_CHOICES, adviseOnUrl, isCollapsedUrl, isObjectUrl, parseObjectUrl } = require("./object_stores");
const { shared } = require("./sharing");
const { escaped } = require("./text");

const ID_FILE = ".garbagetruck-fence-id";
const CLUSTER_FILE = ".garbagetruck-fence-cluster";
const HANDLER_FILE = ".garbagetruck-handler";
const PROBE_PREFIX = ".garbagetruck-probe-";
const UNIT_FILES = ["/etc/systemd/system/garbagetruck-worker@.service", "/etc/garbagetruck/worker.env"];
const DRAWN_NAME = /gt0[a-z2-7]{13}/;
const NOT_THERE = ["ENOENT", "ENOTDIR", "ENAMETOOLONG"];
const NFS = 0x6969; // the `type` that `statfs` gives
const O_TMPFILE = 0o20000000 | fs.constants.O_DIRECTORY; // of Linux
const MARK_BYTES_MAX = 256;
const LINKS_MAX = 40;
const CREATE_TRIES_MAX = 5; // a handler with `remove_empty_folders` may remove the parent just before a thing is made
const [PERMISSIONS, SET_GROUP, STICKY, WRITE, SEARCH] = [0o7777, 0o2000, 0o1000, 0o2, 0o1];

const isInBucket = (place) => isObjectUrl(place.root);
const locationOf = (place) => (isInBucket(place) ? `${place.root}/${place.path}` : path.join(place.root, place.path));

/** For `catch`: an error with one of these codes gives undefined. */
const ignoring = (...codes) => (error) => {
  if (!codes.includes(error.code)) throw error;
};
const statOf = (file) => fs.stat(file).catch(ignoring(...NOT_THERE));
const isThere = (name) => fs.lstat(name).then(() => true, () => false);
const isLink = (name) => fs.lstat(name).then((found) => found.isSymbolicLink(), () => false);

/** An absolute path, and then each folder above it. */
function upwards(file) {
  return path.dirname(file) === file ? [file] : [file, ...upwards(path.dirname(file))];
}

/** The `file` itself, or the nearest folder above it that exists, with what `stat` says of it. */
async function nearest(file) {
  const found = await statOf(file);
  return found || path.dirname(file) === file ? { ...found, file } : nearest(path.dirname(file));
}

/** The URL of an object, or the absolute path with its links and `..`, which `path.resolve` would misread. */
function asTyped(text, field) {
  if (isObjectUrl(text)) return text;
  // Only the escapes are decoded. A URL parser would cut off a query or a space, and fold a `..` that follows a link.
  if (text.startsWith("file:///")) {
    return querystring.unescape(text.slice(process.platform === "win32" ? "file:///".length : "file://".length));
  }
  if (text.includes("://") || isCollapsedUrl(text)) {
    const [shown] = text.split("?"); // a query may be a signature
    const remedy = adviseOnUrl(text) || "give one of those";
    throw invalid(field, `"${shown}" is neither a path nor a URL that begins with ${URL_CHOICES}; ${remedy}`);
  }
  if (text.startsWith("~/")) return os.homedir() + text.slice(1);
  if (process.platform === "win32") return path.resolve(text); // as Windows reads it
  return path.isAbsolute(text) ? text : `${process.cwd()}/${text}`;
}

/**
 * `real`: the URL, or the path without links, whose end need not exist. `passed`: what the path needs besides its end,
 * and may be temporary: its links, and the drawn names that `..` leaves. `drawn`: all such names on the way of a path
 * `from` a real folder. With `refreshes`, an NFS server is asked about each name. garbagetruck/base/nfs.py says how.
 */
async function follow(typed, { refreshes = false, from = "" } = {}) {
  if (isObjectUrl(typed)) return { real: typed, passed: [] };
  const isOnNfs = refreshes && (await nfsTest());
  const real = isOnNfs || from ? undefined : await fs.realpath(typed).catch(() => {});
  const [passed, drawn] = [[], []];
  let [at, left] = [from, []];
  const turnTo = (target) => {
    const { root } = path.parse(target);
    [at, left] = [root || at, [...target.slice(root.length).split(path.sep), ...left]];
  };
  if (real !== typed) turnTo(typed);
  for (let links = 0; left.length; ) {
    const name = left.shift();
    const next = path.join(at, name);
    if (isOnNfs && isOnNfs(at)) await openOnce(at).then(() => fs.link("/proc", next).catch(() => {}));
    const target = links < LINKS_MAX && (await fs.readlink(next).catch(() => {}));
    if (name === ".." && DRAWN_NAME.test(path.basename(at))) passed.push(at);
    if (DRAWN_NAME.test(name)) drawn.push(next);
    if (target) {
      links++;
      passed.push(next);
      turnTo(target);
    } else at = next;
  }
  return { real: real ?? at, passed, drawn };
}

/** Where a rename to this path puts a thing. It replaces a link, and does not follow it. */
async function realName(typed) {
  return path.join((await follow(path.dirname(typed))).real, path.basename(typed));
}

/** The place with its root as the program has typed it, so that a keep is named as the program knows it. */
async function spelledLike(place, typed) {
  const plain = path.resolve(typed);
  const root = place.root && plain.endsWith(`/${place.path}`) && plain.slice(0, -place.path.length - 1);
  return { ...place, root: root && (await follow(root)).real === place.root ? root : place.root };
}

/** `location` has no links, except as its last name. A bind mount is followed to where this process sees more. */
async function placeOf(location) {
  const url = parseObjectUrl(location);
  if (url) return { root: url.root, path: url.key, rootId: url.store.rootId };
  const place = await belowMarks(location);
  if (place.root && (await isOnSameMount(place.root, location))) return place;
  const { mount, widest, others } = await viewsOf(location);
  for (const other of others) {
    const found = await belowMarks(other);
    if (found.root) return found;
  }
  if (!mount) return place;
  const named = mount.folder === "/" ? mount.source : `${mount.source}[${mount.folder}]`;
  const isInSight = !DRAWN_NAME.test(`${named} ${others.at(-1)}`) && (widest.isWhole || widest.point === "/");
  return isInSight ? place : { ...place, mount: escaped(named), mountPoint: escaped(widest.point) };
}

/** A link is a thing of its own, also if it leads to a root. */
async function belowMarks(file) {
  for (const root of upwards(file).slice((await isLink(file)) ? 1 : 0)) {
    const host = await mark(root, HOST_FILE);
    const rootId = host ? "" : await mark(root, ID_FILE); // in a worker's root, any user may have made that file
    const below = path.relative(root, file).replaceAll(path.sep, "/");
    if (rootId || host) return { root, path: below, rootId, host, handler: await mark(root, HANDLER_FILE) };
  }
  return { root: "", path: file };
}

/** Empty if there is none, or if the folder is closed to this user. It throws if nobody can tell. */
const mark = (root, name) => readMark(path.join(root, name));

/** Thousands of blocks that each opened the file would use up the process's descriptors. */
const readMark = shared(async (name) => {
  let file;
  try {
    file = await fs.open(name, fs.constants.O_RDONLY | fs.constants.O_NONBLOCK);
    const { buffer, bytesRead } = await file.read(Buffer.alloc(MARK_BYTES_MAX));
    return buffer.toString("utf8", 0, bytesRead).trim();
  } catch ({ code }) {
    const isClosed = ["EACCES", "EPERM", "ERR_ACCESS_DENIED"].includes(code) && !(await isThere(name));
    if (isClosed || [...NOT_THERE, "ELOOP", "EINVAL"].includes(code)) return "";
    throw invalid(name, `shows whether its folder is a root, but cannot be read (${code}); make it readable`);
  } finally {
    await file?.close();
  }
});

/** The same place, which an NFS client now sees as the server and the nodes do. */
async function refreshed(place) {
  const isNfs = place.root && !isInBucket(place) && (await fs.statfs(place.root).catch(() => {}))?.type === NFS;
  if (isNfs) await follow(locationOf(place), { refreshes: true });
  return place;
}

const openOnce = shared((folder) => fs.opendir(folder).then((opened) => opened.close(), () => {}));

/** The nodes look into buckets. It throws if nobody can tell. */
async function isMissing(place) {
  return !isInBucket(place) && !(await statOf(locationOf(await refreshed(place))));
}

/** Whether the file system says so. After any other error the name may still be there. */
async function isNameGone(place) {
  return !isInBucket(place) && fs.lstat(locationOf(place)).then(() => false, ({ code }) => code === "ENOENT");
}

/** Whether a root of the nodes is at the same path here. */
const seesRoot = ({ root, rootId }) => mark(root, ID_FILE).then((found) => found === rootId, () => false);

/** Why this process must not use a place that a node gave it for the place `asked`; empty if it may. */
async function sightProblem(place, asked) {
  const { root, rootId, host } = place;
  if (!root || isInBucket(place)) return "";
  if (host) {
    const remedy =
      "; run this pod on that host with `nodeAffinity`, and put that folder into `volumes` as a `hostPath`";
    const problem = `${root} is on the disk of ${host} only${pods.chooseRemedy("", remedy)}`;
    return (await mark(root, HOST_FILE)) === host ? "" : problem;
  }
  if ((await mark(root, ID_FILE)) !== rootId) {
    const remedy = pods.chooseRemedy("mount it at that path, readable for this user", pods.MOUNT_LIKE_NODES);
    return `this program does not see the nodes' root ${root}; ${remedy}`;
  }
  const isSame = !asked || asked.root === root || (await isSameFile(asked.root, root).catch(ignoring(...NOT_THERE)));
  return isSame ? "" : `${asked.root} is only a copy of the nodes' root ${root}`;
}

/** In a pod, add a remedy to a node's refusal of a path without a root. A node cannot know of the pod. */
function addUnseenRootRemedy(error, place) {
  const isRootless = place && !place.root;
  if (isRootless && pods.isInPod() && error.reason === "INVALID_ARGUMENT") {
    error.message += `. If the path should be in a root, ${pods.MOUNT_LIKE_NODES}`;
  }
}

/** Why a cluster that does not know a thing cannot call it permanent; empty if it can. */
async function clusterProblem({ root, host }, clusterId) {
  const other = host ? await mark(root, CLUSTER_FILE) : "";
  const remedy = `connect to that cluster, or if it is gone for good, delete ${CLUSTER_FILE} in that root`;
  return !other || other === clusterId ? "" : `${root} is a root of another cluster, '${other}'; ${remedy}`;
}

/** The true cause of a refusal, if this user cannot enter a folder on the way. It then sees no root's id. */
async function accessProblem(location, choices, forFolders, access = {}) {
  for (const folder of location.startsWith("/") ? upwards(location).reverse() : []) {
    if (await fs.stat(`${folder}/.`).then(() => false, ({ code }) => code === "EACCES")) {
      let remedy = forFolders ? await remedyOf(choices, access) : "add this user to the folder's group";
      if (pods.isInPod()) remedy = await adviseOnEntering(folder, forFolders);
      return `this user has no permission to enter ${folder}; ${remedy}`;
    }
  }
  return "";
}

/** How a pod gets into a closed folder. One that makes private folders there also needs the right user. */
async function adviseOnEntering(folder, forFolders) {
  const remedy = await pods.adviseOnWriting(folder);
  return forFolders ? `${remedy}. For temporary folders, the pod also needs the nodes' \`runAsUser\`` : remedy;
}

/** For the `root` of a first acquire. Call it after `sightProblem`. */
function seenRoot(place) {
  const { root, rootId, host } = place;
  return isInBucket(place) ? undefined : { path: root, id: rootId || host, machine: host && machineOf(root) };
}

/** Some storage assigns an owner of its own choice, so this makes a file without a name. Undefined: it is not known. */
async function ownerOfNewFiles({ place, cleanerUid }) {
  if (isInBucket(place) || !(place.host || cleanerUid)) return undefined;
  let file;
  try {
    const folder = (await nearest(locationOf(place))).file;
    const probe = path.join(folder, PROBE_PREFIX + randomUUID());
    if (process.platform === "linux") file = await fs.open(folder, O_TMPFILE | fs.constants.O_RDWR).catch(() => {});
    if (!file) {
      file = await fs.open(probe, "wx", 0o600);
      await fs.unlink(probe);
    }
    return (await file.stat()).uid;
  } catch {
    return undefined;
  } finally {
    await file?.close();
  }
}

/** Why a thing that this process makes in the folder could not be deleted, with a remedy; empty if it could. */
async function cleanerProblem(folder, forFolders, owner = process.geteuid?.(), access = {}) {
  const { place, cleanerUid, cleanerGids, choices } = folder;
  if (isInBucket(place)) return "";
  const wanted = upwards(locationOf(place)).slice(0, place.path ? place.path.split("/").length + 1 : 1);
  const found = await Promise.all(wanted.map(async (each) => ({ folder: each, ...(await statOf(each)) })));
  const present = found.filter((each) => each.mode);
  const problem = present.length > 1 && (await detour(present.at(-1), present[0]));
  if (problem) return `${problem}; your roots are: ${choices}`;
  const worker = place.host && (await fs.stat(path.join(place.root, HANDLER_FILE)));
  const [uid, gids] = worker ? [worker.uid, [worker.gid]] : [cleanerUid, cleanerGids];
  if (!uid || !process.geteuid || uid === owner) return "";
  const cleaner = `user ${uid}, who cleans ${place.root},`;
  const asCleaner = `set this container's \`securityContext.runAsUser: ${uid}\``;
  if (forFolders) {
    const remedy = pods.chooseRemedy(await remedyOf(choices, access), asCleaner);
    return `${cleaner} could not delete the private folders of user ${owner}; ${remedy}`;
  }
  const closed = closedFolder(present, uid, gids, present.length < wanted.length);
  const remedy = pods.chooseRemedy(
    "give it mode 2770 and a group of both users",
    `${asCleaner}, or have the folder's owner give it mode 2770` +
      " and a group that both pods have as `fsGroup` or in `supplementalGroups`",
  );
  return closed ? `${cleaner} could not delete files in ${closed.folder}; ${remedy}; your roots are: ${choices}` : "";
}

/** A command that starts a worker for this user's folders, and its root. */
async function remedyOf(choices, { endpoints, hasCredentials }) {
  const manual = "see `garbagetruck docs deploy/any-user`";
  const handlers = [...choices.matchAll(/worker (\S+) --root/g)].map((found) => found[1]);
  if (!handlers.length) {
    return `run this program as that user, or ask the operator to let you use a worker's root: ${manual}`;
  }
  const handler = handlers.includes("host") ? "host" : handlers[0];
  const missing = UNIT_FILES.filter((each) => !existsSync(each));
  if (hasCredentials && !missing.length && handler === "host") {
    let name = "scratch";
    for (let number = 1; !(await isForAnyUser(`/var/${name}`)); number++) name = `scratch${number}`;
    return `run \`sudo systemctl enable --now garbagetruck-worker@var-${name}\`, and use the folder /var/${name}`;
  }
  const root = `/var/tmp/garbagetruck-${process.geteuid()}`;
  const worker = `garbagetruck worker ${handler} --root ${root} --endpoints '${endpoints}'`;
  const remedy = `keep \`install -d -m 700 ${root} && ${worker}\` running, and use the folder ${root}`;
  const lack = `This host lacks ${missing.join(" and ") || "a unit for that handler"}`;
  const needs = "so that command needs the TLS files and a worker's token in its environment variables";
  return hasCredentials ? `${remedy}. ${lack}, ${needs}; ${manual}` : remedy;
}

/** Whether the folder is missing, or is one that the unit has made. Another one may hold somebody's files. */
async function isForAnyUser(root) {
  const marker = await fs.stat(path.join(root, HANDLER_FILE)).catch(() => {});
  if (!marker) return !(await isThere(root));
  const isPublic = (await fs.stat(root)).mode & WRITE;
  return isPublic && marker.uid === 0 && (await mark(root, HANDLER_FILE).catch(() => {})) === "host";
}

/** Why the cleaner, on its way from the root, would not come to this folder. */
async function detour({ folder: root, dev: rootDev }, { folder, dev }) {
  const [realRoot, real] = await Promise.all([root, folder].map(async (each) => (await follow(each)).real));
  if (real !== path.join(realRoot, path.relative(root, folder))) {
    return `${folder} leads through a link, and cleanups never follow symbolic links`;
  }
  if (dev !== rootDev) {
    return `${folder} is on another file system than its root ${root}, and cleanups never leave the root's file system`;
  }
  if ((await isOnSameMount(realRoot, real)) || (await viewsOf(real)).others.includes(real)) return "";
  return `another folder is mounted at ${folder}, which the node or worker that cleans ${root} may not see`;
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

/** Closing an unwritten file takes no time, so that needs no second trip to the thread pool. */
const openDescriptor = promisify(open);

/** Make a new file or folder, and by default its parents. It is private, or has `mode` whatever the umask. */
async function create(file, mode, isFolder, { makesParents = true } = {}) {
  const make = () => (isFolder ? fs.mkdir(file, 0o700) : openDescriptor(file, "wx", 0o600).then(closeSync));
  const making = makesParents ? withParents(file, make, true) : make();
  await making.catch((error) => throwWithWriteRemedy(error, path.dirname(file)));
  if (mode !== undefined) await fs.chmod(file, mode | ((await fs.stat(file)).mode & SET_GROUP));
}

/** Throw the error of a write in a folder. In a pod, it then says what to change. */
async function throwWithWriteRemedy(error, folder) {
  if (pods.isInPod()) {
    const advising = nearest(folder).then(({ file }) => pods.adviseOnWriteError(file, error.code));
    const remedy = await advising.catch(() => "");
    if (remedy) error.message += `; ${escaped(remedy)}`;
  }
  throw error;
}

/** Call `make`, and again after the missing parents of `file` were made. */
async function withParents(file, make, isInRoot) {
  const parent = path.dirname(file);
  for (let tries = 1; ; tries++) {
    try {
      return await make();
    } catch (error) {
      if (error.code !== "ENOENT" || tries === CREATE_TRIES_MAX) throw error;
    }
    const making = isInRoot ? createLikeParent(parent) : fs.mkdir(parent, { recursive: true });
    await making.catch(ignoring("ENOENT", "EEXIST"));
  }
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
  DRAWN_NAME, SET_GROUP, accessProblem, asTyped, cleanerProblem, clusterProblem, create, follow,
  ignoring, isInBucket, isMissing, isNameGone, isThere, locationOf, nearest, ownerOfNewFiles, placeOf, realName,
  refreshed, seenRoot, seesRoot, sightProblem, spelledLike, upwards, withParents,
  addUnseenRootRemedy, throwWithWriteRemedy,
};
