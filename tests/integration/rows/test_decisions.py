"""What the leader is told about a file, and what its final decision changes (I19)."""

import asyncio
import secrets
import unicodedata

import asyncpg
import pytest

from garbagetruck.base.references import UNDO_WINDOW_MS, Holding
from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.cluster.handlers.references import Answer, RowsUnknownError
from garbagetruck.cluster.handlers.sql.references import decisions
from garbagetruck.cluster.handlers.sql.references.value_queries import ValueQueries
from garbagetruck.storage.embedded.server import USER
from tests.integration.rows.place import LEVELS, after_step, name_values, open_place, start_handler
from tests.support.references import PASSWORD, TABLES
from tests.support.waiting import eventually

A, B, C = "photos/a", "photos/b", "photos/c"
INSERT = "INSERT INTO avatars (key) VALUES ($1)"


@pytest.fixture(autouse=True)
def _time_for_a_busy_machine(monkeypatch):
    monkeypatch.setattr(decisions, "DELETING_S_MAX", 60)


async def test_look_up_says_what_holds_each_value(place):
    await place.insert(A)
    await place.run(INSERT, A)
    await place.insert(B, state="pending")
    await place.drop(C)
    await place.decide("photos/gone")
    await place.rows.age(HOUR_MS)

    found = await place.rows.look_up([A, B, C, A, "photos/gone", "photos/unknown", "defaults/x"])

    assert found.pop(C).undo_left_ms == pytest.approx(UNDO_WINDOW_MS - HOUR_MS, abs=60_000)
    assert found == {
        A: Holding(columns=("photos.key", "avatars.key")),
        B: Holding(pending_columns=("photos.key",)),
        "photos/gone": Holding(has_tombstone=True),
        "photos/unknown": Holding(),
        "defaults/x": Holding(is_excepted=True),
    }


async def test_asking_gives_the_answers_of_a_decision_and_changes_nothing(place):
    await place.insert(A)
    await place.insert(B, state="pending")
    await place.drop(C)
    values = [A, B, C, "photos/unknown", "defaults/x"]

    asked = await place.rows.ask([[value] for value in values], place.tables)
    assert [each.answer.value for each in asked] == ["held", "free", "held", "free", "held"]
    assert await place.column("SELECT key FROM photos") == [A, B]
    assert await place.tombstones() == []

    assert await place.answers(*values) == ["held", "free", "held", "free", "held"]
    assert await place.column("SELECT key FROM photos") == [A]
    assert await place.tombstones() == [B, "photos/unknown"]
    assert await place.entries() == [C]


async def test_one_held_value_saves_all_values_of_its_resource(place):
    await place.insert(A)
    await place.insert(B, state="pending")

    (decision,) = await place.rows.decide([[A, B, C]], place.tables, lambda: True)

    assert decision.answer is Answer.HELD
    assert await place.column("SELECT key FROM photos") == [A, B]
    assert await place.tombstones() == []


async def test_a_row_whose_pending_condition_is_null_holds_its_file(server):
    async with open_place(server, pending={"photos": "photos.owner = 1 -- a comment"}) as place:
        await place.insert(A)
        assert await place.answers(A) == ["held"]


async def test_any_name_stays_text(place):
    long_name = "photos/" + "/".join(secrets.token_hex(100) for _ in range(19))
    names = ["photos/100% #1 (ü).jpg", "photos/'; --", 'photos/{"a",NULL}', "photos/$1 $$"]
    await place.insert(*names)
    refused_by_the_check = ["photos/a\\b", "photos/a\tb\n", long_name]

    assert await place.answers(*names, *refused_by_the_check) == ["held"] * 4 + ["free"] * 3
    assert await place.tombstones() == sorted(refused_by_the_check)


async def test_a_row_holds_a_file_whose_name_differs_in_normalisation_or_by_plus_signs(place):
    composed, decomposed = (unicodedata.normalize(form, "photos/ü é") for form in ("NFC", "NFD"))
    await place.insert(composed, "photos/a+b+c", "photos/x y")
    await place.insert("photos/p+q", state="pending")
    await place.drop("photos/d+e")

    assert await place.answers(decomposed, "photos/a b c", "photos/d e") == ["held"] * 3
    assert await place.answers("photos/x+y", "photos/p q") == ["free"] * 2
    assert await place.tombstones() == ["photos/p q", "photos/x+y"]
    assert await place.column("SELECT key FROM photos WHERE state = 'pending'") == ["photos/p+q"]


