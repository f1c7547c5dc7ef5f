// The token and the TLS files of a connection. Files are read again while it runs, so both can be replaced.
//
// - The last good content stays in use while a file is unusable.
// - Without any good token, calls are sent all the same, because their refusal tells the cluster that the holder lives.
// - No message names a file, because the name may be a token or a key that was given in place of a path.
"use strict";

const { X509Certificate } = require("node:crypto");
const { createSecureContext } = require("node:tls");
const { isDeepStrictEqual } = require("node:util");
const { invalid } = require("./error");
const { readText } = require("./files");
const { adviseOnUnreadableFile, isInPod } = require("./pods");

const RELOAD_MS = 1000; // the files are read again before a call, at most this often
const TOKEN_FILE_BYTES_MAX = 64 * 1024;
const PEM_FILE_BYTES_MAX = 16 * 1024 * 1024;
const TOKEN_REMEDY = "use the first line that `garbagetruck access token` prints";

class Credentials {
  token;
  /** Why calls go without a token although its file was given. */
  tokenProblem;
  /** The TLS files, if any. It is another object after each change. */
  context;
  #options;
  #warn;
  #pem;
  #reloadedAt;

  constructor(options, warn) {
    [this.#options, this.#warn] = [options, warn];
    try {
      this.#readToken();
    } catch (error) {
      if (!options.tokenFile) throw error;
      warn(`${error.message}; until that is fixed, calls are sent without a token`);
    }
    this.#readTls();
    this.#reloadedAt = performance.now();
  }

  reload() {
    if (performance.now() - this.#reloadedAt < RELOAD_MS) return;
    this.#reloadedAt = performance.now();
    for (const reload of [this.#readToken, this.#readTls]) {
      try {
        reload.call(this);
      } catch (error) {
        this.#warn(`${error.message}; the previous content, if any, stays in use`);
      }
    }
  }

  /** Only the first reading waits for a pipe. A later one would hold up the heartbeats. */
  #read(field, file, bytesMax, remedy) {
    try {
      return file ? readText(file, bytesMax, { waitsForPipe: this.#reloadedAt === undefined }) : undefined;
    } catch (error) {
      const advice = error.code && isInPod() ? adviseOnUnreadableFile(error.code) : remedy;
      throw invalid(field, `the file ${error.message}; ${advice}`);
    }
  }

  #readToken() {
    const { token, tokenFile } = this.#options;
    try {
      const given = this.#read("tokenFile", tokenFile, TOKEN_FILE_BYTES_MAX, "give the path of a token file") ?? token;
      if (!given) return;
      const line = given.trim().split(/[\r\n]/)[0].trim();
      if (/^["']/.test(line)) throw invalid("token", "has quotes around it; remove them");
      if (!/^[!-~]{1,4096}$/.test(line)) throw invalid("token", `is empty or malformed; ${TOKEN_REMEDY}`);
      [this.token, this.tokenProblem] = [line, undefined];
    } catch (error) {
      if (!this.token) this.tokenProblem = error.message;
      throw error;
    }
  }

  #readTls() {
    const { tls } = this.#options;
    const read = (name) => this.#read(`tls.${name}`, tls[name], PEM_FILE_BYTES_MAX, "give the path of a PEM file");
    const pem = ["authority", "key", "certificate"].map(read);
    if (isDeepStrictEqual(pem, this.#pem)) return;
    const [ca, key, cert] = pem;
    if (!key !== !cert) throw invalid("tls", "a client certificate needs both certificate and key");
    try {
      if (ca) new X509Certificate(ca);
      // The authority may be an intermediate one.
      this.context = tls && createSecureContext({ ca, key, cert, allowPartialTrustChain: Boolean(ca) });
    } catch (error) {
      throw invalid("tls", `${error.message}; give PEM files, and a certificate with its key, without a passphrase`);
    }
    this.#pem = pem;
  }
}

module.exports = { Credentials };
