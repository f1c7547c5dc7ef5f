// Closes the sockets on which a node never says anything. It runs on the client's thread.
//
// When a channel is closed during its handshake, grpc-js leaves the socket open. During an outage the client connects
// again and again, so those sockets would use up the program's file descriptors.
"use strict";

const { subscribe } = require("node:diagnostics_channel");

/** Twice as long as the client waits for a connection. */
const FIRST_BYTE_MS_MAX = 10_000;

/** @type {Set<number | undefined>} The nodes' ports. A preloaded module may have sockets on this thread, too. */
const ports = new Set();

/** @param {string} address A node's host and port. */
function closeSilentSocketsTo(address) {
  if (ports.size === 0) subscribe("net.client.socket", watch);
  ports.add(Number(address.split(":").at(-1)));
}

/** @param {unknown} message */
function watch(message) {
  const { socket } = /** @type {{ socket: import("node:net").Socket }} */ (message);
  const closeIfSilent = () => {
    const isSilentNode = ports.has(socket.remotePort) && socket.bytesRead === 0;
    if (socket.connecting || isSilentNode) socket.destroy();
  };
  const timer = setTimeout(closeIfSilent, FIRST_BYTE_MS_MAX).unref();
  socket.once("close", () => clearTimeout(timer));
}

module.exports = { closeSilentSocketsTo };
