// Makes a temporary file, and passes it on by a ticket. docs/guides/node.md describes the client.
//
// Start `garbagetruck up` in another terminal. Then, in this folder or a copy of it:
//
//   CLIENT=$(garbagetruck docs client/node --path) && npm pack "$CLIENT"
//   npm install ./garbagetruck-cluster-0.9.0.tgz
//   node lease.js
//
// For another cluster, set GARBAGETRUCK_ENDPOINTS, GARBAGETRUCK_TLS_AUTHORITY and GARBAGETRUCK_TOKEN_FILE.
"use strict";

const { readFile, writeFile } = require("node:fs/promises");
const { tempFile, use } = require("garbagetruck-cluster");

async function main() {
  const ticket = await tempFile({ suffix: ".txt" }, async (draft) => {
    await writeFile(draft.path, "from Node.js");
    return draft.handOver("1h"); // a string, for a queue or a database
  });

  // Usually in another process. The file goes after this block.
  await use(ticket, async (draft) => {
    console.log(`${draft}: ${await readFile(draft.path, "utf8")}`);
    await draft.endTicket(); // without this, it stays until the ticket expires
  });
}

main();
