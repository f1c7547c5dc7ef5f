"""The Python side of an `App`. Each function is a command."""

import errno
import itertools
import json
import logging.handlers
import os
import shutil
import signal
import sys
from pathlib import Path

import garbagetruck
from garbagetruck.client.temporary import places, results

things, descriptors = [], []
logging.getLogger().addHandler(log := logging.handlers.BufferingHandler(99))


def enter(function, *arguments, **options):
    things.append(thing := getattr(garbagetruck, function)(*arguments, **options).__enter__())
    lease = thing.lease and {name: getattr(thing.lease, name) for name in ("id", "resource", "holder", "session_id")}
    return {"number": len(things) - 1, "location": str(thing), "lease": lease}


def call(number, method, *arguments, **options):
    return getattr(things[number], method)(*arguments, **options)


def get(number, field):
    return str(getattr(things[number], field))


def leave(number):
    things[number].__exit__(None, None, None)


def erase(thing, **options):
    garbagetruck.erase(thing, **options)


def open_file(path, mode):
    descriptors.append(os.open(path, os.O_RDONLY if mode == "r" else os.O_WRONLY))


def close_last():
    os.close(descriptors.pop())


def become(user, group):
    os.setgroups([group])
    os.setgid(user)
    os.setuid(user)


def kill_at(step):
    """The steps are before and after each call to the cluster and each change on the disk."""
    # This file also runs on released clients, which lack this module.
    from garbagetruck.client.temporary import running

    steps = itertools.count()

    def count():
        if next(steps) == step:
            os.kill(os.getpid(), signal.SIGKILL)

    def around(call):
        return lambda *arguments, **options: (count(), call(*arguments, **options), count())[1]

    async def run(*arguments, call=running.Runner.run):
        return (count(), await call(*arguments), count())[1]

    running.Runner.run = run
    shutil.copyfileobj = lambda file, into: (into.write(file.read(1)), into.flush(), count(), into.write(file.read()))
    for owner, name in (
        (places, "create_file_or_folder"),
        (os, "fsync"),
        (Path, "chmod"),
        (results, "rename_to_destination"),
    ):
        setattr(owner, name, around(getattr(owner, name)))


for command, arguments, options, variables, folder in map(json.loads, sys.stdin):
    for name in ("GARBAGETRUCK_DIR", "GARBAGETRUCK_TOKEN"):
        os.environ.pop(name, None)
    os.environ.update(variables)
    os.chdir(folder)
    try:
        answer = {"result": globals()[command](*arguments, **options)}
    except garbagetruck.LeaseLost as error:
        answer = {"error": f"lost {error}"}
    except garbagetruck.GarbageTruckError as error:
        details = (getattr(error, "violations", ""), error.metadata)
        answer = {"error": f"{error.reason} {error}\n{details}"}
    except OSError as error:
        answer = {"error": f"{errno.errorcode[error.errno]} {error}"}
    except (RuntimeError, TypeError, ValueError) as error:
        answer = {"error": f"{type(error).__name__} {error}"}
    print(json.dumps(answer | {"warnings": [each.getMessage() for each in log.buffer]}), flush=True)
    log.flush()
