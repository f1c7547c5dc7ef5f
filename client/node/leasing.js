// A client's side of temporary things: it finds what to lease, and has the sessions that hold its blocks' leases.
//
// - A new thing is leased before it is made, and is made only where it can be cleaned.
// - A session without blocks does not keep the process alive, and is closed when the process ends.
"use strict";

const { randomInt, randomUUID } = require("node:crypto");
const fs = require("node:fs/promises");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const { BriefWait, NoAnswerInTime } = require("./brief_wait");
const { GarbageTruckError, invalid, isBeingErased, isGone, isOver } = require("./error");
const { acquireIn, beatNow, hasKept, leave, leaveOptional, letProcessEnd, openSession } = require("./leases");
const { placeOfTicket, share } = require("./leases");
const places = require("./places");
const fallbackThings = require("./fallback_things");
const { FOLDER_MODE, ScratchFolder, ScratchFolders } = require("./scratch_folders");
const { shared } = require("./sharing");
const { emitWarning } = require("./text");

const { FallbackThing } = fallbackThings;

const FOLDERS_REMEMBERED_MAX = 1024;
const SESSIONS_MAX = 4; // each TTL has its own; beyond this many, those without blocks are closed
const LOOK_UPS_MAX = 3; // for an owner that changes between the look and the acquire
const WARNINGS_REMEMBERED_MAX = 1024;
const RETRY_MS_MAX = 1000;
const NO_OUTAGE = /^(HANDLER_DISABLED|OWNER_UNKNOWN)$/; // the cluster answers, so waiting may never end
const LIMITS = /^(QUOTA_EXCEEDED|(MEMORY|STORAGE)_LOW)$/;
const NAME_CHARACTERS = "abcdefghijklmnopqrstuvwxyz234567";
const REFUSES_FOLDER = /^(INVALID_ARGUMENT|UNKNOWN_HANDLER|PERMISSION_DENIED|TARGET_OVERLAPS)$/;
const NOT_THERE = "is gone, or was never written; between two blocks, only handOver or keep protects a thing";
const NOT_A_NAME =
  "`use` takes a path, a URL or a ticket; to lease a resource by its name, call `withLease` with `existing: true`";
const USED_BEFORE =
  "was used before. Either the message with the ticket was delivered twice, or an operator ended the ticket, " +
  "or two receivers share it; call handOver once for each receiver";

const drawName = () => `gt0${Array.from({ length: 13 }, () => NAME_CHARACTERS[randomInt(32)]).join("")}`;

/** Unless the location has a temporary name, the program may have meant a resource. */
function describeAbsence(location) {
  const absent = `${location} ${NOT_THERE}`;
  return places.DRAWN_NAME.test(location) ? absent : `${absent}. ${NOT_A_NAME}`;
}

async function requireNotRemoved(place) {
  if (await places.isMissing(place)) {
    throw new GarbageTruckError("refused", `${places.locationOf(place)} was removed`, { reason: "GONE" });
  }
}

/** Resolves to "" for the cluster's default root. */
async function realFolder(dir) {
  return dir ? (await places.follow(places.asTyped(dir, "dir"), { refreshes: true })).real : "";
}

/** Its methods note in a `block` the `leases` that they take, also if they fail afterwards, and its owner's `lease`. */
class Leasing {
  /** The answers of FindFolder, each with the place that was `asked` for, and the promise of its new files' `owner`. */
  #folders = new Map();
  /** The folders whose files rows hold, by the cluster's latest answer. Unlike `#folders`, this outlasts an outage. */
  #foldersOfRows = new Set();
  #findFolder = shared(async (key, location, forFolders) => {
    const asked = location ? await this.inKnownRoot(await places.placeOf(location)) : undefined;
    const found = await this.thread.inBackground(() => this.call("FindFolder", { place: asked, forFolders }));
    const folder = { ...found, asked };
    if (!found.isHeldByRows) this.#foldersOfRows.delete(location);
    else if (this.#foldersOfRows.size < FOLDERS_REMEMBERED_MAX) this.#foldersOfRows.add(location);
    const foreign = await places.clusterProblem(folder.place, folder.header.clusterId);
    if (foreign) throw invalid("dir", foreign);
    if (this.#folders.size >= FOLDERS_REMEMBERED_MAX) this.#folders.clear();
    return this.#folders.set(key, folder).get(key);
  });
  /** By TTL: `{ opened, blocks }`, the promise of a session and the blocks that use it. */
  #sessions = new Map();
  #scratch = new ScratchFolders();
  #warned = new Set();
  /** Those whose body runs. */
  blocks = new Set();

