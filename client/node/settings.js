// The settings of a connection, from the arguments of `connect` and the command line's variables.
"use strict";

const fs = require("node:fs");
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
  if (token === undefined && tokenFile === undefined) [token, tokenFile] = [variable("token"), variable("token_file")];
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
  if (!text.trim()) return whenUnset;
  if (/^(1|true|yes|on)$/i.test(text.trim())) return true;
  if (/^(0|false|no|off)$/i.test(text.trim())) return false;
  throw invalid(variable, `is ${JSON.stringify(text)}; write 1 or 0`);
}

/** A variable's value without the quotes and whitespace that an env file leaves. An existing path stays as it is. */
function readVariable(name) {
  const text = process.env[name] ?? "";
  const plain = unquote(text);
  const isExactPath = plain !== text && fs.existsSync(text);
  return (isExactPath ? text : plain) || undefined;
}

/** Removes the whitespace around the text, and then one pair of quotes. */
function unquote(text) {
  return text.trim().replace(/^(["'])(.*)\1$/s, "$2");
}

module.exports = { VARIABLES, readVariable, settingsOf, unquote };
