"""Today's machine applies each pinned log exactly as the code that wrote it did (I3), and the logs cover the format."""

import ast
import inspect
from functools import cache

import msgspec
import pytest

from garbagetruck.cluster.machine import eviction, migrations
from garbagetruck.cluster.machine.records import Erasure, EventType, KeepBlock, Reading, codec, forms, sentences
from garbagetruck.cluster.machine.snapshots import chunk_format, loading
from garbagetruck.cluster.machine.state import compute_digest
from garbagetruck.cluster.machine.state.tables import sizes
from tests.released.logs import LOGS, Replay, histories, write
from tests.support.machine_driver import MachineDriver, file

WHY = {
    "outcomes": "An operation has another outcome.",
    "event": "An event differs. Its sentence is stored, so it must not be reworded.",
    "weight": "A record has another weight. Weights decide what is evicted.",
    "digest": "The state differs: a rule, a record's fields or a stored sentence has changed.",
}
LARGE = {"full-keeps.log.xz"}
PIN_IT = 'Pin it in a log: see "Changing the replicated state" in CONTRIBUTING.md.'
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


def with_bytes(kind, rows):
    """JSON has fingerprints in base64."""
    row_type = chunk_format.ROW_TYPES[kind]
    return msgspec.convert(rows, list[row_type]) if row_type in (KeepBlock, Reading, Erasure) else rows


def check_snapshot(pinned, found, digest):
    """The pinned snapshot opens, and its release could open today's. A header may gain fields."""
    _, state = loading.read(chunk_format.encode_chunk(kind, with_bytes(kind, rows)) for kind, rows in pinned)
    assert compute_digest(state) == digest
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


@cache
def short_histories():
    return [(path, history) for path in LOGS if path.suffix == ".log" for history in histories(path)]


@cache
def results_as_text():
    return ["\n".join(line for step in history for line in step.results) for _, history in short_histories()]


def steps(verb):
    return [step for _, history in short_histories() for step in history if step.verb == verb]


def test_each_release_has_pinned_logs():
    releases = {each.parent for each in LOGS[0].parents[2].glob("*/expected.json")}
    assert releases
    assert releases <= {each.parents[1] for each in LOGS}


@pytest.mark.parametrize(
    "path", [pytest.param(each, marks=[pytest.mark.long] * (each.name in LARGE)) for each in LOGS], ids=name_of
)
def test_i3_pinned_log_replays_to_same_digests(path):
    for history in histories(path):
        check(path, history)


def test_a_pinned_entry_is_written_in_the_same_bytes():
    for step in steps("apply"):
        written = codec.encode_batch(codec.decode_batch(step.payload))
        assert written == step.payload, f"An older node could not read today's form of {step.argument}"


def test_a_new_log_is_written_from_a_drivers_history(tmp_path):
    log, path = MachineDriver().begin(), tmp_path / "next/logs/new.log"
    log.release(log.lease(cleanup=file("r")).id)
    write(path, log)
    [history] = histories(path)
    assert [step.payload for step in history[:-1]] == log.payloads
    assert history[-2].results[-1] == f"digest {log.machine.digest():016x}"
    check(path, history)


# -- What the logs cover -----------------------------------------------------------------------------------------------


def test_every_operation_form_is_pinned_at_its_level():
    lowest = {}
    for step in steps("apply"):
        level, *_, operations = msgspec.json.decode(step.argument)[:6]
        for (tag, *_), outcome in zip(operations, step.results[0].split()[1:], strict=False):
            if not outcome.isupper():  # a refusal shows nothing of the effect
                lowest[tag] = min(level, lowest.get(tag, level))
    for form in forms.FORMS:
        assert form.tag in lowest, f"No pinned log applies {form.kind.__name__} with tag {form.tag}. {PIN_IT}"
        assert form.level == lowest[form.tag], f"The level of tag {form.tag} has changed. {REMEDY}"


def test_every_table_is_pinned_in_a_snapshot():
    pinned = {kind for step in steps("snapshot") for kind, _ in chunks_of(step.results)}
    missing = [
        name for kind, name in chunk_format.NAMES.items() if kind not in pinned | {chunk_format.ChunkKind.LATER_ENTRIES}
    ]
    assert not missing, f"No pinned snapshot has rows of {missing}. {PIN_IT}"


def test_every_type_of_event_is_pinned():
    lines = (each for _, history in short_histories() for step in history for each in step.results)
    pinned = {msgspec.json.decode(each.removeprefix("event "))[2] for each in lines if each.startswith("event ")}
    assert set(EventType) <= pinned, PIN_IT


def texts_in(function):
    """The literal texts in a function's syntax, without its docstring and format specifications."""
    specifications = {each.format_spec for each in ast.walk(function) if isinstance(each, ast.FormattedValue)}
    left_out = {part for each in specifications if each for part in ast.walk(each)}
    body = function.body[bool(ast.get_docstring(function)) :]
    constants = (each for line in body for each in ast.walk(line) if isinstance(each, ast.Constant))
    return [each for each in constants if isinstance(each.value, str) and each.value and each not in left_out]


def first_failure(histories_to_check):
    for path, history in histories_to_check:
        try:
            check(path, history)
        except AssertionError as failure:
            return str(failure)
    return ""


WRITERS = [
    each
    for each in ast.parse(inspect.getsource(sentences)).body
    if isinstance(each, ast.FunctionDef) and not each.name.startswith(("is_", "format_", "get_")) and texts_in(each)
]


@pytest.mark.long
@pytest.mark.parametrize("writer", WRITERS, ids=lambda each: each.name)
def test_reworded_stored_sentence_fails_pinned_log(writer, monkeypatch):
    texts = [each.value for each in texts_in(writer)]
    found = [sum(text in results for text in texts) for results in results_as_text()]
    likeliest_first = [short_histories()[at] for at in sorted(range(len(found)), key=lambda at: -found[at])]
    for constant, text in zip(texts_in(writer), texts, strict=True):
        constant.value, names = f"{text}!", dict(vars(sentences))
        exec(compile(ast.Module([writer], []), "reworded", "exec"), names)
        constant.value = text
        monkeypatch.setattr(sentences, writer.name, names[writer.name])
        assert "must not be reworded" in first_failure(likeliest_first), f"No log has {text!r}. {PIN_IT}"


@pytest.mark.parametrize("name", ["ROW_BYTES", "ITEM_BYTES"])
def test_changing_a_weight_fails_a_pinned_log(name, monkeypatch):
    monkeypatch.setattr(sizes, name, getattr(sizes, name) + 1)
    assert WHY["weight"] in first_failure(short_histories())


@pytest.mark.long
@pytest.mark.parametrize("step", [step for _, step in migrations._STEPS], ids=lambda each: each.__name__)
def test_skipping_a_migration_fails_a_pinned_log(step, monkeypatch):
    """Random upgrades cannot tell: after the upgrade they compare today's code with itself."""
    monkeypatch.setattr(migrations, "_STEPS", [each for each in migrations._STEPS if each[1] is not step])
    failure = first_failure(short_histories()[::-1])
    assert failure, f"No log upgrades a state that this step changes. {PIN_IT}"


def test_pinned_logs_evict_from_every_weighted_table():
    [history] = histories(next(each for each in LOGS if each.name == "eviction.log.xz"))
    weights = {}
    for _, name, weight in (each.split() for step in history for each in step.results if each.startswith("weight ")):
        weights.setdefault(name, []).append(int(weight))
    assert {name for name, each in weights.items() if each != sorted(each)} == set(eviction.HISTORY_BYTES_MAX)
