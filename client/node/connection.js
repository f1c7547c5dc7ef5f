// Sends a call to the cluster, and retries it on other endpoints while that is safe and time remains.
//
// - A retry sends the same bytes, with the same request id.
// - A mutation that may have been applied is never reported as not applied.
// - Only the given endpoints are called, and after their failure the members that members.js has learned.
// - Once an incarnation of the cluster has answered, nodes of earlier ones count as unavailable.
// - An empty node's answer to a read counts only if no other node answers.
// - An answer from a cluster below `FEATURE_LEVEL_MIN` counts as lost, unless the call is about the cluster itself.
// - An endpoint that is unavailable again and again gets a new connection. Its address may lead to another node by now.
"use strict";

const { randomInt, randomUUID } = require("node:crypto");
const { isIP } = require("node:net");
const { setTimeout: sleep } = require("node:timers/promises");
const { checkServerIdentity } = require("node:tls");
const grpc = require("@grpc/grpc-js");
const { api, decode, encode, methodOf } = require("./api");
const { Credentials } = require("./credentials");
const { now } = require("./deadline");
const { GarbageTruckError, isDenied } = require("./error");
const { Members } = require("./members");
const { Outage, isOutage } = require("./outage");
const { closeSilentSocketsTo } = require("./silent_sockets");

const ATTEMPT_MS_MIN = 200;
const ATTEMPT_MS_MAX = 2000;
const DEADLINE_MS_MAX = 2 ** 31 - 1; // grpc-js has no timer for a later deadline, and throws on a far later one
const LAST_ATTEMPT_MS_MIN = 100; // a later retry would only make a known outcome unknown
const RETRY_DELAY_MS_MIN = 50;
const RETRY_DELAY_MS_MAX = 1000;
const CONNECT_MS_MAX = 5000;
const RECONNECT_FAILURES_MIN = 2; // in a row
const RECONNECT_MS_MIN = 100; // between two new connections to one endpoint
const AVOID_MS = 10_000; // how long an endpoint that failed is not preferred, even as the leader
const FEATURE_LEVEL_MIN = 13; // below it, a node may ignore fields of a request
const UNKNOWN_CALL = "check that the endpoint is a node of GarbageTruck, and upgrade it to this client's version";
const HEALTH_CHECK = "/grpc.health.v1.Health/Check";
const CHANNEL_OPTIONS = {
  "grpc.enable_retries": 0,
  "grpc.enable_http_proxy": 0,
  "grpc.service_config_disable_resolution": 1,
  // A name may stand for several nodes, and resolvers sort them. Each new channel would begin with the same one.
  "grpc.service_config": JSON.stringify({ loadBalancingConfig: [{ pick_first: { shuffleAddressList: true } }] }),
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 1000,
  "grpc.dns_min_time_between_resolutions_ms": 1000,
  "grpc.max_receive_message_length": 64 * 1024 * 1024,
  "grpc.use_local_subchannel_pool": 1,
};
// These refusals come before the request id is looked up, so they say nothing about an earlier attempt.
const BEFORE_THE_LOG =
  /^(PERMISSION_DENIED|UNAUTHENTICATED|(MEMORY|STORAGE)_LOW|FEATURE_NOT_ENABLED|UNKNOWN_HANDLER|LOOKUP_NEEDED)$/;
const BUSY = /^(OVERLOADED|REQUEST_TABLE_FULL)$/; // a new connection would only add to the load
const OTHER_RESETS = /^(Bandwidth exhausted|Protocol not secure enough)/; // grpc-js gives these the codes of refusals
const KINDS = {
  UNAVAILABLE: "unavailable",
  DEADLINE_EXCEEDED: "unavailable",
  CANCELLED: "unavailable",
  UNKNOWN: "outcome-unknown",
  INTERNAL: "server-fault",
  DATA_LOSS: "server-fault",
};

const noMember = ({ address }) => new GarbageTruckError("unavailable", `${address} no longer answers for this cluster`);
const unknownAfter = (error) =>
  new GarbageTruckError("outcome-unknown", `the call may have been applied: ${error.message}`);
const isReady = (client) => client?.getChannel().getConnectivityState(true) === grpc.connectivityState.READY;
const same = (each) => each;
const pathOf = (method) => `/garbagetruck.v1.${method.parent.name}/${method.name}`;