async def test_a_holding_says_whether_only_another_spelling_was_found(place):
    await place.insert("photos/a+b", "photos/c d", "photos/c+d")
    await place.drop("photos/a b", "photos/e+f", "photos/g h")

    found = await place.rows.look_up(["photos/a b", "photos/a+b", "photos/c d", "photos/e f", "photos/g h"])

    assert [value for value, each in found.items() if each.is_inexact] == ["photos/a b", "photos/e f"]


# -- Locks and tombstones ----------------------------------------------------------------------------------------------


async def test_an_open_transaction_makes_its_first_16_values_busy_and_then_the_place(place):
    values = name_values(17)
    await place.insert(B)
    await place.run("BEGIN")
    await place.insert(*values[:16])
    assert await place.answers(*values[:16], A) == ["busy"] * 16 + ["free"]

    await place.insert(values[16])
    assert await place.answers(values[16], C, B) == ["busy", "busy", "held"]
    assert await place.tombstones() == [A]

    await place.run("ROLLBACK")
    assert await place.answers(*values) == ["free"] * 17


@pytest.mark.parametrize("level", LEVELS)
async def test_a_writer_waits_for_the_decision_and_then_fails_like_a_foreign_key(place, monkeypatch, level):
    writes = []

    async def write():
        writes.append(asyncio.create_task(place.run(INSERT, A)))
        await place.wait_until_blocked(place.database.application)

    await place.run(f"BEGIN ISOLATION LEVEL {level}; SELECT FROM photos")
    after_step(monkeypatch, ValueQueries, "try_locks", write)

    assert await place.answers(A) == ["free"]
    with pytest.raises(asyncpg.ForeignKeyViolationError):
        await writes[0]


@pytest.mark.parametrize("level", LEVELS)
async def test_writers_of_the_same_values_do_not_wait_for_each_other(place, level):
    values = name_values(20)
    async with place.database.connect() as other:
        for connection in (place.database.application, other):
            await connection.execute(f"BEGIN ISOLATION LEVEL {level}; SET LOCAL lock_timeout = 1")
            await connection.execute("INSERT INTO avatars (key) SELECT unnest($1::text[])", values)
            assert await connection.execute("DELETE FROM avatars") == "DELETE 20"
            assert await place.answers(*values) == ["busy"] * 20


async def test_a_tombstone_lasts_a_day_from_the_latest_decision(place):
    await place.decide(A, B)
    await place.rows.age(DAY_MS - HOUR_MS)
    await place.decide(B)
    await place.rows.review()
    with pytest.raises(asyncpg.ForeignKeyViolationError):
        await place.insert(A)

    await place.rows.age(HOUR_MS)
    await place.rows.review()

    await place.insert(A)
    assert await place.tombstones() == [B]


async def test_decisions_at_once_do_not_make_each_other_busy_or_take_too_many_locks(place, monkeypatch):
    locks = []

    async def count_locks():
        locks.append(await place.database.owner.fetchval("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"))

    after_step(monkeypatch, ValueQueries, "try_locks", count_locks)
    answers = await asyncio.gather(*(place.answers(*name_values(600, stem)) for stem in ("a", "a", "b c")))

    assert answers == [["free"] * 600] * 3
    assert max(locks) == decisions.LOCKS_MAX + 1


async def test_the_decision_is_read_committed_and_durable_whatever_the_defaults_are(place, monkeypatch):
    await place.database.owner.execute(
        f"ALTER DATABASE {place.database.name} SET synchronous_commit = off;"
        f"ALTER DATABASE {place.database.name} SET default_transaction_isolation = serializable;"
        """CREATE TABLE seen (settings text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
            INSERT INTO seen SELECT current_setting('synchronous_commit') || current_setting('transaction_isolation');
            RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON garbagetruck.tombstones INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION note()"""
    )
    async with start_handler(place.database) as restarted:
        assert await restarted.answers(A) == ["free"]
    assert await place.column("SELECT settings FROM seen") == ["onread committed"]


async def test_a_frozen_leader_blocks_a_writer_only_briefly(place, monkeypatch):
    after_step(monkeypatch, ValueQueries, "write_tombstones", lambda: place.run(INSERT, A))

    with pytest.raises(RowsUnknownError):
        await place.decide(A)

    assert await place.column("SELECT key FROM avatars") == [A]
    assert await place.tombstones() == []


