"""No row dangles and no file leaks when writers race the leader, and that needs every one of the safeguards (I19)."""

import os
import random
import re
import tempfile
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.sql.references import guards, tables
from garbagetruck.cluster.handlers.sql.references.decisions import Question
from garbagetruck.cluster.handlers.sql.references.value_queries import ValueQueries
from garbagetruck.storage.postgres.pool import Pool
from tests.integration.cleanup.pooler import pooler_of
from tests.integration.rows import races
from tests.integration.rows.place import open_place, start_handler
from tests.support.references import APPLICATION, CLEANER, PASSWORD

EVERY_OUTCOME = {"free", "held", "busy", "COMMIT", "ROLLBACK", "ForeignKeyViolationError"}


@pytest.fixture
def seed():
    seed = int(os.environ.get("TEST_SEED", random.randrange(2**32)))
    print(f"TEST_SEED={seed}")
    return seed


@pytest.fixture
def folder():
    """Not pytest's own, which is closed to the account that the pooler has when tests run as root."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-pooler-") as name:
        Path(name).chmod(0o711)
        yield Path(name)


async def run_races(track, forced, free=0, seed=0):
    for race in forced:
        faults = await track.run_forced(race)
        assert not faults, "; ".join(faults)
    chance = random.Random(seed)
    for _ in range(free // races.WRITERS):
        faults = await track.run_free(chance)
        assert not faults, "; ".join(faults)
    print(dict(track.outcomes))
    assert set(track.outcomes) >= EVERY_OUTCOME


async def test_no_race_ends_wrongly(server, seed):
    async with open_place(server, **races.OPTIONS) as place, races.open_track(place) as track:
        await run_races(track, races.list_short_races(seed), 20, seed)


async def test_i20_no_race_with_an_erasure_ends_wrongly(server, seed):
    async with open_place(server) as place, races.open_track(place, erases=True) as track:
        await run_races(track, races.list_short_races(seed), 20, seed)


@pytest.mark.long
async def test_no_race_ends_wrongly_through_a_pooler_with_a_stricter_default(server, seed, folder):
    async with open_place(server, **races.OPTIONS) as direct:
        database = direct.database
        await database.owner.execute(f"ALTER DATABASE {database.name} SET default_transaction_isolation = serializable")
        passwords = dict.fromkeys((APPLICATION, CLEANER), PASSWORD)
        async with (
            pooler_of(server, CLEANER, folder, "transaction", size=8, database=database.name, users=passwords) as port,
            start_handler(database, port) as place,
            races.open_track(place, port) as track,
        ):
            await run_races(track, races.list_short_races(seed), 100, seed)

            await place.insert("photos/kept")
            await place.drop("photos/dropped")
            await place.rows.age(1_000)
            await place.rows.defer(await place.take(), 1_000)
            assert await place.rows.review() == (1, None)
            assert len(await place.rows.sample(20)) == 20


# -- Mutants -----------------------------------------------------------------------------------------------------------


def edit_trigger(pattern, replacement):
    """The migration and its verification both get the edited function."""

    def mutate(patch):
        body, edits = re.subn(pattern, replacement, guards.REFER_BODY)
        assert edits == 1
        patch.setattr(guards, "REFER_BODY", body)

    return mutate


def try_another_lock(key):
    """The trigger's text exists already, so only the leader gets the other key."""
    return lambda patch: patch.setattr(tables, key, lambda *_: "0")


def skip_step(owner, method):
    async def do_nothing(*_):
        return False

    return lambda patch: patch.setattr(owner, method, do_nothing)


def decide_in_one_snapshot(patch):
    begin = Pool.transaction
    patch.setattr(Pool, "transaction", lambda pool, _, **options: begin(pool, "repeatable_read", **options))


def call_nothing_for_a_new_value(patch):
    body = guards.Guard.body.fget
    patch.setattr(guards.Guard, "body", property(lambda guard: re.sub(r"PERFORM \w+\.refer.*;", "NULL;", body(guard))))


MUTANTS = {
    "the writer's lock on the value": edit_trigger(r"pg_advisory_xact_lock_shared(?=\(\n)", "abs"),
    "the writer's lock on the place": edit_trigger(r"PERFORM pg_advisory_xact_lock_shared", "PERFORM abs"),
    "the leader's try of the value": try_another_lock("value_lock_key"),
    "the leader's try of the place": try_another_lock("place_lock_key"),
    "read committed": decide_in_one_snapshot,
    "the second look": skip_step(Question, "_is_any_referred_to"),
    "the tombstone": skip_step(ValueQueries, "write_tombstones"),
    "the lookup of the tombstone": edit_trigger(r"is_deleted := EXISTS", "is_deleted := false AND EXISTS"),
    "the probe": edit_trigger(r"current_setting\('transaction_isolation'\) = 'read committed'", "true"),
    "the trigger": call_nothing_for_a_new_value,
}


@pytest.mark.parametrize("safeguard", MUTANTS)
async def test_without_a_safeguard_a_row_dangles(server, seed, monkeypatch, safeguard):
    MUTANTS[safeguard](monkeypatch)
    async with open_place(server, **races.OPTIONS) as place, races.open_track(place) as track:
        with pytest.raises(AssertionError, match="dangles"):
            await run_races(track, races.list_short_races(seed))


@pytest.mark.parametrize("safeguard", ["the leader's try of the value", "the tombstone"])
async def test_without_a_safeguard_the_row_of_an_undo_dangles(server, seed, monkeypatch, safeguard):
    MUTANTS[safeguard](monkeypatch)
    async with open_place(server) as place, races.open_track(place, erases=True) as track:
        with pytest.raises(AssertionError, match="dangles"):
            await run_races(track, [race for race in races.list_short_races(seed) if race.kind == "undo"])


async def test_without_entries_a_file_leaks(server, seed, monkeypatch):
    monkeypatch.setattr(guards.Guard, "_is_entry", lambda *_, **__: "false")
    async with open_place(server, **races.OPTIONS) as place, races.open_track(place) as track:
        with pytest.raises(AssertionError, match="leaks"):
            await run_races(track, races.list_short_races(seed))
