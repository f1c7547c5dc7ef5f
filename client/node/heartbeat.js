// Keeps one session and its leases alive. A block is a running body of `withLease`.
//
// - Without `resume`, the session is lost at its deadline. Heartbeats still go on while a block is open (I15).
// - With `resume`, only the cluster ends it. If it has expired, another one takes each resource back.
//   Every refusal that may pass is retried (I12).
// - An acquire that fails or is aborted leaves no lease, unless its caller chose the request id to repeat it (I15).
// - A new session or a restored cluster extends the deadline only once it knows every lease.
"use strict";

const { randomUUID } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { Attachment, HEARTBEAT_MS_MAX } = require("./attachment");
const { prepareLease } = require("./before_keep");
const { acquire, call, chunks, defaultHolder, endTicket, outage, postponed } = require("./calls");
const { tell, warn, withinMs } = require("./calls");
const { errorOf, follows, heard, isSameCluster, retryDelayMs } = require("./connection");
const { CLOCK_CHECK_MS_MAX, OVERDUE, remainingMs } = require("./deadline");
const { GarbageTruckError, isOver, mayHaveApplied, sessionIsOver } = require("./error");
const { forgetKeep, keepsRepeated, noteKeep, repetitionOf } = require("./keeps");
const { LeakedLeases, RELEASES_REMEMBERED_MAX } = require("./leaked_leases");
const { endsWithin } = require("./postponed");
const ticketEnds = require("./ticket_ends");

const BEAT_SHARE_MIN = 0.28; // heartbeats are a random share of the TTL apart, which leaves time for two more tries
const BEAT_SHARE_MAX = 1 / 3;
const ATTEMPT_SHARE = 1 / 6; // of the TTL, for one attempt of a heartbeat: there is time to leave a cut-off node
const CHORE_SHARE = 0.15; // of the TTL, for finding leases that ended, and again for repeating releases
const ATTACH_MS_MAX = 1000; // a new session waits this long for its stream, and never past its first heartbeat
const OPTIONAL_RELEASE_MS = 1000; // how long the end of a block waits for the release of an optional lease
const CALLS_AT_ONCE_MAX = 32;
const BY_TICKET_LEVEL = 14; // from this feature level on, an acquire needs only a ticket, and a release can end one
const NOT_ABOUT_THE_LEASE = /^(PERMISSION_DENIED|UNAUTHENTICATED|(MEMORY|STORAGE)_LOW)$/;
const ABOUT_THE_SESSION = /^(SESSION_.*|REQUEST_TOO_OLD)$/;
const MAY_PASS = /^(QUOTA_EXCEEDED|(MEMORY|STORAGE)_LOW|RESOURCE_BEING_CLEANED)$/;
const REFUSES_CLEANUP = /^(CLEANUP_CONFLICT|INVALID_ARGUMENT|UNKNOWN_HANDLER)$/;

/** Whether this refusal of an acquire says that the holder's thing is gone, or belongs to another resource. */
function isFinal({ reason, metadata }) {
  if (reason === "RESOURCE_BEING_CLEANED") return !metadata.until_ms; // an embargo ends
  return /^((RESOURCE|NAMESPACE)_NOT_FOUND|GONE|TARGET_.*)$/.test(reason);
}

/**
 * Whether the lease is on a permanent thing, and only makes an erasure wait for its block (I20). Such a lease has no
 * cleanup (I14), and neither its loss nor a failed release is an error.
 */
const isOptional = (lease) => Boolean(lease.keepLeaseId || lease.request.reads);