/** Turn a `google.rpc.Status` into an error. */
function errorOf({ code, message, details = [] }) {
  const detail = (name) => {
    const found = details.find((each) => each.type_url.endsWith(`/${name}`));
    return found && decode(api.lookupType(name), found.value);
  };
  const info = detail("google.rpc.ErrorInfo");
  const delay = detail("google.rpc.RetryInfo")?.retryDelay;
  const { reason = "", metadata } = info?.domain === "garbagetruck" ? info : {};
  // grpc-js reports most reset streams and some broken connections as INTERNAL.
  const isBroken = !reason && (code === grpc.status.INTERNAL || OTHER_RESETS.test(message));
  const kind = isBroken ? "unavailable" : (KINDS[grpc.status[code]] ?? "refused");
  const retryAfterMs = delay ? delay.seconds * 1000 + delay.nanos / 1e6 : undefined;
  return new GarbageTruckError(kind, message, { reason, metadata, retryAfterMs });
}

function errorOfCall(failure) {
  try {
    return errorOf(decode(api.lookupType("google.rpc.Status"), failure.metadata.get("grpc-status-details-bin")[0]));
  } catch {
    const advice = failure.code === grpc.status.UNIMPLEMENTED ? ` (${UNKNOWN_CALL})` : "";
    return errorOf({ code: failure.code, message: failure.details + advice });
  }
}

/** These take a response's header, or a refusal's metadata. */
const clusterOf = (origin) => origin?.clusterId ?? origin?.cluster_id;
const isSameCluster = (one, other) => clusterOf(one) === clusterOf(other);

/** Whether the answering node has no state of a cluster yet, like one that waits to join. */
const isFromEmptyNode = ({ header }) => Boolean(header?.nodeId) && !header.clusterId;

/** Throws as if the answer were lost, so the call is retried: a new or upgraded cluster raises its level soon. */
function requireFeatureLevel({ address }, method, { header }) {
  if (!header?.clusterId || header.featureLevel >= FEATURE_LEVEL_MIN || method.parent.name === "ClusterService") return;
  const text =
    `the cluster at ${address} uses feature level ${header.featureLevel}, and this client needs ${FEATURE_LEVEL_MIN};` +
    " upgrade every node to version 0.8 or later, or if the cluster is new, start each of its nodes once";
  throw new GarbageTruckError("unavailable", text);
}

/** What the thread's one connection has heard: the latest incarnation and feature level, and how many answers. */
const heard = { incarnation: 0, featureLevel: 0, answers: 0, onIncarnation: undefined };

/** Whether `later` is of a later incarnation of the same cluster. */
function follows(later, earlier) {
  const before = Number(earlier?.incarnation);
  return isSameCluster(later, earlier) && before > 0 && Number(later?.incarnation) > before;
}

/** The error of a call, or of its item, whose earlier attempt may have been applied if `wasUncertain`. */
function finalError(error, wasUncertain) {
  const isUnknown = error.reason === "OUTCOME_UNKNOWN" || (wasUncertain && BEFORE_THE_LOG.test(error.reason));
  return isUnknown ? unknownAfter(error) : error;
}

function retryDelayMs(failures) {
  return Math.min(RETRY_DELAY_MS_MAX, RETRY_DELAY_MS_MIN * 2 ** (failures - 1)) * (1 - Math.random() / 2);
}

/** One node, as this client reaches it. Closing a channel lets its calls in flight end. */
class Endpoint {
  nodeId = "";
  failedAt = -Infinity;
  #context;
  #client;
  #successor;
  #connectingSince;
  #failures = 0;
  #resetAt = -Infinity;

  constructor(address, isLearned = false) {
    [this.address, this.isLearned] = [address, isLearned];
    closeSilentSocketsTo(address);
  }

  /** `context` holds the TLS files, if any. The old channel serves until the new one has connected. */
  use(context) {
    this.#context = context;
    this.#successor?.close();
    this.#successor = this.newClient();
  }

  /** A channel with a connection of its own. */
  newClient() {
    const context = this.#context;
    const host = this.address.replace(/^\[|\]?:\d+$/g, "");
    const verify = { checkServerIdentity: (_, certificate) => checkServerIdentity(host, certificate) };
    const { createFromSecureContext, createInsecure } = grpc.credentials;
    const credentials = context ? createFromSecureContext(context, verify) : createInsecure();
    // grpc-js would send an IP address as the server name, which RFC 6066 forbids. `verify` checks the real host.
    const name = context && isIP(host) ? { "grpc.ssl_target_name_override": "garbagetruck" } : {};
    return new grpc.Client(this.address, credentials, { ...CHANNEL_OPTIONS, ...name });
  }

