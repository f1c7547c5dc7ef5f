// A client's side of temporary things: it finds what to lease, and has the sessions that hold its blocks' leases.
//
// - A new thing is leased before it is made, and is made only where it can be cleaned.
// - A session without blocks does not keep the process alive, and is closed when the process ends.
"use strict";

const { randomInt } = require("node:crypto");
const { GarbageTruckError, invalid, isGone, isOver } = require("./error");
const { acquireIn, leave, openSession } = require("./leases");
const places = require("./places");
const { shared } = require("./sharing");
const { emitWarning } = require("./text");

const FOLDERS_REMEMBERED_MAX = 1024;
const SESSIONS_MAX = 4; // each TTL has its own; beyond this many, those without blocks are closed
const LOOK_UPS_MAX = 3; // for an owner that changes between the look and the acquire
const NAME_CHARACTERS = "abcdefghijklmnopqrstuvwxyz234567";
const REFUSES_FOLDER = /^(INVALID_ARGUMENT|UNKNOWN_HANDLER|PERMISSION_DENIED|TARGET_OVERLAPS)$/;
const NOT_THERE = "is gone, or was never written; between two blocks, only handOver or keep protects a thing";
const USED_BEFORE = "was used before: either its message came twice, or each receiver needs its own handOver";
const TOO_OLD = "tempDir, tempFile, use and takeOver need version 0.4 on every node; upgrade the cluster";

const drawName = () => `gt0${Array.from({ length: 13 }, () => NAME_CHARACTERS[randomInt(32)]).join("")}`;

/** Its methods note in a `block` the `lease` that they take for it, also if they fail afterwards. */
class Leasing {
  /** The answers of FindFolder, each with the place that was `asked` for. */
  #folders = new Map();
  #findFolder = shared(async (key, location, forFolders) => {
    const asked = location ? await places.placeOf(location) : undefined;
    const folder = { ...(await this.call("FindFolder", { place: asked, forFolders })), asked };
    if (this.#folders.size >= FOLDERS_REMEMBERED_MAX) this.#folders.clear();
    return this.#folders.set(key, folder).get(key);
  });
  /** By TTL: `{ opened, blocks }`, the promise of a session and the blocks that use it. */
  #sessions = new Map();

  constructor(thread) {
    this.thread = thread;
  }

  /** A block outlasts its call if that was aborted, or if its keep is still under way. */
  get isIdle() {
    return [...this.#sessions.values()].every(({ blocks }) => !blocks.size);
  }

  async call(method, request, timeoutMs) {
    try {
      return (await this.thread.run("call", [`TemporaryService.${method}`, request, timeoutMs])).message;
    } catch (error) {
      if (error.reason || !/method not found/i.test(error.message)) throw error;
      throw new GarbageTruckError("refused", TOO_OLD, { reason: "FEATURE_NOT_BUILT" });
    }
  }

  /** Lease a new name in the folder `dir`, and make the thing. Returns its place. */
  async make(block, dir, how) {
    const location = dir ? await places.resolved(dir, "dir") : "";
    const key = `${how.isFolder} ${location}`;
    const known = this.#folders.get(key);
    try {
      if (known) return await this.#makeIn(block, known, how);
    } catch (error) {
      if (!REFUSES_FOLDER.test(error.reason)) throw error;
      if (this.#folders.get(key) === known) this.#folders.delete(key); // a new answer may differ, or say why
    }
    return this.#makeIn(block, this.#folders.get(key) ?? (await this.#findFolder(key, location, how.isFolder)), how);
  }

  async #makeIn(block, folder, { prefix = "", suffix = "", mode, isFolder }) {
    const { cleanup, nameParameter, resourcePrefix, choices, asked } = folder;
    const problem = (await places.sightProblem(folder.place, asked)) || (await places.cleanerProblem(folder, isFolder));
    if (problem) throw invalid("dir", `${problem}; your roots are: ${choices}`);
    const name = prefix + drawName() + suffix + (nameParameter === "prefix" ? "/" : "");
    const parameters = { ...cleanup.parameters, [nameParameter]: cleanup.parameters[nameParameter] + name };
    await this.#acquire(block, resourcePrefix + name, { cleanup: { ...parameters, handler: cleanup.handler } });
    const place = { ...folder.place, path: folder.place.path ? `${folder.place.path}/${name}` : name };
    if (!places.isInBucket(place)) await places.create(places.locationOf(place), mode, isFolder);
    return place;
  }

  /** Lease the owner of `location`, or of the thing of the block's ticket. Returns the thing's place. */
  async find(block, location) {
    const { ticket } = block;
    const asked = ticket ? undefined : await places.placeOf(await places.resolved(location, "path"));
    for (let looks = 1; ; looks++) {
      const wasMissing = asked && (await places.isMissing(asked)); // what appears later may have an owner
      const found = await this.call("FindOwner", { place: asked, ticket });
      const { place, resource, generation } = found;
      const problem = await places.sightProblem(place, asked);
      if (problem) throw invalid(ticket ? "ticket" : "path", problem);
      if ((ticket || !resource) && (wasMissing || (await places.isMissing(place)))) {
        const text = `${places.locationOf(place)} ${ticket ? "was removed" : NOT_THERE}`;
        throw new GarbageTruckError("refused", text, { reason: "GONE" });
      }
      try {
        if (resource) await this.#acquire(block, resource, { existing: true, generation, ticket });
        if (found.ticketWasUsed) emitWarning(`the ticket of ${places.locationOf(place)} ${USED_BEFORE}`);
        block.isPart = found.isPart;
        return place;
      } catch (error) {
        if (looks === LOOK_UPS_MAX || !isGone(error)) throw error;
      }
    }
  }

  async #acquire(block, resource, fields) {
    const { ttlMs, ...terms } = block.terms;
    for (const isLast of [false, true]) {
      const { opened, blocks } = this.#sessions.get(ttlMs) ?? this.#open(ttlMs, fields.ticket);
      let session;
      blocks.add(block);
      try {
        session = await opened;
        block.lease = await acquireIn(session, resource, { ...terms, ...fields }, true);
        return;
      } catch (error) {
        const hasEnded = error.kind === "lost" || isOver(error);
        if ((hasEnded || !session) && this.#sessions.get(ttlMs)?.opened === opened) this.#sessions.delete(ttlMs);
        if (isLast || !hasEnded) throw error;
      }
    }
  }

  #open(ttlMs, ticket) {
    const idle = [...this.#sessions].filter(([, { blocks }]) => !blocks.size);
    for (const [key, { opened }] of idle.slice(SESSIONS_MAX)) {
      this.#sessions.delete(key);
      opened.then((session) => session.close()).catch(() => {}); // otherwise it expires
    }
    const open = (holder) => openSession(this.thread, { holder, ttlMs, ticket, resume: true, isBackground: true });
    const opened = this.thread.run("temporaryHolder").then(open);
    return this.#sessions.set(ttlMs, { opened, blocks: new Set() }).get(ttlMs);
  }

  /** End the lease of a block, unless it has none, or a keep or a loss has ended it. */
  async end(block) {
    try {
      if (block.lease?.remainingMs || block.lease?.inDoubt) await leave(block.lease, {});
    } finally {
      this.#sessions.get(block.terms.ttlMs)?.blocks.delete(block);
    }
  }
}

module.exports = { Leasing };
