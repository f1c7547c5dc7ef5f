// The id of a host, as leases and workers name it for a handler with `per_host`.
// It agrees with garbagetruck/base/hosts.py.
//
// A host's name may be given to a new machine with an empty disk, whose worker would find every file "already gone". So
// the id is random, and is stored in the root folder that it stands for. The functions block.
"use strict";

const { randomBytes } = require("node:crypto");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const { TEXT, check } = require("./arguments");
const { invalid } = require("./error");
const { readText, withFile } = require("./files");

const HOST_FILE = ".garbagetruck-host";
const HOST_FORM = /^[a-z0-9][a-z0-9-]{0,39}-[0-9a-f]{16}$/;
const BOOT_ID = "/proc/sys/kernel/random/boot_id";
const UTS_NAMESPACE = "/proc/self/ns/uts";
const NAMELESS = /^(|\(none\)|localhost[46]?|ip6-localhost)(\..*)?$/i;
const PROGRAM_CHARACTERS_MAX = 64;
const FILE_BYTES_MAX = 64 * 1024;

function hostId(root) {
  const file = path.join(check("root", root, TEXT), HOST_FILE);
  let problem = "holds no host id";
  let remedy = "put back the id that `garbagetruck handler list` shows for this host";
  try {
    const found = readText(file, FILE_BYTES_MAX).trim();
    if (HOST_FORM.test(found)) return found;
  } catch (error) {
    if (error.code === "ENOENT") {
      remedy = "name the folder that the worker has as its root, and start that worker once";
      throw invalid("root", `${root} has no host id; ${remedy}`);
    }
    if (error.code) [problem, remedy] = [error.message, "make it a file that this user can read"];
    else problem += `: it ${error.message}`;
  }
  throw invalid("root", `${file} ${problem}; ${remedy}`);
}

function storeNewId(root) {
  const name = os.hostname().split(".")[0].toLowerCase().match(/[a-z0-9]+/g)?.join("-").slice(0, 40) ?? "host";
  const drawn = `${name}-${randomBytes(8).toString("hex")}`;
  const whole = path.join(root, `${HOST_FILE}-${drawn}`);
  withFile(whole, "wx", (file) => {
    fs.writeFileSync(file, `${drawn}\n`);
    fs.fchmodSync(file, 0o644); // applications of other users read it
    fs.fsyncSync(file);
  });
  try {
    fs.linkSync(whole, path.join(root, HOST_FILE));
  } catch (error) {
    if (error.code !== "EEXIST") throw error; // otherwise another worker was faster
  } finally {
    fs.unlinkSync(whole);
  }
  if (process.platform !== "win32") withFile(root, "r", fs.fsyncSync);
}

/** Read the id of a root, and draw one first if it has none. For workers. */
function ensureHostId(root) {
  try {
    if (!fs.lstatSync(path.join(root, HOST_FILE), { throwIfNoEntry: false })) storeNewId(root);
  } catch (error) {
    const remedy = "create the folder, and let this user write to it";
    throw invalid("root", `no host id can be stored in ${root} (${error.code}); ${remedy}`);
  }
  return hostId(root);
}

/** This host in the names of holders. The brakes must tell apart machines that are all called `localhost`. */
function holderHost() {
  let name = os.hostname();
  if (!NAMELESS.test(name)) return name;
  try {
    name = `${name || "localhost"}.${fs.readFileSync(BOOT_ID, "ascii").trim()}`;
    return `${name}.${fs.statSync(UTS_NAMESPACE).ino}`;
  } catch {
    return name; // only Linux has these
  }
}

/** Text that tells a root from a copy with the same id, on this machine or another. */
function machineOf(root) {
  const { dev, ino } = fs.statSync(root, { bigint: true });
  try {
    return `${fs.readFileSync(BOOT_ID, "ascii").trim()}:${dev}:${ino}`;
  } catch {
    return `${os.hostname().slice(0, 64)}:${dev}:${ino}`;
  }
}

function userName() {
  try {
    return os.userInfo().username;
  } catch {
    return process.getuid(); // a container's user may have no name
  }
}

let program;
/** The labels of a block. Without others they name the program, since all blocks of a host share one holder. */
function labelsOrProgram(labels) {
  program ??= `${userName()}:${path.basename(process.argv[1] ?? "")}`.replace(/[^!-~]/g, "_");
  return Object.keys(labels ?? {}).length ? labels : { program: program.slice(0, PROGRAM_CHARACTERS_MAX) };
}

module.exports = { HOST_FILE, ensureHostId, holderHost, hostId, labelsOrProgram, machineOf, userName };
