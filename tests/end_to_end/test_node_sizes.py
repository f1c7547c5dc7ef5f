"""How the sizes of a function in Node.js become a part of its answer."""

import subprocess

from garbagetruck.v1.worker_pb2 import TaskAnswer
from tests.programs import program

SCRIPT = """
const { api, encode } = require("./api");
const { now } = require("./deadline");
const { run } = require("./task");
(async () => {
  for (const body of process.argv.slice(1)) {
    const sent = { kind: "TASK_KIND_CLEAN", path: "p" };
    const answer = await run(new Function("task", body), sent, { sent: now(), ms: 60_000 }).ended;
    console.log(encode(api.lookupType("TaskAnswer"), answer).toString("hex"));
  }
})();
"""
BAD = ("-1", "1.5", "true", "'7'", "undefined", "2 ** 53 - 1", "10n ** 30n", "Symbol()")
ANSWERS = {
    "return true": ("DONE", None),
    "task.removed(0)": ("DONE", 0),
    "task.removed(7); task.removed(2n ** 40n)": ("DONE", 2**40 + 7),
    "task.removed(7); task.goesOn()": ("GOES_ON", 7),
    "task.removed(7); throw new Error()": ("FAILED", 7),
    **{f"task.removed(7); task.removed({each})": ("DONE", None) for each in BAD},
}


def test_sizes_reach_the_answer(node_project):
    command, package = [program("node"), "-e", SCRIPT, *ANSWERS], node_project / "node_modules/garbagetruck-cluster"
    lines = subprocess.run(command, cwd=package, capture_output=True, text=True, check=True).stdout.split()
    for line, (outcome, size) in zip(lines, ANSWERS.values(), strict=True):
        answer = TaskAnswer.FromString(bytes.fromhex(line))
        assert answer.outcome == TaskAnswer(outcome=f"TASK_OUTCOME_{outcome}").outcome
        assert (answer.removed_bytes if answer.HasField("removed_bytes") else None) == size
