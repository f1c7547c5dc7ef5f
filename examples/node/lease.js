// Holds a lease in a session for a second. docs/node.md describes the client.
//
// Start `garbagetruck up` in another terminal. Then, in this folder or a copy of it:
//
//   npm pack "$(garbagetruck docs client/node --path)"
//   npm install ./garbagetruck-cluster-0.4.0.tgz
//   node lease.js
//
// With TLS and a token, against `garbagetruck up --data-dir DIR --tls --grants FILE`:
//
//   node lease.js localhost:7401 --tls-authority DIR/tls/api-ca.pem --token-file TOKEN_FILE
//
// The port for client certificates takes --tls-certificate and --tls-key in place of the token.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { parseArgs } = require("node:util");
const { connect } = require("garbagetruck-cluster");

async function main() {
  const file = { type: "string" };
  const options = { "token-file": file, "tls-authority": file, "tls-certificate": file, "tls-key": file };
  const { values, positionals } = parseArgs({ options, allowPositionals: true });
  const tls = { authority: values["tls-authority"], certificate: values["tls-certificate"], key: values["tls-key"] };

  const truck = await connect(positionals[0], {
    tokenFile: values["token-file"],
    tls: Object.values(tls).some(Boolean) ? tls : undefined,
  });
  try {
    const session = await truck.session({ ttlMs: 10_000, resume: true }); // it outlasts an outage of the cluster
    const cleanup = { handler: "file", path: "from-node.txt" };
    await session.withLease("uploads/from-node", { cleanup }, async (lease) => {
      console.log(`${lease.holder} acquired ${lease.resource} under fencing token ${lease.fencingToken}`);
      await sleep(1000, null, { signal: lease.signal }); // your work; the signal stops it if the lease is lost
    });
    console.log("released");
  } finally {
    await truck.close();
  }
}

main().catch((error) => {
  console.error(error.message);
  process.exitCode = 1;
});