class Heartbeat {
  #key;
  #resume;
  /** Whether the client has opened it by itself, for the blocks of temporary things. */
  #isBackground;
  #record;
  #deadline;
  #incarnation;
  #announcedId;
  #leaked;
  /**
   * By key: `{ key, record, request, isBlock, releases, keeping, leaving, unused }`. `releases` are those under way.
   * `leaving`: a release may have been applied. `unused`: its release failed, and the heartbeat repeats it.
   * `incarnation`: the header of the last answer that knew the lease. `sending`: its Release calls in flight.
   * `mayBeCleaned`: a release without a keep may have been applied, so the lease must not be acquired again.
   * `keepLeaseId`: the lease has kept its resource under this id, and stays until its block ends. `mayHaveKept`: such a
   * keep was sent, and has not been refused.
   */
  #leases = new Map();
  /** The latest releases, by lease id: whether each kept its resource. */
  #released = new Map();
  /** Of the latest block that had one. While it is open, no alarm or quota refuses a session. */
  #ticket;
  #changesBegun = 0;
  #changesEnded = 0;
  #mayCountOthers = false;
  #mayLackLeases = false;
  #renewing;
  #wasOverdue = false;
  #backSinceMs;
  #isClosing = false;
  #isStopped = false;
  /** Whether the next heartbeat is due at once, because the stream broke. */
  #isDue = false;
  #wake;
  #attachment = new Attachment(() => {
    this.#isDue = true;
    this.#wake?.();
  });

  constructor(key, resume, isBackground) {
    [this.#key, this.#resume] = [key, resume];
    this.#isBackground = isBackground;
  }

  async open(request) {
    request.holder ||= await defaultHolder();
    const { message, firstSent } = await call("SessionService.OpenSession", { ...request, resumes: false });
    await this.#use(message.session);
    [this.#incarnation, this.#announcedId] = [message.header, message.session.id];
    this.#deadline = { sent: firstSent, ms: message.session.remainingMs };
    return { record: this.#record, deadline: this.#deadline };
  }

  async #use(record) {
    this.#record = record;
    this.#leaked = new LeakedLeases(record.id, record.ttlMs * BEAT_SHARE_MAX);
    const patienceMs = Math.min(ATTACH_MS_MAX, record.ttlMs * BEAT_SHARE_MIN);
    if (this.#resume) await Promise.race([this.#attachment.follow(record.id), sleep(patienceMs)]);
  }

  // -- The program's commands -----------------------------------------------------------------------------------------

  async acquire(key, request, isBlock) {
    if (this.#isLost || this.#isClosing) throw sessionIsOver();
    if (!this.#isBackground) outage().admit(request.timeoutMs);
    this.#ticket = request.ticket || this.#ticket;
    if (request.ticket && !request.resource && heard.featureLevel < BY_TICKET_LEVEL) {
      throw new GarbageTruckError("refused", "the cluster cannot find a ticket's resource", { reason: "LOOKUP_NEEDED" });
    }
    const acquiring = () => this.#acquire(request, request.timeoutMs);
    const { record, incarnation } = await this.#change(acquiring, request.timeoutMs);
    if (request.unkeep) forgetKeep(record.resource);
    if (record.endReason) return { record };
    request.resource ||= record.resource;
    this.#leases.set(key, { key, record, incarnation, request, isBlock, releases: new Set(), sending: 0 });
    this.#mayLackLeases ||= record.sessionId !== this.#record.id; // the answer is older than this session
    if (this.#resume && (this.#mayLackLeases || !this.#remainingMs)) await this.#renew().catch(() => {});
    if (!this.#leases.has(key)) throw new GarbageTruckError("lost", "the lease ended before the answer arrived");
    return { record: this.#leases.get(key).record };
  }

  /** The program never got this lease. */
  discard(key) {
    const lease = this.#leases.get(key);
    this.#leases.delete(key);
    if (lease?.request.requestId) this.#mayCountOthers = true;
    else if (lease) this.#leaked.addLease(lease.record.id);
  }

  async release(key, how) {
    if (!how.keepResource) return this.#release(key, how);
    const lease = this.#held(key);
    return (lease.keeping = this.#keep(key, how)).finally(() => (lease.keeping = undefined));
  }

  /** With `resume`, a keep waits for the end of an outage. */
  async #keep(key, how) {
    let isPrepared = false;
    for (let failures = 1; ; failures++) {
      try {
        if (!isPrepared) await prepareLease(this.#held(key).record.id, how);
        isPrepared = true;
        return await this.#release(key, how);
      } catch (error) {
        if (!this.#outlasts(error) || this.#isClosing) throw error;
      }
      await sleep(retryDelayMs(failures));
    }
  }

  /** End a block. A release without a keep that fails is left to the heartbeat. */
  async leave(key, how) {
    const lease = this.#held(key);
    try {
      if (this.#isLost && !this.#remainingMs && !how.keepResource) lease.unused = true; // the cluster is still away
      else if (how.keepResource || how.timeoutMs !== undefined) await this.release(key, how);
      else await this.#releaseSoon(lease, how);
    } catch (error) {
      if (how.keepResource || !this.#outlasts(error)) throw error;
    } finally {
      lease.isBlock = false;
    }
  }

  /** End a block whose lease is optional. Unless that succeeds at once, it is left to the heartbeat. */
  async leaveOptional(key) {
    const lease = this.#leases.get(key);
    if (!lease) return;
    lease.isBlock = false;
    lease.unused = true;
    if (this.#isStopped || outage().isSuspected || !this.#remainingMs) return;
    // A lease that has kept repeats its keep, in case a restore has lost that.
    const how = { keepResource: lease.record.id === lease.keepLeaseId, timeoutMs: OPTIONAL_RELEASE_MS };
    await endsWithin(this.#release(key, how), OPTIONAL_RELEASE_MS).catch(() => {});
  }

  /** Release a block's lease now, or after an outage for which the program does not want to wait. */
  async #releaseSoon({ key, request }, how) {
    const ticketToEnd = request.ticket && (await ticketEnds.take(request.ticket));
    const release = async () => {
      if (this.#leases.has(key) && !this.#isStopped) await this.#release(key, { ...how, ticketToEnd });
      else if (ticketToEnd) await endTicket(ticketToEnd);
    };
    // If the thing has vanished while the lease is unconfirmed, the program needs the cluster's answer.
    const mayBeCleaned = how.movedAway && !how.keptAs && !this.#remainingMs;
    try {
      await postponed().send(release, { ticket: request.ticket, hasFallback: request.hasFallback && !mayBeCleaned });
    } catch (error) {
      if (ticketToEnd && !isOver(error)) endTicket(ticketToEnd); // the heartbeat repeats only the release
      throw error;
    }
  }

  /** Reject unless the cluster has the leases that were taken with this ticket, and are still needed. */
  async confirmLeasesOf(ticket) {
    if (this.#remainingMs) return;
    const isInUse = (lease) => (lease.isBlock || lease.keeping) && !isOptional(lease);
    const isNeeded = (lease) => lease.request.ticket === ticket && isInUse(lease);
    const needed = [...this.#leases.values()].filter(isNeeded);
    if (!needed.length) return;
    await this.beatNow().catch((error) => {
      throw isOver(error) ? error : new GarbageTruckError("unavailable", error.message);
    });
    if (needed.some((lease) => lease.isLost)) throw new GarbageTruckError("lost", "the block's lease has ended");
  }

  /** A renewal that is in flight may have been answered before the caller's own call, so another follows it. */
  async beatNow() {
    await this.#renewing?.catch(() => {});
    await this.#renew();
  }

  /** The program has seen the deadline pass, although an answer may have arrived here in time. */
  overdue() {
    this.#wasOverdue = true;
  }

  /** Stop the heartbeats and the stream, so that the session expires. */
  abandon() {
    this.#isStopped = true;
    this.#attachment.close();
  }

  /** Releases in flight end first, because one may be a keep. The cleanups wait for the TTL if a block is open. */
  async close() {
    this.#isClosing = true;
    if (this.#isBackground && postponed().hasCalls) await postponed().finish(); // tickets end before their leases
    const leases = [...this.#leases.values()];
    const isUnwanted = this.#isBackground && outage().isSuspected && !leases.some((lease) => lease.keeping);
    if (isUnwanted) return this.abandon(); // nobody should wait for it, so it is left to expire
    const hadBlock = leases.some((lease) => lease.isBlock && !lease.releases.size && !lease.keeping);
    const releases = await Promise.allSettled(leases.flatMap((lease) => [...lease.releases, lease.keeping]));
    this.abandon();
    const isInUse = hadBlock || releases.some((each) => each.status === "rejected");
    const onBehalf = isInUse || this.#leaked.size > 0 || this.#changesBegun > this.#changesEnded;
    const close = () => call("SessionService.CloseSession", { sessionId: this.#record.id, onBehalf });
    try {
      await postponed().send(() => this.#change(close));
    } catch (error) {
      if (!(this.#resume && isOver(error))) throw error;
    } finally {
      await keepsRepeated();
    }
  }

  #held(key) {
    if (!this.#leases.has(key)) throw new GarbageTruckError("lost", "the lease has ended already");
    return this.#leases.get(key);
  }

  // -- Calls that change the number of leases -------------------------------------------------------------------------

  /** If the call meets a restored cluster or an expired session, register everything anew and repeat it. */
  async #change(change, timeoutMs, incarnation = this.#incarnation) {
    const until = performance.now() + withinMs(timeoutMs);
    // A renewal gives up sooner than this call, and may have begun before it.
    const isFinal = ({ kind }) => !["outcome-unknown", "unavailable"].includes(kind) || performance.now() > until;
    this.#changesBegun++;
    try {
      return await change().catch(async (error) => {
        if (!this.#isMendable(error, incarnation)) throw error;
        this.#mayLackLeases = true;
        while (this.#mayLackLeases) await this.#renew().catch((failure) => isFinal(failure) && Promise.reject(failure));
        return change();
      });
    } finally {
      this.#changesEnded++;
    }
  }

  #isMendable(error, incarnation) {
    const isForgotten = this.#resume && !this.#isStopped && error.reason === "LEASE_NOT_FOUND";
    return follows(error.metadata, incarnation) || isForgotten || this.#isResumable(error);
  }

  /** Whether the error is about an expiry, and this session goes on after one. An operator's close is final. */
  #isResumable({ reason, metadata }) {
    if (!this.#resume || this.#isStopped) return false;
    if (reason === "SESSION_NOT_FOUND") return isSameCluster(metadata, this.#incarnation); // it ended long ago
    return ["expired", "session_expired"].includes(metadata?.end_reason);
  }

  /** Whether a later attempt may succeed, and this session waits for that. */
  #outlasts(error) {
    const mayPass = ["outcome-unknown", "unavailable"].includes(error.kind) || MAY_PASS.test(error.reason);
    return this.#resume && (mayPass || this.#isResumable(error));
  }

  async #acquire(request, timeoutMs) {
    const leaked = this.#leaked;
    const [requestId, uniqueRequestId] = [request.requestId || randomUUID(), !request.requestId];
    try {
      return await acquire({ ...request, sessionId: this.#record.id, requestId, uniqueRequestId }, timeoutMs);
    } catch (error) {
      if (mayHaveApplied(error) && uniqueRequestId) leaked.addAcquire(requestId);
      this.#mayCountOthers ||= mayHaveApplied(error);
      throw error;
    }
  }

  /** If keeping fails, the lease goes on protecting the resource. Otherwise the heartbeat repeats the release. */
  async #release(key, how) {
    const { keepResource } = how;
    const [lease, { incarnation }] = [this.#held(key), heard];
    const releasing = this.#change(() => this.#sendRelease(this.#held(key), how), how.timeoutMs, lease.incarnation);
    lease.releases.add(releasing);
    try {
      await releasing;
      const { id, resource, holder } = lease.record;
      if (keepResource && !lease.keepLeaseId) noteKeep(resource, { ...repetitionOf(lease), holder }, incarnation);
      if (how.leaseStays) this.#noteStay(lease);
      else this.#leases.delete(key);
      this.#released.set(id, Boolean(keepResource) || id === lease.keepLeaseId);
      if (this.#released.size > RELEASES_REMEMBERED_MAX) this.#released.delete(this.#released.keys().next().value);
    } catch (error) {
      lease.unused ||= !keepResource;
      if (isOver(error) && !this.#isMendable(error, this.#incarnation)) this.#lose(lease, error.message);
      throw error;
    } finally {
      lease.releases.delete(releasing);
    }
  }

  /** The lease has kept its resource, and goes on until its block ends. */
  #noteStay(lease) {
    const { resource, labels, ticket } = lease.request;
    lease.request = { resource, labels, ticket };
    lease.keepLeaseId = lease.record.id;
    lease.leaving = false;
  }

  async #sendRelease(lease, { keepResource, leaseStays, movedAway, keptAs, ticketToEnd, timeoutMs }) {
    const request = { leaseId: lease.record.id, keepResource, leaseStays, movedAway, keptAs, ticketToEnd };
    const wasLeaving = lease.leaving;
    lease.leaving = true;
    lease.mayHaveKept ||= leaseStays;
    lease.sending++;
    try {
      await call("LeaseService.Release", request, timeoutMs);
    } catch (error) {
      lease.leaving = wasLeaving || mayHaveApplied(error);
      lease.mayHaveKept &&= error.kind !== "refused";
      lease.mayBeCleaned ||= mayHaveApplied(error) && !keepResource; // after a keep, it is either kept or still leased
      this.#mayCountOthers ||= mayHaveApplied(error);
      this.#mayLackLeases ||= follows(this.#incarnation, lease.incarnation); // the recovery has skipped this lease
      throw error;
    } finally {
      lease.sending--;
    }
  }

  // -- Heartbeats -----------------------------------------------------------------------------------------------------

  get #remainingMs() {
    return remainingMs(this.#deadline);
  }

  get #isLost() {
    if (!this.#resume && !this.#wasOverdue && !this.#remainingMs) {
      this.#wasOverdue = true;
      tell({ key: this.#key, lost: OVERDUE });
    }
    return this.#wasOverdue;
  }

  get #isNeeded() {
    return !this.#isStopped && (!this.#isLost || [...this.#leases.values()].some((lease) => lease.isBlock));
  }

  /** How long a heartbeat's call may take. */
  get #timeoutMs() {
    return this.#remainingMs || this.#record.ttlMs * (1 - BEAT_SHARE_MAX);
  }

  /** Returns when the session is over, or nothing needs it any more. */
  async keepAlive() {
    const { ttlMs } = this.#record;
    const pacedMs = this.#resume ? Math.min(ttlMs, HEARTBEAT_MS_MAX / BEAT_SHARE_MAX) : ttlMs;
    let failures = 0;
    while (this.#isNeeded) {
      const share = BEAT_SHARE_MIN + Math.random() * (BEAT_SHARE_MAX - BEAT_SHARE_MIN);
      const earlyMs = this.#remainingMs - (ttlMs - pacedMs * share);
      if (earlyMs > 0 && !this.#isDue) {
        await new Promise((wake) => setTimeout((this.#wake = wake), Math.min(earlyMs, CLOCK_CHECK_MS_MAX)));
        continue;
      }
      try {
        this.#isDue = false;
        await this.#tidy(await this.#renew());
        failures = 0;
      } catch (error) {
        if (isOver(error) && !this.#isResumable(error)) {
          tell({ key: this.#key, lost: error.message });
          break;
        }
        this.#isDue ||= earlyMs > 0; // a heartbeat that was hurried is repeated like any other
        warn(`session ${this.#record.id}: heartbeat failed: ${error.message}`);
        await sleep(Math.min(retryDelayMs(++failures), (ttlMs * ATTEMPT_SHARE) / 2));
      }
    }
    this.abandon();
  }

  /** Concurrent callers share one renewal. Returns whether the cluster's count shows that no lease has ended. */
  #renew() {
    this.#renewing ??= this.#renewOnce().finally(() => (this.#renewing = undefined));
    return this.#renewing;
  }

  async #renewOnce() {
    const endedBefore = this.#changesEnded;
    let answer;
    try {
      answer = await this.#call("SessionService.RenewSession", { sessionId: this.#record.id });
    } catch (error) {
      const isRestored = error.reason === "SESSION_NOT_FOUND" && follows(error.metadata, this.#incarnation);
      if (!isRestored && !this.#isResumable(error)) throw error;
      const request = { ...this.#record, requestId: `after-${this.#record.id}`, resumes: true }; // all tries open one
      const { message } = await this.#call("SessionService.OpenSession", { ...request, ticket: this.#ticket });
      this.#mayLackLeases = true;
      await this.#use(message.session);
      return this.#renewOnce();
    }
    if (this.#resume) this.#attachment.follow(this.#record.id);
    const { header, leaseCount, remainingMs: ms } = answer.message;
    if (this.#mayLackLeases || follows(header, this.#incarnation)) {
      await this.#register(header);
      return this.#renewOnce();
    }
    if (!this.#incarnation?.incarnation) this.#incarnation = header;
    const deadline = { sent: answer.sent, ms };
    if (this.#isLost) this.#dropLost(header?.clockMs ?? 0);
    else tell({ key: this.#key, deadline });
    this.#deadline = deadline;
    return leaseCount === this.#leases.size && this.#changesBegun === endedBefore && !this.#mayCountOthers;
  }

  /** Find the leases that an operator ended, and release what nobody uses. The next heartbeat repeats what fails. */
  async #tidy(isComplete) {
    const timeoutMs = this.#record.ttlMs * CHORE_SHARE;
    this.#leaked.release();
    if (!isComplete) await this.#findMissing(timeoutMs).catch(() => {});
    const unused = [...this.#leases.values()].filter((lease) => lease.unused).slice(0, CALLS_AT_ONCE_MAX);
    await Promise.allSettled(unused.map((lease) => this.#release(lease.key, { timeoutMs })));
  }

  /** Release the lost leases without a block when they would have expired: one TTL after the cluster is back. */
  #dropLost(clockMs) {
    this.#backSinceMs ??= clockMs;
    if (clockMs - this.#backSinceMs < this.#record.ttlMs) return;
    for (const { key, record, isBlock, releases } of this.#leases.values()) {
      if (!isBlock && !releases.size && this.#leases.delete(key)) this.#leaked.addLease(record.id, { onBehalf: false });
    }
  }

  #call(method, request) {
    return call(method, request, this.#timeoutMs, { attemptMs: this.#record.ttlMs * ATTEMPT_SHARE });
  }

  #lose(lease, lost) {
    lease.isLost = true;
    this.#leases.delete(lease.key);
    tell({ key: lease.key, lost });
  }

  // -- After an expiry or a restore -----------------------------------------------------------------------------------

  /** Acquire what the cluster with this header lacks. It can be repeated after any failure. */
  async #register(header) {
    this.#mayLackLeases = false;
    try {
      const errors = [];
      this.#leaked.release(); // an attempt that got no answer may have used up a comeback
      for (const some of chunks(await this.#findMissing(this.#timeoutMs), CALLS_AT_ONCE_MAX)) {
        await Promise.all(some.map((acquireAgain) => acquireAgain().catch((error) => errors.push(error))));
        if (errors.some((error) => error.kind !== "refused")) break;
      }
      if (errors.length) throw errors[0];
      if (follows(header, this.#incarnation)) await this.#repeatReleases();
    } catch (error) {
      this.#mayLackLeases = true;
      throw error;
    }
    const isRestored = follows(header, this.#incarnation);
    if (isRestored) this.#incarnation = header;
    else if (this.#announcedId === this.#record.id) return;
    this.#announcedId = this.#record.id;
    tell({ key: this.#key, record: this.#record, event: isRestored ? "restored" : "resumed" });
  }

  /** The restored cluster refuses to release a lease that it lacks or has ended. That is harmless. */
  async #repeatReleases() {
    this.#leaked.noteRestore();
    const stays = (lease) => lease.keepLeaseId === lease.record.id;
    const staying = new Set([...this.#leases.values()].filter(stays).map((lease) => lease.keepLeaseId));
    for (const leaseIds of chunks([...staying])) {
      await this.#call("LeaseService.BatchRelease", { leaseIds, keepResource: true, leaseStays: true });
    }
    const ended = [...this.#released.keys()].filter((id) => !staying.has(id));
    for (const keepResource of [true, false]) {
      const ids = ended.filter((id) => this.#released.get(id) === keepResource);
      for (const leaseIds of chunks(ids)) await this.#call("LeaseService.BatchRelease", { leaseIds, keepResource });
    }
  }

  /** Report the leases that have ended. For each one that may go on, return the function that acquires it again. */
  async #findMissing(timeoutMs) {
    const until = performance.now() + timeoutMs;
    const missing = [];
    for (const some of chunks([...this.#leases.values()].filter((lease) => lease.isBlock || !this.#isLost))) {
      const leaseIds = some.map((lease) => lease.record.id);
      const { message } = await call("LeaseService.BatchRenew", { leaseIds }, until - performance.now());
      const refused = new Set(message.errors.map(({ index }) => index));
      for (const [index, lease] of some.entries()) {
        if (!refused.has(index)) lease.incarnation = message.header;
      }
      for (const { index, status } of message.errors) {
        const [lease, error] = [some[index], errorOf(status)];
        if (!isOver(error)) throw error;
        if (lease.record.id !== leaseIds[index]) continue;
        const isUnknown = error.reason === "LEASE_NOT_FOUND";
        const isOfEarlierSession = lease.record.sessionId !== this.#record.id;
        const isLostInRestore = isUnknown && follows(message.header, lease.incarnation);
        if (isLostInRestore && lease.sending) continue; // the release may still succeed; if not, it asks for a recovery
        if (isOptional(lease) && lease.unused) this.#lose(lease, error.message);
        else if (isLostInRestore && (!lease.mayBeCleaned || lease.keeping)) {
          missing.push(() => this.#acquireAnew(lease));
        } else if (!lease.unused && (this.#isResumable(error) || (this.#resume && isUnknown && isOfEarlierSession))) {
          missing.push(() => this.#takeBack(lease));
        } else if (!lease.leaving || lease.unused) this.#lose(lease, error.message);
      }
    }
    return missing;
  }

  /** The cluster grants this only if nothing of the resource can have been deleted. */
  async #takeBack(lease) {
    const { resource, labels, generation } = lease.record;
    const why = "its session expired, and it could not be taken back";
    if (!generation) return this.#lose(lease, `${why}: the generation of its resource is unknown`);
    await this.#replace(lease, { resource, labels, generation, existing: true, ticket: lease.request.ticket }, why);
  }

  /** A restore lost the lease. It may have lost the resource or its keep, too, and a reader still needs its lease. */
  async #acquireAnew(lease) {
    const found = await this.#call("ResourceService.GetResource", lease.request).catch((error) => {
      // Who may not read it may not start a new generation either. The refusal of that acquire places a hold.
      if (!["RESOURCE_NOT_FOUND", "PERMISSION_DENIED"].includes(error.reason)) throw error;
    });
    const { state, keptBy, fencingToken } = found?.message.resource ?? {};
    const { generation: lostGeneration, kept, containsKept } = lease.record;
    const isEarlier = fencingToken > 0 && fencingToken < (lostGeneration || lease.record.fencingToken);
    if (state === "RESOURCE_STATE_CLEANED" && !isEarlier) {
      return this.#lose(lease, "the resource was cleaned before the restored cluster knew of the lease");
    }
    const { resource, labels, graceMs, cleanup, cleanups, ticket, reads } = lease.request;
    const isKept = kept || containsKept || (keptBy && !isEarlier);
    const bare = { resource, labels, graceMs, ticket, reads, lostGeneration };
    const request = isKept ? bare : { ...bare, cleanup, cleanups };
    await this.#replace(lease, request, "the restored cluster had no record of it, and it could not be acquired again");
  }

  async #replace(lease, request, why) {
    let record, incarnation;
    try {
      ({ record, incarnation } = await this.#acquire(request, this.#timeoutMs));
    } catch (error) {
      if (error.kind !== "refused" || ABOUT_THE_SESSION.test(error.reason)) throw error;
      if (isOptional(lease)) return this.#lose(lease, error.message); // the other leases must not wait for it
      if (NOT_ABOUT_THE_LEASE.test(error.reason)) throw error;
      const { cleanup, cleanups, ...bare } = request;
      const dropped = cleanup || cleanups ? "cleanup" : request.graceMs !== undefined && "grace";
      if (this.#resume && dropped && REFUSES_CLEANUP.test(error.reason)) {
        warn(`${JSON.stringify(request.resource)} is leased again without its ${dropped}: ${error.message}`);
        return this.#replace(lease, dropped === "grace" ? { ...bare, graceMs: undefined } : bare, why);
      }
      if (this.#resume && !isFinal(error)) throw error;
      if (lease.mayHaveKept) return; // that may be why the resource is not tracked; the keep's next attempt finds out
      return this.#lose(lease, `${why}: ${error.message}`);
    }
    if (!this.#leases.has(lease.key)) return this.#leaked.addLease(record.id);
    Object.assign(lease, { record, incarnation, leaving: false, mayBeCleaned: false });
    tell({ key: lease.key, record });
  }
}

module.exports = { Heartbeat };
