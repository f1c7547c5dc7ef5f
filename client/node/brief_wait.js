// The time that a block with `fallback` gives the cluster, for all calls of its entry. It runs on the program's thread.
"use strict";

const { BRIEF_WAIT_MS, isUnanswered } = require("./outage");
const { endsWithin } = require("./postponed");

/** A brief wait has ended without an answer. It never reaches the program. */
class NoAnswerInTime extends Error {}

class BriefWait {
  #thread;
  #fallsBack;
  #leftMs = BRIEF_WAIT_MS;

  /**
   * @param {InstanceType<typeof import("./bridge").Thread>} thread
   * @param {boolean} fallsBack Without an answer the block uses the system's temporary folder, and warns of that.
   */
  constructor(thread, fallsBack) {
    this.#thread = thread;
    this.#fallsBack = fallsBack;
  }

  /**
   * Give the result of `call`, or throw `NoAnswerInTime`. The call then goes on, and `undo` gets its late result.
   * @template T
   * @param {() => Promise<T>} call
   * @param {(late: T) => unknown} [undo]
   */
  async run(call, undo) {
    let waitedMs = 0;
    if (await this.#thread.run("outage", ["isWorthWaiting"])) {
      const beganAt = performance.now();
      const answer = call();
      const isAnswered = await this.#isAnswered(answer);
      waitedMs = performance.now() - beganAt;
      this.#leftMs -= waitedMs;
      if (isAnswered) return answer;
      answer.then(undo).catch(() => {});
    }
    await this.#thread.run("outage", ["suspect", waitedMs]);
    if (this.#fallsBack) await this.#thread.run("outage", ["warnOfFallback", waitedMs]);
    throw new NoAnswerInTime();
  }

  /**
   * Whether the cluster says yes or no in time. A call that it refuses for now is retried for its whole timeout.
   * @param {Promise<unknown>} answer
   */
  async #isAnswered(answer) {
    try {
      if (await endsWithin(answer, Math.max(0, this.#leftMs))) return true;
      const hasRefused = await this.#thread.run("outage", ["hasJustRefused"]);
      if (!hasRefused) return await endsWithin(answer, 0); // it may have come while the event loop was blocked
      await answer;
      return true;
    } catch (error) {
      return !isUnanswered(error);
    }
  }
}

module.exports = { BriefWait, NoAnswerInTime };
