"""What the Python services use besides GarbageTruck: the queues, the bucket, and the switch that kills them.

A queue is a folder. A message is a file `ID.DELIVERY`, which moves from `ready` over `taken` to `acknowledged`.
"""

import json
import os
import signal
import uuid
from pathlib import Path
from urllib.request import Request, urlopen

_taken = []


def send(queue, message):
    draft = Path(queue, f"{uuid.uuid4().hex}.1")
    draft.write_text(json.dumps(message))
    draft.rename(Path(queue, "ready", draft.name))


def messages(queue):
    """Until the queue is empty. A message is acknowledged when the caller asks for the next."""
    for ready in sorted(Path(queue, "ready").iterdir()):
        try:
            taken = ready.rename(Path(queue, "taken", ready.name))
        except FileNotFoundError:  # another process has it
            continue
        _taken.append(taken)
        yield json.loads(taken.read_text())
        taken.rename(Path(queue, "acknowledged", taken.name))
        step("acknowledgement")


def step(name):
    """Note in the journal that a step is done, and die if the test wants that."""
    with Path("journal").open("a") as journal:
        journal.write(json.dumps([_taken[-1].stem, name]) + "\n")
    if name == os.environ["DIES_AFTER"]:
        os.kill(os.getpid(), signal.SIGKILL)


def put_object(bucket, key, content):
    urlopen(
        Request(f"{os.environ['STORE']}/{bucket}/{key}", content, {"Content-Type": "image/jpeg"}, method="PUT")
    ).close()


def get_object(bucket, key):
    with urlopen(f"{os.environ['STORE']}/{bucket}/{key}") as answer:
        return answer.read()
