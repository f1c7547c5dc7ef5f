// The settings of a connection, from the arguments of `connect` and the command line's variables.
"use strict";

const { BlockList, isIPv6 } = require("node:net");
const path = require("node:path");
const { CALL, FLAG, TEXT, checkOptions, isRecord } = require("./arguments");
const { invalid } = require("./error");

const ENDPOINTS_DEFAULT = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";
const TIMEOUT_MS_DEFAULT = 5000;
const VARIABLES = [
  "ENDPOINTS", "NAMESPACE", "TOKEN", "TOKEN_FILE", "TLS_AUTHORITY", "TLS_CERTIFICATE", "TLS_KEY", "FAIL_FAST",
  "PREFER_LEADER", "INSECURE_PLAINTEXT",
];
const TLS = ["true, false, or an object of paths", (value) => FLAG[1](value) || isRecord(value)];
const OPTIONS = {
  ...CALL, namespace: TEXT, token: TEXT, tokenFile: TEXT, tls: TLS, failFast: FLAG, insecurePlaintext: FLAG,
};
const PLAINTEXT_REMEDY =
  "use the node's TLS port and set GARBAGETRUCK_TLS_AUTHORITY, " +
  "or set GARBAGETRUCK_INSECURE_PLAINTEXT=1 if the network is encrypted";
const LOOPBACK = new BlockList();
LOOPBACK.addSubnet("127.0.0.0", 8);
LOOPBACK.addAddress("::1", "ipv6");

const variable = (name) => readVariable(`GARBAGETRUCK_${name.toUpperCase()}`);
const absolute = (file) => file && path.resolve(file);

/** Each argument overrides only its own variable. */
function settingsOf(given, options = {}) {
  let { timeoutMs = TIMEOUT_MS_DEFAULT, token, tokenFile } = checkOptions(options, OPTIONS);
  const namespace = options.namespace || variable("namespace");
  const endpoints = String(given ?? variable("endpoints") ?? ENDPOINTS_DEFAULT).split(",").map((each) => each.trim());
  if (!endpoints.every((each) => Number(/^[^/\s]+:([1-9]\d*)$/.exec(each)?.[1]) < 2 ** 16)) {
    throw invalid("endpoints", "must be host:port, or several separated by commas");
  }
  if (token === undefined && tokenFile === undefined) {
    [token, tokenFile] = [process.env.GARBAGETRUCK_TOKEN || undefined, variable("token_file")];
  }
  const tls = tlsFilesOf(options.tls);
  const allowsPlaintext = options.insecurePlaintext ?? readFlag("GARBAGETRUCK_INSECURE_PLAINTEXT", false);
  const remote = endpoints.find((each) => !isLoopback(each));
  if ((token || tokenFile) && !tls && remote && !allowsPlaintext) {
    throw invalid("token", `would be sent to ${remote} without TLS; ${PLAINTEXT_REMEDY}`);
  }
  const failFast = options.failFast ?? readFlag("GARBAGETRUCK_FAIL_FAST", false);
  const prefersLeader = readFlag("GARBAGETRUCK_PREFER_LEADER", true);
  return { endpoints, namespace, timeoutMs, token, tokenFile: absolute(tokenFile), tls, failFast, prefersLeader };
}

/** False without TLS. The certificate and its key are a pair, so both come from the same source. */
function tlsFilesOf(given) {
  if (given === false) return false;
  const chosen = given === true ? { authority: "" } : given;
  let { authority, certificate, key } = checkOptions(chosen, { authority: TEXT, certificate: TEXT, key: TEXT });
  authority ??= variable("tls_authority");
  if (certificate === undefined && key === undefined) {
    [certificate, key] = [variable("tls_certificate"), variable("tls_key")];
  }
  if (!given && !authority && !certificate && !key) return false;
  return { authority: absolute(authority), certificate: absolute(certificate), key: absolute(key) };
}

/** Only the text decides, because a name may lead elsewhere later. */
function isLoopback(endpoint) {
  const host = endpoint.replace(/^\[|\]?:\d+$/g, "");
  return host.toLowerCase() === "localhost" || LOOPBACK.check(host, isIPv6(host) ? "ipv6" : "ipv4");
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
