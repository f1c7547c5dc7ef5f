// A tus server for resumable uploads. A finished upload stays, and an abandoned one is deleted.
// README.md explains this file, and how to run it.
import { resolve } from "node:path";
import { FileStore } from "@tus/file-store";
import { ERRORS, Server } from "@tus/server";
import { connect, GarbageTruckError } from "garbagetruck-cluster";

const DIRECTORY = resolve(process.env.UPLOADS ?? "garbagetruck-data/files/tus");
const PORT = Number(process.env.PORT ?? 1080);
/** An unfinished upload is deleted when it has had no request for this long. */
const PAUSE_MS_MAX = 1000 * Number(process.env.PAUSE_SECONDS_MAX ?? 24 * 60 * 60);
/** A request is aborted when its client has been silent for this long. Until then, its lease protects the upload. */
const SILENCE_MS_MAX = Math.min(60_000, 3 * PAUSE_MS_MAX);

const truck = await connect();

class LeasedStore extends FileStore {
  /**
   * Register a new upload's two files with the cluster, and then create them.
   *
   * @param {import("@tus/server").Upload} upload
   */
  async create(upload) {
    const path = `${DIRECTORY}/${upload.id}`;
    const cleanup = [
      { handler: "file", path: `${path}.json` },
      { handler: "file", path },
    ];
    const session = await truck.session();
    try {
      return await session.withLease(path, { cleanup, graceMs: PAUSE_MS_MAX }, () => super.create(upload));
    } finally {
      await session.close();
    }
  }

  /**
   * Append a request's data under a lease, however long it takes to arrive.
   *
   * @param {import("node:stream").Readable} data
   * @param {string} id
   * @param {number} offset
   */
  write(data, id, offset) {
    return truck.use(`${DIRECTORY}/${id}`, async () => {
      const newOffset = await super.write(data, id, offset);
      await this.getUpload(id); // keeps the upload if this was its last part
      return newOffset;
    });
  }

  /**
   * Read an upload's state, and keep the upload if it is complete.
   *
   * The keep is here because a client can also learn from a HEAD request that its upload is complete. That happens
   * if the server was killed between writing the last byte and keeping the upload.
   *
   * @param {string} id
   */
  getUpload(id) {
    return truck.use(`${DIRECTORY}/${id}`, async (file) => {
      const upload = await super.getUpload(id); // throws if a file is missing
      const isTemporary = file.lease !== null;
      if (isTemporary && upload.offset === upload.size) await file.keep();
      return upload;
    });
  }

  /**
   * Delete an upload at its client's request. The lease tells the cluster that the files' absence is intended.
   *
   * @param {string} id
   */
  remove(id) {
    return truck.use(`${DIRECTORY}/${id}`, () => super.remove(id));
  }
}

/**
 * Tell the client to start again if its upload is gone. It retries after any other error of the cluster.
 *
 * @param {Request} _request
 * @param {unknown} error
 */
function onResponseError(_request, error) {
  if (!(error instanceof GarbageTruckError)) return undefined;
  if (error.reason === "GONE") return ERRORS.FILE_NOT_FOUND;
  console.error(error.message);
  return { status_code: 503, body: "Try again later.\n" };
}

const tus = new Server({ path: "/files", datastore: new LeasedStore({ directory: DIRECTORY }), onResponseError });
const server = tus.listen({ host: "127.0.0.1", port: PORT }, () => console.log(`listening on port ${PORT}`));
server.requestTimeout = 0; // by default, Node.js aborts a request after five minutes
server.timeout = SILENCE_MS_MAX;
