// Deletes the blobs of one Azure container, each only while it has the ETag that was observed before the claim.
//
//   [handlers.blobs]                                     (in the cluster's handlers file)
//   kind = "worker"
//
// In this folder or a copy of it:
//
//   CLIENT=$(garbagetruck docs client/node --path) && npm pack "$CLIENT"
//   npm install ./garbagetruck-cluster-0.9.0.tgz
//   AZURE_STORAGE_CONNECTION_STRING=… node worker.js CONTAINER
//
// A lease names its blob with `--cleanup blobs:path=NAME`. The worker finds the cluster as the command line does, by
// GARBAGETRUCK_ENDPOINTS and the variables for TLS and the token.
import { ContainerClient } from "@azure/storage-blob";
import { connect } from "garbagetruck-cluster";

const [connectionString, containerName] = [process.env.AZURE_STORAGE_CONNECTION_STRING, process.argv[2]];
if (!connectionString || !containerName) {
  console.error("usage: AZURE_STORAGE_CONNECTION_STRING=… node worker.js CONTAINER");
  process.exit(2);
}
const container = new ContainerClient(connectionString, containerName);

/** The blob's ETag, or null. A missing container is an error: its name may be misspelt, and the blob still there. */
async function observe(task) {
  try {
    return (await container.getBlobClient(task.path).getProperties({ abortSignal: task.signal })).etag;
  } catch (error) {
    if (error.details?.errorCode === "BlobNotFound") return null;
    throw new Error(`the blob cannot be read: ${error.details?.errorCode ?? error.message}`);
  }
}

async function remove(task) {
  try {
    // Without an ETag, the request would delete whatever has been written since.
    const options = { conditions: { ifMatch: task.identity }, abortSignal: task.signal };
    if (task.identity) {
      await container.getBlobClient(task.path).delete(options);
      return;
    }
  } catch (error) {
    if (![404, 412].includes(error.statusCode)) throw error;
  }
  // A missing blob can be answered with 412, like one that has changed, so look again.
  if (!(await observe(task))) return task.alreadyGone();
  // A retry would observe the new blob and delete it. As a dead letter it stays, and can be leased again.
  task.failed("the blob was written after it was observed", { retry: false, ofTarget: true, untouched: true });
}

const truck = await connect();
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => truck.close());
await truck.work("blobs", remove, { observe, fences: true, onReady: () => console.log("ready") });
