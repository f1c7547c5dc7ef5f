// A deadline is `{ sent, ms }`. It counts from when the acknowledged call was sent, so it passes here no later than on
// the cluster. Deadlines mean the same on every thread.
"use strict";

const os = require("node:os");

const UPTIME_RESOLUTION_MS = 1000; // on the coarsest systems
const READING_AGE_MS_MAX = 200;
const CLOCK_CHECK_MS_MAX = 1000; // timers do not count suspend, so a wait reads the clocks at least this often
const OVERDUE = "its TTL ran out before a renewal was acknowledged";

/** The latest reading of the uptime, which is slow to read. A suspend outdates it, because the wall clock goes on. */
let reading = { monotonicMs: -Infinity };

function now() {
  const [monotonicMs, wallMs] = [Number(process.hrtime.bigint()) / 1e6, Date.now()];
  const ageMs = Math.max(monotonicMs - reading.monotonicMs, Math.abs(wallMs - reading.wallMs));
  if (!(ageMs < READING_AGE_MS_MAX)) reading = { monotonicMs, wallMs, uptimeMs: os.uptime() * 1000 };
  return { monotonicMs, uptimeMs: reading.uptimeMs + monotonicMs - reading.monotonicMs };
}

/** The monotonic clock may stop while the machine is suspended. The uptime goes on, but is coarse. */
function remainingMs({ sent, ms }) {
  const { monotonicMs, uptimeMs } = now();
  const [awake, up] = [monotonicMs - sent.monotonicMs, uptimeMs - sent.uptimeMs];
  return Math.max(0, ms - (up > awake + UPTIME_RESOLUTION_MS ? up + UPTIME_RESOLUTION_MS : awake));
}

module.exports = { CLOCK_CHECK_MS_MAX, OVERDUE, now, remainingMs };
