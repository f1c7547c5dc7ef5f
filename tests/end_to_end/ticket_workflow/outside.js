// What the Node.js service uses besides GarbageTruck. `outside.py` is its twin, and describes the queues.

const { randomUUID } = require("node:crypto");
const fs = require("node:fs");

let taken;

function send(queue, message) {
  const name = `${randomUUID()}.1`;
  fs.writeFileSync(`${queue}/${name}`, JSON.stringify(message));
  fs.renameSync(`${queue}/${name}`, `${queue}/ready/${name}`);
}

function* messages(queue) {
  for (const name of fs.readdirSync(`${queue}/ready`).sort()) {
    try {
      fs.renameSync(`${queue}/ready/${name}`, `${queue}/taken/${name}`);
    } catch (error) {
      if (error.code === "ENOENT") continue; // another process has it
      throw error;
    }
    taken = name;
    yield JSON.parse(fs.readFileSync(`${queue}/taken/${name}`));
    fs.renameSync(`${queue}/taken/${name}`, `${queue}/acknowledged/${name}`);
    step("acknowledgement");
  }
}

function step(name) {
  fs.appendFileSync("journal", `${JSON.stringify([taken.split(".")[0], name])}\n`);
  if (name === process.env.DIES_AFTER) process.kill(process.pid, "SIGKILL");
}

async function request(bucket, key, options) {
  const answer = await fetch(`${process.env.STORE}/${bucket}/${key}`, options);
  if (!answer.ok) throw new Error(`the store answers ${answer.status} for ${key}`);
  return answer.text();
}

const putObject = (bucket, key, body) => request(bucket, key, { method: "PUT", body });
const getObject = (bucket, key) => request(bucket, key);

module.exports = { getObject, messages, putObject, send, step };
