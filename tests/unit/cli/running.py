"""Runs commands against the API of a test."""

import asyncio
import json
import shlex

from typer.testing import CliRunner

from garbagetruck.cli.app import app


async def as_printed(line, exits=0):
    """In a thread, because the command has a loop of its own. `exits` None: any code will do."""
    runner = CliRunner(env={"GARBAGETRUCK_TIMEOUT": "30s"})
    ran = await asyncio.to_thread(runner.invoke, app, shlex.split(line)[1:])
    assert exits in (None, ran.exit_code), (line, ran.output, ran.exception)
    return ran


async def output_of(api, line, exits=0):
    return (await as_printed(f"garbagetruck {line} --endpoints 127.0.0.1:{api.port}", exits)).output


async def fields(api, line):
    return json.loads((await as_printed(f"garbagetruck {line} -o json --endpoints 127.0.0.1:{api.port}")).stdout)


async def names(api, line):
    return [each["resource"] for each in (await fields(api, line))["cleanups"]]
