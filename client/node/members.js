// Learns the cluster's other members in the background, so that a client outlives the nodes that it was given.
//
// - It learns only if a given endpoint is a member's recorded address. Otherwise a balancer or another port is between.
// - With a token it learns only over TLS, and a learned address is verified as a given one is.
// - A learned address gets calls only after it has answered for this cluster, and only while it can be reached.
// - No call waits for the background, and its failures are no errors.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");

const TICK_MS = 1000;
// Every second tick, until the cluster has three voters. Only then can it go on without one of them.
const GROWING_MS = 1500;
const GROWN_MS = 60_000;
const GROWN_VOTERS_MIN = 3;
const ASK_MS_MAX = 10_000;
const REFUSED_MS = 10_000; // the pause after a learned address has refused this client, or answered for another cluster
const ENDPOINT = /^[^/\s]+:\d{1,5}$/; // gRPC would read a URL as the name of a resolver

const isOlder = (one, other) => (one.incarnation - other.incarnation || one.appliedIndex - other.appliedIndex) < 0;

class Members {
  /** The header of the newest list of members. */
  known;
  /** By address: the endpoints of the members that were not given, whether they can be reached or not. */
  others = new Map();
  #given;
  #mayLearn;
  #connection;
  #usable = new Set();
  #asking = new Set();
  #dueAt = 0;
  #timer;
  #connected = "";
  /** A refusal clears it. The cluster takes refused calls as signs of life, so an idle client sends no more. */
  #isStarted = false;

  /** `connection` has `current()`, `make(address)`, `list(endpoint, until)` and `use(endpoints)`. */
  constructor(given, mayLearn, connection) {
    [this.#given, this.#mayLearn, this.#connection] = [given, mayLearn, connection];
  }

  start() {
    this.#isStarted = true;
    if (this.#timer || !this.#mayLearn) return;
    this.#timer = setInterval(() => this.#tick(), TICK_MS).unref();
    this.#tick();
  }

  /** Read the members when that is due, or when a connection has changed: its node may have been removed. */
  #tick() {
    if (!this.#mayLearn) return clearInterval(this.#timer);
    const connected = [...this.#given, ...this.#usable].filter((each) => each.isConnected);
    const [before, current] = [this.#connected, this.#connection.current()];
    this.#connected = connected.map((each) => each.address).join();
    if (this.#connected !== before) this.#dueAt = 0;
    if (this.#isStarted && performance.now() >= this.#dueAt) {
      this.#spawn(current.isConnected ? current : (connected[0] ?? current));
    }
    this.#probeUnconnected();
  }

  #probeUnconnected() {
    for (const each of this.others.values()) if (!this.#usable.has(each) || !each.isConnected) this.#spawn(each);
  }

  async #spawn(endpoint) {
    if (this.#asking.has(endpoint)) return;
    this.#asking.add(endpoint);
    const mayAskSoon = await this.#ask(endpoint, performance.now() + ASK_MS_MAX).catch(() => false);
    if (!mayAskSoon && endpoint.isLearned) await sleep(REFUSED_MS, undefined, { ref: false });
    this.#asking.delete(endpoint);
  }

  /** Whether the new connection of a learned endpoint leads to this cluster. */
  async confirm(endpoint, until) {
    await this.#ask(endpoint, until);
    return this.#usable.has(endpoint);
  }

  /** Read the members there, and let that decide whether it gets calls. False: do not ask it again soon. */
  async #ask(endpoint, until) {
    let answer;
    try {
      answer = await this.#connection.list(endpoint, until);
    } catch (error) {
      if (!endpoint.isConnected) this.forget(endpoint);
      if (error.kind !== "unavailable" && (!endpoint.isLearned || this.#usable.has(endpoint))) this.#isStarted = false;
      return error.kind === "unavailable";
    }
    const clusterId = answer.header?.clusterId;
    if (endpoint.isLearned && clusterId !== this.known?.clusterId) this.forget(endpoint);
    else if (clusterId) this.#take(answer, endpoint);
    return !clusterId || clusterId === this.known?.clusterId; // a node that joins has no id yet
  }

  #take({ header, members }, endpoint) {
    const known = header.clusterId === this.known?.clusterId && this.known;
    const isGrown = members.filter((each) => each.role === "MEMBER_ROLE_VOTER").length >= GROWN_VOTERS_MIN;
    this.#dueAt = performance.now() + (isGrown ? GROWN_MS : GROWING_MS);
    const lags = known ? isOlder(header, known) : !members.some((each) => each.id === header.nodeId);
    if (!lags) {
      const recorded = members.map((each) => each.api.toLowerCase()).filter((each) => ENDPOINT.test(each));
      const others = recorded.filter((address) => !this.#given.some((each) => each.address.toLowerCase() === address));
      [this.known, this.#mayLearn] = [header, Boolean(known) || others.length < recorded.length];
      for (const [address, each] of this.others) {
        if (known && others.includes(address)) continue;
        this.others.delete(address);
        this.forget(each);
        each.reset(); // closes its connection
      }
      for (const address of this.#mayLearn ? others.filter((each) => !this.others.has(each)) : []) {
        this.#spawn(this.others.set(address, this.#connection.make(address)).get(address));
      }
    }
    if (this.others.get(endpoint.address) !== endpoint) return;
    endpoint.nodeId = header.nodeId;
    this.#connection.use([...this.#given, ...this.#usable.add(endpoint)]);
  }

  forget(endpoint) {
    if (this.#usable.delete(endpoint)) this.#connection.use([...this.#given, ...this.#usable]);
  }
}

module.exports = { Members };
