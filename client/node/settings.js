// The settings of a connection, from the arguments of `connect` and the command line's variables.
"use strict";

const path = require("node:path");
const { CALL, FLAG, TEXT, checkOptions, isRecord } = require("./arguments");
const { invalid } = require("./error");
const { emitWarning } = require("./text");

const ENDPOINTS_DEFAULT = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";
const TIMEOUT_MS_DEFAULT = 5000;
const VARIABLES = [
  "ENDPOINTS", "NAMESPACE", "TOKEN", "TOKEN_FILE", "TLS_AUTHORITY", "TLS_CERTIFICATE", "TLS_KEY", "FAIL_FAST",
  "PREFER_LEADER",
];
const TLS = ["true, false, or an object of paths", (value) => FLAG[1](value) || isRecord(value)];

function settingsOf(given, options) {
  const rules = { ...CALL, namespace: TEXT, token: TEXT, tokenFile: TEXT, tls: TLS, failFast: FLAG };
  const variable = (name) => readVariable(`GARBAGETRUCK_${name.toUpperCase()}`);
  const files = (find) => ({ authority: find("authority"), certificate: find("certificate"), key: find("key") });
  const absolute = (file) => file && path.resolve(file);
  let { namespace, timeoutMs = TIMEOUT_MS_DEFAULT, token, tokenFile, tls } = checkOptions(options, rules);
  if (given === undefined) namespace ??= variable("namespace");
  const endpoints = String(given ?? variable("endpoints") ?? ENDPOINTS_DEFAULT).split(",").map((each) => each.trim());
  if (!endpoints.every((each) => Number(/^[^/\s]+:([1-9]\d*)$/.exec(each)?.[1]) < 2 ** 16)) {
    throw invalid("endpoints", "must be host:port, or several separated by commas");
  }
  if (token === undefined && tokenFile === undefined) {
    [token, tokenFile] = [process.env.GARBAGETRUCK_TOKEN || undefined, variable("token_file")];
  }
  const variables = files((name) => variable(`tls_${name}`));
  tls ??= Object.values(variables).some(Boolean) && variables;
  if (isRecord(tls)) checkOptions(tls, { authority: TEXT, certificate: TEXT, key: TEXT });
  tls &&= files((name) => absolute(tls[name]));
  const isLoopback = (each) => /^(localhost|\[::1\]|127\.[\d.]+):/.test(each);
  if ((token || tokenFile) && !tls && !endpoints.every(isLoopback)) {
    emitWarning("the token travels unencrypted; use TLS and the nodes' TLS ports");
  }
  const failFast = options?.failFast ?? readFlag("GARBAGETRUCK_FAIL_FAST", false);
  const prefersLeader = readFlag("GARBAGETRUCK_PREFER_LEADER", true);
  return { endpoints, namespace, timeoutMs, token, tokenFile: absolute(tokenFile), tls, failFast, prefersLeader };
}

function readFlag(variable, whenUnset) {
  const text = readVariable(variable) ?? "";
  if (!text) return whenUnset;
  if (/^(1|true|yes|on)$/i.test(text)) return true;
  if (/^(0|false|no|off)$/i.test(text)) return false;
  throw invalid(variable, `is ${JSON.stringify(text)}; write 1 or 0`);
}

/** Refuses what an env file may leave around a value, because that would name another namespace or folder. */
function readVariable(name) {
  const text = process.env[name] ?? "";
  const problem = describeSurroundings(text);
  if (problem) throw invalid(name, `${problem}; correct it where it is set, such as in an env file`);
  return text || undefined;
}

/** It never shows the value, which may be a secret. */
function describeSurroundings(text) {
  if (/^["'“‘„]/.test(text)) return `has quotes in its value (${text[0]}…${text[0]})`;
  if (/[\r\n]$/.test(text)) return `has a line end in its value (…${text.endsWith("\r") ? "\\r" : "\\n"})`;
  return text === text.trim() ? "" : "has spaces around its value";
}

module.exports = { VARIABLES, readVariable, settingsOf };