async def test_no_statement_is_prepared_under_the_locks(place, monkeypatch):
    """The server's timeouts would not end a session that froze between preparing a statement and running it."""

    async def forbid():
        monkeypatch.setattr(asyncpg.Connection, "_get_statement", None)

    await place.insert(A, state="pending")
    after_step(monkeypatch, ValueQueries, "bind", forbid)

    assert await place.answers(A, B) == ["free", "free"]
    monkeypatch.undo()


# -- Pending rows ------------------------------------------------------------------------------------------------------

KEEP_B = """CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {}; END $$;
CREATE TRIGGER keep BEFORE DELETE ON photos FOR EACH ROW WHEN (OLD.key = 'photos/b') EXECUTE FUNCTION keep()"""
LIKE_B = (
    "CREATE TABLE likes (photo bigint REFERENCES photos {}); INSERT INTO likes SELECT id FROM photos WHERE key = '{}'"
)
OBSTACLES = {
    "foreign key": (LIKE_B.format("", B), "likes_photo_fkey"),
    "deferred foreign key": (LIKE_B.format("INITIALLY DEFERRED", B), "likes_photo_fkey"),
    "trigger that raises": (KEEP_B.format("RAISE 'not this one'"), "not this one"),
    "trigger that skips": (KEEP_B.format("RETURN NULL"), decisions.ROW_REMAINS),
    "rule": (
        f"CREATE RULE keep AS ON DELETE TO photos WHERE OLD.key = '{B}' DO INSTEAD NOTHING",
        decisions.ROW_REMAINS,
    ),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_a_pending_row_that_cannot_be_deleted_saves_only_its_own_file(place, obstacle):
    statement, reason = OBSTACLES[obstacle]
    others = name_values(9)
    await place.insert(B, *others, state="pending")
    await place.database.owner.execute(statement)

    stopped, *free = await place.decide(B, *others)

    assert stopped.answer is Answer.BUSY
    assert reason in stopped.problem
    assert {each.answer for each in free} == {Answer.FREE}
    assert await place.column("SELECT key FROM photos") == [B]
    assert await place.tombstones() == others
    assert await place.entries() == []


async def test_a_trigger_that_writes_another_free_value_leaves_no_row_dangling(place):
    await place.insert(B, state="pending")
    await place.database.owner.execute(
        KEEP_B.format(f"INSERT INTO avatars (key) VALUES ('{A}'); RETURN OLD")
        + "; ALTER FUNCTION keep SECURITY DEFINER"
    )

    assert await place.answers(A, B) == ["free", "busy"]
    assert await place.column("SELECT key FROM avatars") == []


async def test_a_locked_pending_row_does_not_fail_its_batch(place):
    await place.insert(A, B, C, state="pending")
    await place.run(f"BEGIN; UPDATE photos SET state = 'saved' WHERE key = '{B}'")

    decided = await place.decide(A, B, C)
    assert [(each.answer.value, each.problem) for each in decided] == [("free", ""), ("busy", ""), ("free", "")]

    await place.run("COMMIT")
    assert await place.answers(B) == ["held"]


async def test_pending_rows_that_are_too_slow_together_are_deleted_one_by_one(place, monkeypatch):
    monkeypatch.setattr(decisions, "GROUP_DELETION_MS_MAX", 20)
    await place.insert(A, B, C, state="pending")
    await place.database.owner.execute(KEEP_B.format("PERFORM pg_sleep(0.05); RETURN OLD"))

    assert await place.answers(A, B, C) == ["free"] * 3


async def test_a_pending_row_that_is_too_slow_alone_says_so(place, monkeypatch):
    monkeypatch.setattr(decisions, "STATEMENT_MS_MAX", 20)
    await place.insert(B, state="pending")
    await place.database.owner.execute(KEEP_B.format("PERFORM pg_sleep(60); RETURN OLD"))

    free, stopped = await place.decide(A, B)

    assert (free.answer, stopped.answer) == (Answer.FREE, Answer.BUSY)
    assert "statement timeout" in stopped.problem
    assert "batches_max" not in stopped.problem


async def test_pending_rows_for_which_no_time_is_left_stay_with_their_files(place, monkeypatch):
    monkeypatch.setattr(decisions, "DELETING_S_MAX", 0)
    await place.insert(B, state="pending")

    assert await place.answers(A, B) == ["free", "busy"]
    assert await place.tombstones() == [A]


async def test_a_pending_row_drops_the_values_of_its_other_columns(server):
    tables = f"{TABLES} ALTER TABLE photos ADD thumb text"
    async with open_place(server, tables, columns=["photos.key", "photos.thumb"]) as place:
        await place.run("INSERT INTO photos (key, thumb, state) VALUES ($1, $2, 'pending')", A, B)

        assert await place.answers(A) == ["free"]

        assert await place.entries() == [B]
        assert await place.answers(B) == ["held"]


# -- Doubts ------------------------------------------------------------------------------------------------------------


async def test_nothing_is_committed_once_the_attempt_is_stopped(place):
    await place.insert(A, state="pending")

    with pytest.raises(RowsUnknownError, match="stopped") as raised:
        await place.rows.decide([[A]], place.tables, lambda: False)

    assert not raised.value.may_have_committed
    assert await place.column("SELECT key FROM photos") == [A]
    assert await place.tombstones() == []


async def test_a_failure_after_a_first_transaction_admits_its_commit(place):
    files = [[value] for value in name_values(decisions.LOCKS_MAX + 1)]

    with pytest.raises(RowsUnknownError) as raised:
        await place.rows.decide(files, place.tables, iter([True, False]).__next__)

    assert raised.value.may_have_committed
    assert len(await place.tombstones()) == decisions.LOCKS_MAX


async def test_a_connection_that_is_lost_at_the_commit_may_have_committed(place, monkeypatch):
    async def end_sessions():
        async with place.database.connect(USER) as admin:
            sessions = "FROM pg_stat_activity WHERE application_name = 'garbagetruck'"
            await admin.execute(f"SELECT pg_terminate_backend(pid) {sessions}")
            await eventually(lambda: admin.fetchval(f"SELECT count(*) = 0 {sessions}"))

    after_step(monkeypatch, ValueQueries, "finish_taken_entries", end_sessions)

    with pytest.raises(RowsUnknownError) as raised:
        await place.decide(A)

    assert raised.value.may_have_committed
    assert PASSWORD not in str(raised.value)


async def test_a_table_that_was_created_again_gets_no_decision_from_an_earlier_look(place):
    await place.database.owner.execute("DROP TABLE avatars; CREATE TABLE avatars (key text)")
    await place.database.owner.execute(place.database.migration)

    assert await place.rows.identify_tables() != place.tables
    for call in (lambda: place.decide(A), lambda: place.rows.ask([[A]], place.tables), place.take):
        with pytest.raises(RowsUnknownError, match="created again"):
            await call()


async def test_no_method_answers_while_a_trigger_is_disabled(place):
    await place.drop(*name_values(11))
    token = (await place.rows.find_excess()).token
    await place.database.owner.execute("ALTER TABLE avatars DISABLE TRIGGER USER")
    rows = place.rows

    for call in (
        rows.identify_tables,
        lambda: rows.look_up([A]),
        lambda: rows.sample(1),
        lambda: rows.ask([[A]], place.tables),
        lambda: place.decide(A),
        rows.review,
        place.take,
        rows.find_excess,
        lambda: rows.approve(token),
    ):
        with pytest.raises(RowsUnknownError, match="is disabled"):
            await call()


async def test_another_database_gets_no_decision(place):
    place.handler._connections.database_id = "1/2"

    with pytest.raises(RowsUnknownError, match="no longer the server of the database"):
        await place.decide(A)


async def test_calls_finish_or_fail_cleanly_when_their_handler_stops(place, monkeypatch):
    stops = []

    async def stop():
        stops.append(asyncio.create_task(place.handler.stop()))

    after_step(monkeypatch, ValueQueries, "try_locks", stop)
    calls = [place.decide(A), place.decide(B), *(place.rows.identify_tables() for _ in range(12))]
    first, second, *others = await asyncio.gather(*calls, return_exceptions=True)
    await asyncio.gather(*stops)

    assert [each.answer for each in first] == [Answer.FREE]
    assert isinstance(second, RowsUnknownError)
    assert "not running" in str(second)
    assert all(isinstance(each, str | RowsUnknownError) for each in others)


async def test_a_sample_has_only_values_that_hold_a_file_from_every_column(place):
    await place.insert(*name_values(50), "defaults/x", "", None)
    await place.insert(B, state="pending")
    await place.run(INSERT, A)
    await place.run(INSERT, A)

    assert sorted(await place.rows.sample(100)) == sorted([A, *name_values(50)])
    few = await place.rows.sample(5)
    assert len(few) == 5
    assert A in few