  /** The channel of calls. */
  get client() {
    return this.#client ?? this.#successor;
  }

  get isConnected() {
    return this.#client?.getChannel().getConnectivityState(false) === grpc.connectivityState.READY;
  }

  get isAvoided() {
    return performance.now() - this.failedAt <= AVOID_MS;
  }

  get isOutdated() {
    return Boolean(this.#successor);
  }

  /** Replace the connection at once. If it died silently, TCP would take minutes to notice. */
  reset() {
    this.#client?.close();
    this.#client = this.#connectingSince = undefined;
    this.#resetAt = performance.now();
    this.use(this.#context);
  }

  /** Connect the channel with the new TLS files, if there is one, and use it as soon as that loses nothing. */
  switchToSuccessor() {
    if (this.#successor && (isReady(this.#successor) || !isReady(this.#client))) {
      this.#client?.close();
      [this.#client, this.#successor] = [this.#successor, undefined];
    }
  }

  /** Connect with a health check, because gRPC does not say whether a failed call was sent. */
  async connect(until, signal) {
    if (!isReady(this.#client) && performance.now() - this.#connectingSince > CONNECT_MS_MAX) this.reset();
    this.switchToSuccessor();
    if (!isReady(this.#client)) {
      this.#connectingSince ??= performance.now();
      const { failure } = await this.send(HEALTH_CHECK, Buffer.alloc(0), new grpc.Metadata(), until, signal);
      if (failure && errorOfCall(failure).kind === "unavailable") {
        const advice = "is the cluster up, and do the port and the option tls agree?";
        throw new GarbageTruckError("unavailable", `cannot connect to ${this.address} (${failure.details}); ${advice}`);
      }
    }
    this.#connectingSince = undefined;
  }

  send(path, bytes, metadata, until, signal) {
    const { client } = this;
    const options = { deadline: Date.now() + Math.min(until - performance.now(), DEADLINE_MS_MAX) };
    return new Promise((resolve) => {
      const cancel = () => call.cancel();
      const call = client.makeUnaryRequest(path, same, same, bytes, metadata, options, (failure, response) => {
        signal?.removeEventListener("abort", cancel);
        if (client === this.#client) this.#judge(failure, path === HEALTH_CHECK);
        resolve({ failure, response });
      });
      signal?.addEventListener("abort", cancel);
    });
  }

  /**
   * Yields each `{ response }`, and then the `{ failure }` that ended the stream. Only waiting counts as silence.
   * A stream on a `chosen` channel never gets a connection replaced.
   */
  async *stream(path, bytes, metadata, { firstMsMax, silenceMsMax, signal, chosen }) {
    const client = chosen ?? this.client;
    const call = client.makeServerStreamRequest(path, same, same, bytes, metadata).on("error", () => {});
    const cancel = () => call.cancel();
    const giveUp = () => call.destroy({ code: grpc.status.DEADLINE_EXCEEDED, details: `${this.address} is silent` });
    let failure = { code: grpc.status.UNAVAILABLE, details: `${this.address} ended the stream` };
    let timer = setTimeout(giveUp, firstMsMax);
    signal.addEventListener("abort", cancel);
    try {
      for await (const response of call) {
        clearTimeout(timer);
        yield { response };
        timer = setTimeout(giveUp, silenceMsMax);
      }
    } catch (error) {
      failure = error;
    } finally {
      clearTimeout(timer);
      signal.removeEventListener("abort", cancel);
      cancel();
    }
    if (!chosen && client === this.#client) this.#judge(failure, false);
    yield { failure };
  }

  /** Replace a connection that is silent or keeps failing. A cut-off node still passes the health check. */
  #judge(failure, isHealthCheck) {
    if (failure?.code === grpc.status.DEADLINE_EXCEEDED) {
      if (this.#connectingSince === undefined) this.reset();
    } else if (failure?.code === grpc.status.UNAVAILABLE && !BUSY.test(errorOfCall(failure).reason)) {
      const isRepeated = ++this.#failures >= RECONNECT_FAILURES_MIN;
      if (isRepeated && performance.now() - this.#resetAt > RECONNECT_MS_MIN) this.reset();
    } else if (!isHealthCheck) this.#failures = 0;
  }
}

class Connection {
  /** The latest incarnation that has answered. */
  #latest;
  #options;
  #credentials;
  #endpoints;
  #current;
  #members;

  constructor(options, warn) {
    this.#options = options;
    this.#credentials = new Credentials(options, warn);
    const probe = { ask: (turn) => this.#probe(turn), reconnect: (address) => this.#reconnect(address) };
    this.outage = new Outage(options, probe, (text) => warn(text, { mayRepeat: true }));
    this.#endpoints = options.endpoints.map((address) => new Endpoint(address));
    this.#current = this.#endpoints[randomInt(this.#endpoints.length)];
    for (const endpoint of this.#endpoints) endpoint.use(this.#credentials.context);
    this.#members = new Members(this.#endpoints, Boolean(options.tls) || !(options.token || options.tokenFile), {
      current: () => this.#current,
      list: (endpoint, until) => this.#listMembers(endpoint, until),
      make: (address) => {
        const endpoint = new Endpoint(address, true);
        endpoint.use(this.#credentials.context);
        return endpoint;
      },
      use: (endpoints) => {
        if (!endpoints.includes(this.#current)) this.#failed(this.#current);
        this.#endpoints = endpoints;
      },
    });
  }

  /**
   * Returns `{ message, sent, firstSent }`: when the answered attempt, and the first that may count, were sent.
   * `attemptMs` shortens the attempts, and the pauses between them to half of it. `waitMs` is added to each attempt,
   * for a node that waits before it answers. `signal` cancels the call.
   */
  async call(name, fields, timeoutMs = this.#options.timeoutMs, { attemptMs = Infinity, waitMs = 0, signal } = {}) {
    const method = methodOf(name);
    const type = method.resolvedRequestType;
    const request = { namespace: this.#options.namespace, ...fields, requestId: fields.requestId || randomUUID() };
    const bytes = encode(type, request);
    const given = this.#options.endpoints.length; // learned endpoints must not cut a slow answer short
    const attemptMsMax = Math.min(attemptMs, given > 1 ? ATTEMPT_MS_MAX : Infinity);
    const shareMs = Math.max(ATTEMPT_MS_MIN, Math.min(attemptMsMax, timeoutMs / (given + 1)));
    const deadline = performance.now() + timeoutMs;
    let uncertain;
    const answers = new Map(); // by endpoint, why a node cannot serve
    for (let failures = 1; ; failures++) {
      this.#reload();
      const endpoint = this.#current;
      const until = Math.min(deadline, performance.now() + shareMs);
      let sent, isOutdated;
      try {
        await this.#connect(endpoint, until);
        signal?.throwIfAborted();
        [sent, isOutdated] = [now(), endpoint.isOutdated];
        const answer = await endpoint.send(pathOf(method), bytes, this.#metadata(), until + waitMs, signal);
        const message = this.#messageOf(endpoint, method, answer);
        if (type.fields.requestId) this.outage.noteAnswer(); // a node without a leader still answers some reads
        const reply = { message, sent, firstSent: uncertain ?? sent };
        if (type.fields.requestId || !this.#mayHaveBetterAnswer(message)) return reply;
        return this.#replyOfMember(method, bytes, { deadline, shareMs, signal }).then((better) => better ?? reply);
      } catch (failure) {
        signal?.throwIfAborted();
        const error = this.#isForeign(endpoint, failure.metadata, failures) ? noMember(endpoint) : failure;
        const isTooOld = error.reason === "REQUEST_TOO_OLD";
        if (isDenied(error) && endpoint.isOutdated) endpoint.reset();
        // Each node has its own grants file, so another one may accept the next call.
        if (error.kind !== "refused" || isTooOld || isDenied(error)) this.#failed(endpoint);
        if (!(error.kind === "unavailable" || isTooOld || (isDenied(error) && isOutdated))) {
          throw finalError(error, uncertain);
        }
        if (type.fields.requestId && ["", "OUTCOME_UNKNOWN"].includes(error.reason)) uncertain ??= sent;
        answers.delete(endpoint);
        if (error.kind === "unavailable" && error.reason) answers.set(endpoint, error);
        this.outage.noteFailedAttempt(error);
        const count = this.#endpoints.length;
        const roundDelayMs = Math.min(attemptMs / 2, Math.max(error.retryAfterMs ?? 0, retryDelayMs(failures / count)));
        const delayMs = failures % count ? 0 : roundDelayMs;
        // After REQUEST_TOO_OLD the cluster may have forgotten the id, and a retry could be applied a second time.
        if ((isTooOld && uncertain) || performance.now() + delayMs + LAST_ATTEMPT_MS_MIN > deadline) {
          const isBackground = attemptMs < Infinity || method.parent.name === "WorkerService";
          this.outage.noteTimeout(error, { timeoutMs, deadline, isBackground });
          const told = error.reason ? error : ([...answers.values()].at(-1) ?? error); // rather than "cannot connect"
          throw uncertain ? unknownAfter(told) : told;
        }
        await sleep(delayMs);
      }
    }
  }

  #mayHaveBetterAnswer(message) {
    return isFromEmptyNode(message) && this.#endpoints.length > 1;
  }

  /** Send a read to each node once, and return the first answer of one that is not empty. Throws a refusal. */
  async #replyOfMember(method, bytes, { deadline, shareMs, signal }) {
    const first = this.#endpoints.indexOf(this.#current);
    for (const endpoint of [...this.#endpoints.slice(first), ...this.#endpoints.slice(0, first)]) {
      if (performance.now() + LAST_ATTEMPT_MS_MIN > deadline) break;
      const until = Math.min(deadline, performance.now() + shareMs);
      try {
        await this.#connect(endpoint, until, signal);
        const sent = now();
        const answer = await endpoint.send(pathOf(method), bytes, this.#metadata(), until, signal);
        const message = this.#messageOf(endpoint, method, answer);
        if (!isFromEmptyNode(message)) return { message, sent, firstSent: sent };
      } catch (error) {
        signal?.throwIfAborted();
        if (error.kind !== "unavailable") throw error;
      }
      this.#failed(endpoint);
    }
    return undefined;
  }

  /**
   * Yields the messages of one stream, and throws the error that ends it. The caller may then open another, which goes
   * to another node. A known follower is preferred, to spare the leader. `how` is as for `Endpoint.stream`.
   */
  async *stream(name, fields, how) {
    const method = methodOf(name);
    const bytes = encode(method.resolvedRequestType, { namespace: this.#options.namespace, ...fields });
    const isFollower = (each) => each.nodeId && each !== this.#current && !each.isAvoided && !each.isLearned;
    const endpoint = this.#endpoints.find(isFollower) ?? this.#current;
    let isFirst = true;
    this.#reload();
    try {
      await this.#connect(endpoint, performance.now() + ATTEMPT_MS_MAX, how.signal);
      how.signal.throwIfAborted();
      for await (const answer of endpoint.stream(pathOf(method), bytes, this.#metadata(), how)) {
        const message = this.#messageOf(endpoint, method, answer);
        yield message;
        if (!isFirst && message.header?.nodeId && !message.header.leaderId) {
          endpoint.reset(); // it may be cut off, and a balancer may know a better node
          throw new GarbageTruckError("unavailable", `${endpoint.address} knows no leader`);
        }
        isFirst = false;
      }
    } catch (error) {
      if (how.signal.aborted) return;
      if (isDenied(error) && endpoint.isOutdated) endpoint.reset();
      if (error.kind !== "refused" || isDenied(error)) this.#failed(endpoint);
      throw error;
    }
  }

  /** The way that the next call would take. Its `stream` yields undecoded responses, and has no effect on calls. */
  get route() {
    const [endpoint, metadata, { namespace }] = [this.#current, this.#metadata(), this.#options];
    async function* stream(name, fields, how) {
      const method = methodOf(name);
      const bytes = encode(method.resolvedRequestType, { namespace, ...fields });
      for await (const { response, failure } of endpoint.stream(pathOf(method), bytes, metadata, how)) {
        if (failure) throw errorOfCall(failure);
        yield decode(method.resolvedResponseType, response);
      }
    }
    const { token } = this.#credentials;
    return { endpoint, client: endpoint.client, token, stream };
  }

  async #connect(endpoint, until, signal) {
    const mayHaveMoved = endpoint.isLearned && !endpoint.isConnected;
    await endpoint.connect(until, signal);
    if (mayHaveMoved && !(await this.#members.confirm(endpoint, until))) throw noMember(endpoint);
  }

  /** One attempt, which has no effect on the choice of the endpoint. */
  async #listMembers(endpoint, until, consistency = "READ_CONSISTENCY_STALE") {
    const method = methodOf("ClusterService.ListMembers");
    const bytes = encode(method.resolvedRequestType, { consistency });
    this.#reload();
    await endpoint.connect(until);
    const { failure, response } = await endpoint.send(pathOf(method), bytes, this.#metadata(), until);
    if (failure) throw errorOfCall(failure);
    return decode(method.resolvedResponseType, response);
  }

  /**
   * Send the node whose turn it is a read that needs a leader, and return its address if it answers or refuses.
   * Each request gets a new channel, because an older one may be dead or waiting to reconnect.
   */
  async #probe(turn) {
    const { address } = this.#endpoints[turn % this.#endpoints.length];
    const endpoint = new Endpoint(address);
    endpoint.use(this.#credentials.context);
    try {
      const until = performance.now() + CONNECT_MS_MAX;
      const { header } = await this.#listMembers(endpoint, until, "READ_CONSISTENCY_LINEARIZABLE");
      return follows(this.#latest, header) ? undefined : address;
    } catch (error) {
      return isOutage(error) ? undefined : address;
    } finally {
      endpoint.client.close();
    }
  }

  /** After an outage, replace all connections, and ask the node at this address next. */
  #reconnect(address) {
    for (const each of this.#endpoints) each.reset();
    this.#current = this.#endpoints.find((each) => each.address === address) ?? this.#current;
  }

  /** Decode an answer, or throw its error, and note what it says about the cluster. */
  #messageOf(endpoint, method, { failure, response }) {
    const error = failure && errorOfCall(failure);
    const message = response && decode(method.resolvedResponseType, response);
    const origin = error?.metadata ?? message.header;
    if (endpoint.isLearned && clusterOf(origin) && !isSameCluster(origin, this.#members.known)) {
      this.#members.forget(endpoint);
      throw noMember(endpoint);
    }
    if (follows(this.#latest, origin)) {
      const text = `${endpoint.address} answers for the cluster as it was before a restore; stop that node`;
      throw new GarbageTruckError("unavailable", text);
    }
    if (Number(origin?.incarnation) && (!this.#latest || follows(origin, this.#latest))) {
      [this.#latest, heard.incarnation] = [origin, Number(origin.incarnation)];
      heard.onIncarnation?.();
    }
    if (message) heard.answers++;
    heard.featureLevel = message?.header?.featureLevel ?? heard.featureLevel;
    const { tokenProblem } = this.#credentials;
    if (error?.reason === "UNAUTHENTICATED" && tokenProblem) error.message = `${tokenProblem} (${error.message})`;
    if (error) throw error;
    requireFeatureLevel(endpoint, method, message);
    const { nodeId = "", leaderId = "" } = message.header ?? {};
    endpoint.nodeId = nodeId;
    if (this.#options.prefersLeader && leaderId && leaderId !== nodeId) this.#seek(leaderId);
    if (message.header?.clusterId) this.#members.start();
    return message;
  }

  /** A retired member's address may serve another cluster. Its refusal counts once all given addresses do so. */
  #isForeign(endpoint, origin, failures) {
    if (!(this.#latest && clusterOf(origin)) || isSameCluster(origin, this.#latest)) return false;
    endpoint.wasForeign = true;
    return failures < this.#endpoints.length || this.#endpoints.some((each) => !each.isLearned && !each.wasForeign);
  }

  /** Ask the leader next. Until its endpoint is known, try those that have not answered yet. */
  #seek(leaderId) {
    const wanted = this.#endpoints.some((each) => each.nodeId === leaderId) ? leaderId : "";
    const mayGo = (each) => !each.isAvoided && (!each.isLearned || this.#current.isLearned);
    const isUsable = (each) => each.nodeId === wanted && mayGo(each);
    this.#current = this.#endpoints.find(isUsable) ?? this.#current;
  }

  #failed(endpoint) {
    endpoint.failedAt = performance.now();
    if (endpoint === this.#current) {
      this.#current = this.#endpoints[(this.#endpoints.indexOf(endpoint) + 1) % this.#endpoints.length];
    }
  }

  #reload() {
    // Idle connections switch too, or a failover would use a certificate of long ago.
    for (const each of this.#endpoints) if (each.isOutdated && each.isConnected) each.switchToSuccessor();
    const { context } = this.#credentials;
    this.#credentials.reload();
    if (this.#credentials.context === context) return;
    const all = new Set([...this.#endpoints, ...this.#members.others.values()]);
    for (const each of all) each.use(this.#credentials.context);
  }

  #metadata() {
    const metadata = new grpc.Metadata();
    if (this.#credentials.token) metadata.set("authorization", `Bearer ${this.#credentials.token}`);
    return metadata;
  }
}

module.exports = { Connection, errorOf, finalError, follows, heard, isSameCluster, retryDelayMs };
