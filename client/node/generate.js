// Prints api.json: the methods that this client calls and their messages, read from the .proto files in a folder.
"use strict";

const path = require("node:path");
const protobuf = require("protobufjs");

const METHODS = {
  Access: ["WhoAmI"],
  Cleanup: ["Settle", "ListCleanups"],
  Cluster: ["ListMembers"],
  Erasure: ["Erase", "GetErasure"],
  Event: ["Watch", "ListEvents"],
  Lease: ["Acquire", "Renew", "BatchRenew", "Release", "BatchRelease", "GetLease", "ListLeases", "ListHolders"],
  Namespace: ["List"],
  Resource: ["GetResource", "ListResources", "Explain", "Hold", "Unhold"],
  Session: ["OpenSession", "RenewSession", "AttachSession", "CloseSession", "ListSessions"],
  Temporary: ["FindFolder", "FindOwner", "Keep", "NoteCopy", "HandOver", "EndTicket"],
  Worker: ["Poll", "Begin", "Answer"],
};
const ERROR_DETAILS = `syntax = "proto3"; package google.rpc;
  message ErrorInfo { string reason = 1; string domain = 2; map<string, string> metadata = 3; }
  message RetryInfo { google.protobuf.Duration retry_delay = 1; }`;

const root = new protobuf.Root();
root.resolvePath = (_, file) => path.join(process.argv[2], file);
root.loadSync(Object.keys(METHODS).map((name) => `garbagetruck/v1/${name.toLowerCase()}.proto`));
root.loadSync("google/protobuf/duration.proto");
protobuf.parse(ERROR_DETAILS, root);
root.resolveAll();

const used = new Set([root.lookup("google.rpc.ErrorInfo"), root.lookup("google.rpc.RetryInfo")]);
for (const [name, methods] of Object.entries(METHODS)) {
  const service = root.lookupService(`${name}Service`);
  used.add(service);
  for (const method of service.methodsArray) {
    if (methods.includes(method.name)) used.add(method.resolvedRequestType).add(method.resolvedResponseType);
    else service.remove(method);
  }
}
for (const type of used) {
  for (const field of type.fieldsArray ?? []) if (field.resolvedType) used.add(field.resolvedType);
}
const lines = [...used].map((each) => JSON.stringify([each.parent.fullName.slice(1), { [each.name]: each.toJSON() }]));
console.log(`[\n${lines.sort().join(",\n")}\n]`);
