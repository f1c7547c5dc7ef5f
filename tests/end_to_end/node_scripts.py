"""Runs the tests' short Node.js programs."""

import json

from tests.end_to_end.apps import Program
from tests.programs import program

PRELUDE = """
    import fs from "node:fs";
    import { once } from "node:events";
    import { connect, tempDir, tempFile, use } from "garbagetruck-cluster";
    const given = JSON.parse(process.argv[1]);
    const say = (each) => console.log(JSON.stringify(each));
    const failure = (call) => call.then(() => "accepted", (error) => `${error.reason || error.kind} ${error.message}`);
    const warnings = [];
    process.on("warning", ({ message }) => warnings.push(message));
    const told = () => once(process.stdin.resume(), "data").then(() => process.stdin.pause());
"""


def start_script(project, body, given, environment=None, under=()):
    """`under` is a command that runs it."""
    script = ["--expose-gc", "--input-type=module", "-e", PRELUDE + body, json.dumps(given, default=str)]
    return Program([*under, program("node"), *script], cwd=project, env=environment)
