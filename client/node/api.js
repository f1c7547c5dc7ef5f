// The API's messages, and their form in a program.
//
// - Numbers hold 64-bit fields exactly, because tokens, indexes and times stay below 2^53.
// - In a record, an enum is its name in lower case, and "unknown" if a newer cluster sent it.
// - In a record, an absent message, an unspecified enum and a moment of 0 are null.
"use strict";

const protobuf = require("protobufjs/light");
const { invalid } = require("./error");

const MOMENT = /WallMs$|^(ended|renewed|orphaned|due|cleaned|since|until|embargoUntil)Ms$/;
const RENAMED = { spec: "cleanup", cleanupOutcome: "outcome" };
// A read would always deny these.
const ONLY_IN_ACQUIRES = /^Lease\.(similarResource|kept|containsKept|generation|graceWarning|place)$/;
const ONLY_IN_DRY_RUNS = /^ErasureTarget\.(isKept|exists|trashCopies|versions|isPartial|isFolder)$/;

const api = new protobuf.Root();
for (const [name, types] of require("./api.json")) api.define(name, types);
api.resolveAll();

const methodOf = (name) => api.lookup(`garbagetruck.v1.${name}`);

function decode(type, bytes) {
  return type.toObject(type.decode(bytes), { longs: Number, enums: String, defaults: true });
}

function encode(type, fields) {
  return type.encode(type.fromObject(fields)).finish();
}

function wordOf(type, name) {
  if (typeof name !== "string") return "unknown";
  const prefix = type.valuesById[0].replace("UNSPECIFIED", "");
  return type.values[name] ? name.slice(prefix.length).toLowerCase() : null;
}

/** Convert a decoded message or enum. A cleanup gets the form that an acquire takes. */
function recordOf(type, value) {
  if (!type || value === null) return value;
  if (type instanceof protobuf.Enum) return wordOf(type, value);
  if (type.name === "CleanupSpec") return { ...value.parameters, handler: value.handler };
  const record = {};
  for (const { name, renamed, repeated, convert } of recordFields.getOrInsertComputed(type, listRecordFields)) {
    record[renamed] = repeated ? value[name].map(convert) : convert(value[name]);
  }
  return record;
}

/** By type. Working them out takes longer than converting a record. */
const recordFields = new Map();

function listRecordFields(type) {
  const isLeftOut = (field) => ONLY_IN_ACQUIRES.test(field) || ONLY_IN_DRY_RUNS.test(field);
  const fields = type.fieldsArray.filter(({ name }) => !isLeftOut(`${type.name}.${name}`));
  return fields.map(({ name, repeated, resolvedType }) => {
    const isMoment = MOMENT.test(name);
    const convert = (each = null) => (each === 0 && isMoment ? null : recordOf(resolvedType, each));
    return { name, renamed: RENAMED[name] ?? name, repeated, convert };
  });
}

/** Convert the lists of words in a filter to enums. Protobuf would send a misspelt word as 0. */
function requestOf(type, filter) {
  const request = { ...filter };
  for (const { name, repeated, resolvedType } of type.fieldsArray) {
    if (!repeated || !filter[name] || !(resolvedType instanceof protobuf.Enum)) continue;
    const known = new Map(Object.keys(resolvedType.values).slice(1).map((each) => [wordOf(resolvedType, each), each]));
    request[name] = filter[name].map((word) => {
      if (known.has(word)) return known.get(word);
      throw invalid(name, `${JSON.stringify(word)} is unknown; use ${[...known.keys()].join(", ")}`);
    });
  }
  return request;
}

module.exports = { api, decode, encode, methodOf, recordOf, requestOf };