  constructor(thread) {
    this.thread = thread;
    thread.closers.add(() => this.#scratch.retireAll());
  }

  /** A block outlasts its call if that was aborted, or if its keep is still under way. */
  get isIdle() {
    return [...this.#sessions.values()].every(({ blocks }) => !blocks.size);
  }

  async call(method, request, timeoutMs) {
    try {
      return (await this.thread.run("call", [`TemporaryService.${method}`, request, timeoutMs])).message;
    } catch (error) {
      places.addUnseenRootRemedy(error, request.place);
      throw error;
    }
  }

  /** Without a `timeoutMs`, repeat a call through any outage. A close of the client waits for the present attempt. */
  async patiently(attempt, timeoutMs, mayWait = () => true) {
    for (let delayMs = 50; ; delayMs = Math.min(2 * delayMs, RETRY_MS_MAX)) {
      try {
        return await this.thread.beforeClose(attempt());
      } catch (error) {
        const isOutage = ["unavailable", "outcome-unknown"].includes(error.kind) && !NO_OUTAGE.test(error.reason);
        if (!isOutage || timeoutMs !== undefined || this.thread.stopped || !mayWait()) throw error;
      }
      await sleep(delayMs);
    }
  }

  /**
   * For `handOver`, and for `use` within an open block. They wait like a keep, because their failure would end a block
   * and so delete its result (I21). Unlike a keep, they do not wait in a program that has chosen to fail fast.
   */
  unlessFailingFast(attempt, timeoutMs, mayWait) {
    return this.thread.failFast ? attempt() : this.patiently(attempt, timeoutMs, mayWait);
  }

  /** Throw if the block's thing is marked for erasure. No other refusal matters to a copy. */
  async refuseIfBeingErased({ place, ticket }, timeoutMs) {
    const ask = () => this.call("FindOwner", ticket ? { ticket } : { place }, timeoutMs);
    try {
      await this.patiently(ask, timeoutMs);
    } catch (error) {
      if (isBeingErased(error)) {
        const details = { reason: "RESOURCE_BEING_CLEANED", metadata: error.metadata };
        throw new GarbageTruckError("refused", error.message, details);
      }
      if (error.kind !== "refused" && !NO_OUTAGE.test(error.reason)) throw error;
    }
  }

  /** Whether nothing but this lease has a claim on the thing. A program would take GONE for its ticket's answer. */
  async isAlone({ place, protectingLease: lease }, timeoutMs) {
    const ask = () => this.call("FindOwner", { place, leaseId: lease.id }, timeoutMs);
    const askTwice = async () => {
      const first = await ask().catch((error) => (error.reason === "OWNER_UNKNOWN" ? {} : Promise.reject(error)));
      return first.isAlone ? first : beatNow(lease).then(ask); // a restore may have lost the lease
    };
    const found = await this.patiently(askTwice, timeoutMs).catch((error) => {
      if (error.reason !== "GONE") throw error;
      throw new GarbageTruckError("lost", `the lease on ${JSON.stringify(lease.resource)} is lost: ${error.message}`);
    });
    return found.isAlone;
  }

  /** Keep a thing without a lease. The answer has its place as the nodes spell it. */
  async keep({ place, ticket, ...more }, timeoutMs) {
    const request = { ...(ticket ? { ticket } : { place }), ...more };
    const send = (holder) => this.call("Keep", { ...request, holder }, timeoutMs);
    const answer = await this.patiently(() => this.thread.run("temporaryHolder").then(send), timeoutMs);
    const repetition = { place, ticket, earlierToken: answer.token };
    if (answer.token) this.thread.post("noteKeep", [places.locationOf(answer.place), repetition]);
    return answer;
  }

  warnOnce(subject, text) {
    if (this.#warned.has(subject) || this.#warned.size >= WARNINGS_REMEMBERED_MAX) return;
    this.#warned.add(subject);
    emitWarning(text);
  }

  /** Throw if a new block should fail fast. */
  async admit() {
    if (this.thread.failFast) await this.thread.run("outage", ["admit"]);
  }

  async isDown() {
    return this.thread.failFast && this.thread.run("isDown");
  }

  /** Wait for one call of a block's entry. If the block stops waiting, the call does not keep the process alive. */
  #step({ briefWait }, call, undo) {
    const send = () => this.thread.inBackground(call);
    return this.thread.wait(briefWait ? briefWait.run(send, undo) : send());
  }

  /** Give the cluster a second to lease a fallback thing. Returns its place, or undefined without an answer. */
  async #leaseBriefly(block, lease, { fallsBack }) {
    block.briefWait = new BriefWait(this.thread, fallsBack);
    try {
      return await lease();
    } catch (error) {
      if (!(error instanceof NoAnswerInTime)) throw error;
    } finally {
      block.briefWait = undefined;
    }
  }

  /** As `make`, for a block with `fallback`. */
  async makeWithFallback(block, dir, how) {
    fallbackThings.checkFolder(dir ?? "");
    const location = await realFolder(dir);
    const key = JSON.stringify([location, process.geteuid?.(), block.terms]);
    if (await this.isDown()) this.#scratch.retireAll();
    const lease = () => this.#makeInRoot(block, dir, key, how);
    const inCurrent = await this.#makeInCurrent(block, key, how);
    const place = inCurrent ?? (await this.#leaseBriefly(block, lease, { fallsBack: true }));
    if (!place) {
      this.#scratch.retireAll(); // the next blocks fall back, too
      if (this.#foldersOfRows.has(location)) throw fallbackThings.rowsRefusal();
      const name = [how.prefix, drawName(), how.suffix].join("");
      block.fallbackThing = await FallbackThing.local(name, how.mode ?? undefined, how.isFolder);
    } else if (block.lease) {
      block.fallbackThing = await FallbackThing.leased(place, this, block.lease, () => this.#endLeases(block));
      block.endsWithFallbackThing = true;
    }
    block.fallbackThings.push(block.fallbackThing);
    block.mayRename = Boolean(place);
    return place ?? { root: "", path: block.fallbackThing.path };
  }

  /** Make the thing in the current scratch folder. Returns its place, or undefined if a new folder is needed. */
  async #makeInCurrent(block, key, how) {
    const folder = this.#scratch.joinCurrent(key);
    try {
      return folder && (await this.#makeInScratchFolder(block, folder, how));
    } catch (error) {
      if (error.code !== "ENOENT") throw error;
      folder.retire(); // it must not be made again, because its cleanup may be over
    }
  }

  /** The folder has counted the thing already. Its name extends the folder's, so that one marker serves all things. */
  async #makeInScratchFolder(block, folder, how) {
    const name = [how.prefix, folder.name, randomUUID().slice(-10), how.suffix].join("");
    const making = FallbackThing.inScratchFolder(folder, this, name, how.mode ?? undefined, how.isFolder);
    block.fallbackThing = await making.catch((error) => (folder.leave(), Promise.reject(error)));
    block.isPart = true;
    return { ...folder.place, path: `${folder.place.path}/${name}` };
  }

  /** In a new scratch folder, or with a lease of its own where `tempDir` is refused. */
  async #makeInRoot(block, dir, key, how) {
    if (!this.#scratch.mayOpen(key)) return this.make(block, dir, how);
    const opening = this.#scratch.openings.get(key); // blocks that begin together wait for the folder of the first
    if (opening) await this.#step(block, () => opening);
    const place = opening && (await this.#makeInCurrent(block, key, how));
    if (place) return place;
    let folder;
    try {
      folder = await this.#scratch.open(key, () => this.#leaseScratchFolder(block, dir));
    } catch (error) {
      if (!REFUSES_FOLDER.test(error.reason)) throw error;
      const own = await this.make(block, dir, how);
      this.#scratch.noteRefusal(key);
      return own;
    }
    return this.#makeInScratchFolder(block, folder, how);
  }

  async #leaseScratchFolder({ terms, briefWait }, dir) {
    const own = { terms, briefWait, leases: [] };
    const release = async () => {
      await Promise.all(own.leases.map(leaveOptional));
      this.#sessions.get(terms.ttlMs)?.blocks.delete(own);
    };
    try {
      const place = await this.make(own, dir, { mode: FOLDER_MODE, isFolder: true, fallback: true });
      letProcessEnd(own.lease);
      share(own.lease);
      return new ScratchFolder(place, await fs.realpath(places.locationOf(place)), own.lease, release);
    } catch (error) {
      release();
      throw error;
    }
  }

  /**
   * At the end of a block, ask the cluster about its scratch folder's lease if a cleanup may have run (I13). The block
   * waits only briefly for that, unless its thing has vanished.
   */
  async confirmScratchFolder({ fallbackThing, lease: ownLease, place }) {
    const folder = !ownLease && fallbackThing?.scratchFolder;
    if (!folder || !folder.lease.inDoubt) return;
    const beat = () => beatNow(folder.lease);
    const waiting = (await places.isNameGone(place)) ? beat() : new BriefWait(this.thread, false).run(beat);
    await waiting.catch(() => {});
  }

  /** Lease a new name in the folder `dir`, and make the thing. Returns its place. */
  async make(block, dir, how) {
    const location = await realFolder(dir);
    const key = `${how.isFolder} ${process.geteuid?.()} ${location}`;
    const known = this.#folders.get(key);
    try {
      if (known) return await this.#makeIn(block, known, how);
    } catch (error) {
      if (!REFUSES_FOLDER.test(error.reason)) throw error;
      if (this.#folders.get(key) === known) this.#folders.delete(key); // a new answer may differ, or say why
    }
    const explain = async (error) => {
      if (error.reason !== "INVALID_ARGUMENT") throw error;
      const closed = await places.accessProblem(location, error.message, how.isFolder, this.thread.access);
      throw closed ? invalid("dir", closed) : error;
    };
    const find = () => this.#findFolder(key, location, how.isFolder).catch(explain);
    const folder = this.#folders.get(key) ?? (await this.#step(block, find));
    return this.#makeIn(block, folder, how);
  }

  async #makeIn(block, folder, { prefix, suffix, mode, isFolder, fallback }) {
    if (fallback) fallbackThings.checkFolder(folder.place.root);
    if (fallback && folder.isHeldByRows) throw fallbackThings.rowsRefusal();
    const { cleanup, nameParameter, resourcePrefix, choices, asked } = folder;
    const unseen = await places.sightProblem(folder.place, asked);
    const closed = unseen && (await places.accessProblem(folder.place.root, choices, isFolder, this.thread.access));
    if (unseen) throw invalid("dir", closed || `${unseen}; your roots are: ${choices}`);
    const owner = await (folder.owner ??= places.ownerOfNewFiles(folder));
    const problem = await places.cleanerProblem(folder, isFolder, owner, this.thread.access);
    if (problem) throw invalid("dir", problem);
    const name = [prefix, drawName(), suffix, nameParameter === "prefix" ? "/" : ""].join("");
    const place = { ...folder.place, path: cleanup.parameters[nameParameter] + name };
    const own = { ...cleanup.parameters, [nameParameter]: place.path, handler: cleanup.handler };
    const fields = { cleanup: own, root: places.seenRoot(place), ticket: block.ticket, drawn: true };
    block.mayRename = true;
    block.isHeldByRows = folder.isHeldByRows && !places.isInBucket(place);
    await this.#acquire(block, resourcePrefix + name, fields);
    await places.refreshed(place);
    if (!places.isInBucket(place)) await places.create(places.locationOf(place), mode ?? undefined, isFolder);
    return place;
  }

  /**
   * The place in the outermost root that the cluster knows. The marks within that one are only copies.
   * The nodes take any worker's marks for true, and any user can put some into /tmp. So those need an owner or a keep.
   */
  async inKnownRoot(place, timeoutMs) {
    const { dir, base } = path.parse(place.root);
    let outer = base && !places.isInBucket(place) && (await places.placeOf(dir).catch(() => {}));
    if (!outer?.root) return place;
    outer = await this.inKnownRoot({ ...outer, path: path.posix.join(outer.path, base, place.path) }, timeoutMs);
    try {
      const found = await this.call("FindOwner", { place: outer }, timeoutMs);
      const isTrue = !outer.host || found.resource || found.isKept;
      return isTrue && !(await places.sightProblem(found.place, outer)) ? outer : place;
    } catch (error) {
      if (error.kind !== "refused") throw error;
      return error.reason === "INVALID_ARGUMENT" ? place : outer; // else the cluster knows what is there
    }
  }

  /** Protect `location` and the way to it, or the thing of the block's ticket. Returns the thing's place. */
  async find(block, location) {
    if (block.ticket) {
      await this.admit();
      return (await this.#leaseByTicket(block)) ?? this.#leaseOwner(block);
    }
    const { real, passed } = await places.follow(places.asTyped(location, "path"), { refreshes: true });
    for (const each of passed) {
      const place = await places.placeOf(each);
      if (place.root || places.DRAWN_NAME.test(`${place.path} ${place.mount}`)) await this.#protect(block, each, place);
    }
    return this.#protect(block, real, await places.placeOf(real));
  }

  /**
   * Lease the ticket's thing in one call. Returns its place, or undefined if it needs a lookup, which also explains
   * every refusal. An unanswered attempt may have been refused, too, and the session releases any lease that it made.
   */
  async #leaseByTicket(block) {
    try {
      await this.#acquire(block, "", { existing: true, ticket: block.ticket });
    } catch (error) {
      if (!["refused", "outcome-unknown"].includes(error.kind)) throw error;
      if (await this.thread.run("outage", ["hasJustTimedOut"])) throw error;
      return undefined;
    }
    const place = placeOfTicket(block.lease);
    const problem = await places.sightProblem(place);
    if (problem) throw invalid("ticket", problem);
    await requireNotRemoved(place);
    block.mayEndTicketWithRelease = true;
    return place;
  }

  /** Protect one place. In a fallback thing that needs no lease, because the thing outlasts this block. */
  async #protect(block, location, asked) {
    const around = await fallbackThings.find(location, asked);
    const lease = () => this.#leaseOwner(block, asked);
    block.fallbackThing = around;
    if (!around && !places.isInBucket(asked)) await fallbackThings.checkUseOutsideThings(location);
    const isCounted = around?.join();
    if (isCounted) block.fallbackThings.push(around);
    if (!isCounted && around?.scratchFolder) {
      throw new GarbageTruckError("refused", describeAbsence(location), { reason: "GONE" }); // it is being deleted
    }
    if (!(isCounted && around.protectsBlocksOf(this))) {
      await this.admit();
      const isOwn = () => this.#liesInOpenBlock(location);
      return isOwn() ? this.unlessFailingFast(lease, undefined, isOwn) : lease();
    }
    const hasOwnLease = around.isLeased && !around.scratchFolder;
    const place = hasOwnLease && (await this.#leaseBriefly(block, lease, { fallsBack: false }));
    if (place) return place;
    Object.assign(block, { lease: null, isPart: location !== around.path, isKept: false });
    return asked;
  }

  /** Lease the owner of a place, or of the ticket's thing, if it has one. */
  async #leaseOwner(block, asked) {
    const { ticket } = block;
    asked &&= await this.#step(block, () => this.inKnownRoot(asked));
    for (let looks = 1; ; looks++) {
      const wasMissing = asked && (await places.isMissing(asked)); // what appears later may have an owner
      const found = await this.#step(block, () => this.call("FindOwner", { place: asked, ticket }));
      const { place, resource, generation, isPart, doubt } = found;
      const location = places.locationOf(place);
      Object.assign(block, { lease: null, isPart, isKept: isPart && found.isKept });
      const problem = await places.sightProblem(place, asked);
      if (problem) throw invalid(ticket ? "ticket" : "path", problem);
      if ((ticket || !resource) && (wasMissing || (await places.isMissing(place)))) {
        const text = ticket ? `${location} was removed` : describeAbsence(location);
        throw new GarbageTruckError("refused", text, { reason: "GONE" });
      }
      const foreign = !resource && !found.isKept && (await places.clusterProblem(place, found.header.clusterId));
      if (foreign) throw invalid("path", foreign);
      if (doubt) {
        const text = `\`use\` cannot protect ${location}, which may be deleted meanwhile: ${doubt}`;
        throw new GarbageTruckError("refused", text, { reason: "NOT_PROTECTED" });
      }
      if (!resource && !found.isKept && this.#liesInOpenBlock(location)) {
        const text = `the lease on ${location} is lost, so a cleanup may have deleted a part of it`;
        throw new GarbageTruckError("lost", text);
      }
      try {
        const drawn = isPart && this.#liesInOpenBlock(location); // that shares the folder with nobody
        if (resource) await this.#acquire(block, resource, { existing: true, generation, ticket, drawn });
        const meetsErasure = found.reading && !(await this.#takeOffer(block, found.reading));
        if (meetsErasure && looks < LOOK_UPS_MAX) continue; // the next look throws, unless only a part is being erased
        if (found.reading) await this.#requireStillThere(block, place, asked);
        if (found.ticketWasUsed) emitWarning(`the ticket of ${location} ${USED_BEFORE}`);
        return place;
      } catch (error) {
        if (looks === LOOK_UPS_MAX || !isGone(error)) throw error;
      }
    }
  }

  /**
   * Try to lease a kept or untracked thing, so that an erasure waits for the block (I20). Nothing else deletes such a
   * thing, so the block goes on without that lease if it must. Returns false if an erasure has come first.
   */
  async #takeOffer(block, { resource, reads }) {
    try {
      const lease = await this.#takeLease(block, resource, { reads, graceMs: undefined });
      letProcessEnd(lease);
      block.readings.push(lease);
      return true;
    } catch (error) {
      if (!(error instanceof GarbageTruckError)) throw error;
      return !isBeingErased(error);
    }
  }

  /** Throw if an erasure has taken a permanent thing between its lookup and the lease of its reader (I17). */
  async #requireStillThere(block, place, asked) {
    await requireNotRemoved(place);
    if (!block.readings.length || !places.isInBucket(place)) return;
    await this.#step(block, () => this.call("FindOwner", { place: asked, ticket: block.ticket })).catch((error) => {
      if (!isBeingErased(error)) throw error; // an erasure that is marked now waits for the lease
    });
  }

  /** Whether another block relies on a lease of this thing, or of a folder above it. */
  #liesInOpenBlock(location) {
    const isAround = ({ place }) => `${location}/`.startsWith(places.locationOf(place).replace(/\/?$/, "/"));
    return [...this.blocks].some((each) => each.lease && !each.isKept && isAround(each));
  }

  async #acquire(block, resource, fields) {
    block.lease = await this.#takeLease(block, resource, fields);
    block.leases.push(block.lease);
  }

  async #takeLease(block, resource, fields) {
    const { ttlMs, ...terms } = block.terms;
    const request = { ...terms, ...fields, hasFallback: Boolean(block.briefWait) };
    for (const isLast of [false, true]) {
      let entry;
      const open = () => {
        const joinsOtherBlock = this.#sessions.has(ttlMs);
        entry = this.#sessions.get(ttlMs) ?? this.#open(ttlMs, fields.ticket);
        entry.blocks.add(block);
        if (!(fields.ticket && joinsOtherBlock)) return entry.opened;
        // A ticket passes these limits, but only in its own request.
        const openAgain = () => this.thread.inBackground(open);
        return entry.opened.catch((error) => (LIMITS.test(error.reason) ? openAgain() : Promise.reject(error)));
      };
      try {
        const session = await this.#step(block, open);
        const acquire = () => acquireIn(session, resource, request, true);
        return await this.#step(block, acquire, (late) => leave(late, {}));
      } catch (error) {
        const hasEnded = error.kind === "lost" || isOver(error);
        if (hasEnded) this.#forgetSession(ttlMs, entry?.opened);
        if (isLast || !hasEnded) throw error;
      }
    }
  }

  #forgetSession(ttlMs, opened) {
    if (this.#sessions.get(ttlMs)?.opened === opened) this.#sessions.delete(ttlMs);
  }

  #open(ttlMs, ticket) {
    const idle = [...this.#sessions].filter(([, { blocks }]) => !blocks.size);
    for (const [key, { opened }] of idle.slice(SESSIONS_MAX)) {
      this.#sessions.delete(key);
      opened.then((session) => session.close()).catch(() => {}); // otherwise it expires
    }
    const open = (holder) => openSession(this.thread, { holder, ttlMs, ticket, isBackground: true });
    const opened = this.thread.run("temporaryHolder").then((holder) => this.thread.inBackground(() => open(holder)));
    opened.catch(() => this.#forgetSession(ttlMs, opened));
    return this.#sessions.set(ttlMs, { opened, blocks: new Set() }).get(ttlMs);
  }

  /** End a block. The lease of a fallback thing ends with the last block that uses it, which may be another. */
  async end(block) {
    this.blocks.delete(block);
    try {
      if (!block.endsWithFallbackThing) await this.#endLeases(block);
    } finally {
      await Promise.all(block.fallbackThings.splice(0).map((each) => each.leave()));
    }
  }

  /** End the leases of a block, except those that a loss has ended. */
  async #endLeases(block) {
    const isMoved = block.place && !block.isPart && (await places.isNameGone(block.place));
    const held = block.leases.filter((each) => each.remainingMs || each.inDoubt);
    const moved = { movedAway: isMoved, keptAs: block.isKeptAs };
    const end = (each) => leave(each, each === block.lease ? moved : {});
    const optional = [...block.leases.filter(hasKept), ...(block.readings ?? [])]; // a copy has none
    const results = await Promise.allSettled([...held.map(end), ...optional.map(leaveOptional)]);
    this.#sessions.get(block.terms.ttlMs)?.blocks.delete(block);
    for (const result of results) if (result.status === "rejected") throw result.reason;
  }
}

module.exports = { Leasing };
