"""Today's machine applies each pinned log exactly as the code that wrote it did (I3)."""

import msgspec
import pytest

from garbagetruck.cluster.machine import codec, snapshot
from garbagetruck.cluster.machine.state import digest_of
from tests.released.logs import LOGS, Replay, histories

WHY = {
    "outcomes": "An operation has another outcome.",
    "event": "An event differs. Its sentence is stored, so it must not be reworded.",
    "weight": "A record has another weight. Weights decide what is evicted.",
    "digest": "The state differs: a rule, a record's fields or a stored sentence has changed.",
}
REMEDY = (
    "A node with this change would diverge from the others in a rolling upgrade, and could not replay its own log. "
    'Undo it, or make it a feature of the newest level: see "Changing the replicated state" in CONTRIBUTING.md.'
)


def name_of(path):
    return f"{path.parent.parent.name}/{path.name}"


def difference(pinned, found):
    """What the first line that differs means, or None."""
    for then, now in zip([*pinned, ""], [*found, ""], strict=False):
        if then != now:
            kind = min((each.split()[0] for each in (then, now) if each), key=list(WHY).index)
            return f"{WHY[kind]}\n  pinned: {then[:500]}\n  today:  {now[:500]}\n{REMEDY}"
    return None


def chunks_of(results):
    return [msgspec.json.decode(each.removeprefix("chunk ")) for each in results]


def check_snapshot(pinned, found, digest):
    """The pinned snapshot opens, and its release could open today's. A header may gain fields."""
    _, state = snapshot.read(snapshot.frame(kind, rows) for kind, rows in pinned)
    assert digest_of(state) == digest
    (_, [old_header]), (_, [header]) = pinned[0], found[0]
    assert {name: header[name] for name in old_header} == old_header
    assert dict(found[1:]) == dict(pinned[1:]), f"A snapshot has other rows. {REMEDY}"


def check(path, history):
    replay = Replay()
    for step in history:
        found = replay.take(step)
        if step.verb == "snapshot":
            check_snapshot(chunks_of(step.results), chunks_of(found), replay.machine.digest())
        elif why := difference(step.results, found):
            raise AssertionError(f"{name_of(path)}, line {step.line}: {why}")


def test_each_release_has_pinned_logs():
    releases = {each.parent for each in LOGS[0].parents[2].glob("*/expected.json")}
    assert releases
    assert releases <= {each.parents[1] for each in LOGS}


@pytest.mark.parametrize("path", LOGS, ids=name_of)
def test_i3_a_pinned_log_gives_the_same_digest_after_each_entry(path):
    for history in histories(path):
        check(path, history)


@pytest.mark.parametrize("path", [each for each in LOGS if each.suffix == ".log"], ids=name_of)
def test_a_pinned_entry_is_written_in_the_same_bytes(path):
    for step in (step for history in histories(path) for step in history if step.verb == "apply"):
        written = codec.encode_batch(codec.decode_batch(step.payload))
        assert written == step.payload, f"line {step.line}: an older node could not read today's form of this entry"
