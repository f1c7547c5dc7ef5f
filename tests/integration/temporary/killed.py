"""Runs a job with `keep_as` again and again, and kills it one step later each time. Then it is delivered twice more.

Prints what the name had after each kill. Arguments: the job, and a folder in a root.
"""

import itertools
import os
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path

import grpc  # noqa: F401 - once, and not in each child

import garbagetruck
from garbagetruck.client.temporary import blocks, places, results

JOB, FOLDER = sys.argv[1], Path(sys.argv[2])
TERMS = {"ttl": 2}


def kill_at(step):
    """Before and after each call to the cluster and each change on the disk, from the start of `keep_as` on."""
    steps = itertools.count()

    def count():
        if next(steps) == step:
            os.kill(os.getpid(), signal.SIGKILL)

    def around(call):
        return lambda *arguments, **options: (count(), call(*arguments, **options), count())[1]

    async def run(*arguments, call=blocks.Temporary._run):
        return (count(), await call(*arguments), count())[1]

    blocks.Temporary._run = run
    shutil.copyfileobj = lambda file, into: (into.write(file.read(1)), into.flush(), count(), into.write(file.read()))
    for owner, name in (places, "create"), (os, "fsync"), (Path, "chmod"), (results, "rename"):
        setattr(owner, name, around(getattr(owner, name)))


def deliver(path, ticket, step=None):
    make = garbagetruck.temp_dir if JOB == "folder" else garbagetruck.temp_file
    block = garbagetruck.use(ticket, **TERMS) if ticket else make(FOLDER, **TERMS)
    with suppress(garbagetruck.Gone, FileExistsError), block as thing:
        if not ticket:
            (thing / "a" if JOB == "folder" else thing.path).write_text("new")
        if step is not None:
            kill_at(step)
        thing.keep_as(path)
        if ticket:
            thing.end_ticket()


def send(into):
    with garbagetruck.temp_file(FOLDER, **TERMS) as upload:
        upload.path.write_text("new")
        os.write(into, upload.hand_over("1h").encode())


def in_child(work, *arguments):
    """Whether it was killed."""
    if not (pid := os.fork()):
        work(*arguments)
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, -signal.SIGKILL)
    return bool(code)


reading, writing = os.pipe()
for step in itertools.count():
    path, ticket = FOLDER / f"{step:02}", ""
    if JOB != "folder":
        path.write_text("old")
    if JOB == "ticket":
        in_child(send, writing)
        ticket = os.read(reading, 4_096).decode()
    was_killed = in_child(deliver, path, ticket, step)
    print((path / "a" if JOB == "folder" else path).read_text() if path.exists() else "old", flush=True)
    in_child(lambda: [deliver(path, ticket) for _ in range(2)])  # noqa: B023
    if not was_killed:
        break
