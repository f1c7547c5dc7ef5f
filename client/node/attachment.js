// The stream of AttachSession: a session's second sign of life, for the times when this thread cannot send heartbeats.
//
// - It follows the heartbeats to their node, connection and token. The earlier stream stays until the new one counts.
// - A failure of it is only a warning, and its end ends nothing.
"use strict";

const { route, warn } = require("./calls");

const STREAMS_PER_CONNECTION_MAX = 50; // proxies allow about 100, and heartbeats must never wait behind streams
const LASTING_MS_MIN = 1000; // a stream that breaks sooner hurries no heartbeat, or the two would chase each other
const UNANSWERED_MS_MAX = 10_000;
const REFUSED_PAUSE_MS = 30_000;
const NO_ROOM_PAUSE_MS = 300_000; // thousands of sessions may be waiting for room at a node
const SILENCE_MS_MAX = 60_000; // the API promises a response every 20 s
const HEARTBEAT_MS_MAX = 7000; // at any TTL, because only then can a node tell an exit from a cut
const ALIKE_MS = 500;
const ALIKE_STREAMS_MAX = 3; // if so many in a row last equally long, something on the way limits their duration
const REFUSED =
  "the session could not open the stream that shows the cluster that this program still runs, so its resources are " +
  "cleaned if this program is stopped or disconnected for a TTL";
const CUT_SHORT =
  "its streams keep ending, which the cluster may mistake for the program's exit; " +
  "remove any proxy timeout on AttachSession";

/** For each channel of calls: `{ client, streams }` of itself, and then of its spare connections. */
const lanes = new WeakMap();

/** Returns a connection that has room for a stream, and the function that gives the room back. */
function takeRoom({ client, endpoint }) {
  const all = lanes.get(client) ?? lanes.set(client, [{ client, streams: 0 }]).get(client);
  const hasRoom = (each) => each.streams < STREAMS_PER_CONNECTION_MAX;
  if (!all.some(hasRoom)) all.push({ client: endpoint.newClient(), streams: 0 });
  const lane = all.find(hasRoom);
  lane.streams++;
  const giveBack = () => {
    if (!--lane.streams && lane !== all[0]) all.splice(all.indexOf(lane), 1)[0].client.close();
  };
  return [lane.client, giveBack];
}

class Attachment {
  #onBreak;
  /** The newest stream, `{ sessionId, client, token, cancel, retryAtMs }`, and the one that the node has confirmed. */
  #latest;
  #counting;
  #isClosed = false;
  #alikeStreams = 0;
  #lastedMs = 0;
  #warned = new Set();

  constructor(onBreak) {
    this.#onBreak = onBreak;
  }

  /** Open a stream, unless the right one is open or was just refused. Resolves when it counts, or has failed. */
  async follow(sessionId) {
    const [way, latest] = [route(), this.#latest];
    const isSame = latest?.sessionId === sessionId && latest.client === way.client && latest.token === way.token;
    if (this.#isClosed || (isSame && performance.now() < latest.retryAtMs)) return;
    if (latest !== this.#counting) latest.cancel.abort();
    const { client, token } = way;
    const retryAtMs = performance.now() + UNANSWERED_MS_MAX;
    const stream = (this.#latest = { sessionId, client, token, cancel: new AbortController(), retryAtMs });
    await new Promise((settle) => this.#read(stream, way, settle).finally(settle));
  }

  async #read(stream, way, onCounting) {
    const [client, giveBack] = takeRoom(way);
    const [openedMs, { signal }] = [performance.now(), stream.cancel];
    const how = { chosen: client, signal, firstMsMax: SILENCE_MS_MAX, silenceMsMax: SILENCE_MS_MAX };
    let pauseMs = 0;
    try {
      const request = { sessionId: stream.sessionId, heartbeatMs: HEARTBEAT_MS_MAX };
      for await (const { validForMs } of way.stream("SessionService.AttachSession", request, how)) {
        if (signal.aborted) break;
        if (this.#counting !== stream) this.#counting?.cancel.abort();
        this.#counting = stream;
        stream.retryAtMs = performance.now() + validForMs; // behind a proxy, heartbeats say nothing of its node
        onCounting();
      }
    } catch (error) {
      if (error.reason === "OVERLOADED") pauseMs = NO_ROOM_PAUSE_MS;
      else if (this.#counting !== stream && error.kind !== "unavailable") pauseMs = REFUSED_PAUSE_MS;
    }
    giveBack();
    stream.retryAtMs = performance.now() + pauseMs;
    if (pauseMs === NO_ROOM_PAUSE_MS) this.#warn(stream, `${REFUSED}: the node has no room; raise api.streams_max`);
    const lastedMs = performance.now() - openedMs;
    if (signal.aborted || lastedMs <= LASTING_MS_MIN) return;
    const isAlike = this.#counting === stream && Math.abs(lastedMs - this.#lastedMs) < ALIKE_MS;
    [this.#alikeStreams, this.#lastedMs] = [isAlike ? this.#alikeStreams + 1 : 1, lastedMs];
    if (this.#alikeStreams >= ALIKE_STREAMS_MAX) this.#warn(stream, CUT_SHORT);
    this.#onBreak();
  }

  #warn({ sessionId }, text) {
    if (!this.#warned.has(text)) warn(`session ${sessionId}: ${text}`);
    this.#warned.add(text);
  }

  close() {
    this.#isClosed = true;
    for (const stream of [this.#latest, this.#counting]) stream?.cancel.abort();
  }
}

module.exports = { Attachment, HEARTBEAT_MS_MAX };
