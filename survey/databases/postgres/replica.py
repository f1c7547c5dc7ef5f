"""Waits until a standby has replayed all that its primary had committed, without asking the primary.

Having replayed all that it has received proves nothing, because the standby may be cut off. There are two proofs that
need no right:

- It has replayed a commit that is later than the call. This trusts that the clocks of both servers agree.
- The primary is idle. The receiver has had nothing new for longer than `wal_receiver_timeout`, after which it would
  have given up if the primary had not answered.

A logical replica gives no such proof. It counts if its subscriptions are running, and have copied all their tables.
"""

import asyncio
from dataclasses import dataclass

from garbagetruck.survey.databases.postgres.catalog import quote
from garbagetruck.survey.databases.postgres.server import FOR_OWN_STATEMENTS, Server
from garbagetruck.survey.errors import Failure, SurveyError

WAIT_S_MAX = 150.0
"""This allows for two silences of the default `wal_receiver_timeout`, since even an idle primary writes at times."""
POLL_S = 0.1
TIMEOUT_MARGIN_S = 1.0

_PROGRESS = """SELECT date_part('epoch', clock_timestamp()),
    coalesce(date_part('epoch', pg_last_xact_replay_timestamp()), 0),
    coalesce(pg_last_wal_receive_lsn() - '0/0', 0)::numeric,
    coalesce(pg_last_wal_replay_lsn() - '0/0', 0)::numeric,
    (SELECT pid FROM pg_stat_wal_receiver),
    (SELECT setting::float8 / 1000 FROM pg_settings WHERE name = 'wal_receiver_timeout'),
    pg_is_wal_replay_paused()"""
# PostgreSQL 13 hides a subscription's oid, so this goes by its name, which one in another database may have, too.
_STALLED_SUBSCRIPTION = """SELECT subname FROM pg_subscription
    WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database()) AND (NOT subenabled OR subname IN (
        SELECT subname FROM pg_stat_subscription GROUP BY subid, subname
        HAVING count(received_lsn) FILTER (WHERE relid IS NULL) = 0
            OR subid IN (SELECT srsubid FROM pg_subscription_rel WHERE srsubstate NOT IN ('s', 'r'))))"""


@dataclass(frozen=True, slots=True)
class _Progress:
    now_s: float
    last_commit_s: float
    received: int
    replayed: int
    receiver: int | None
    """The process that is connected to the primary."""
    receiver_timeout_s: float
    is_paused: bool


async def wait_for_replay(server: Server) -> None:
    """Return at once on a primary. Raise `SurveyError` if a standby is paused, or gives no proof in time."""
    now_s = asyncio.get_running_loop().time
    begun_s = quiet_since_s = now_s()
    first = before = progress = await _read_progress(server)
    while progress:
        assert first
        assert before
        if progress.is_paused:
            problem = f"{server.title} is a replica whose replay is paused"
            raise SurveyError(Failure.REFUSED, problem, "run SELECT pg_wal_replay_resume(), or name the primary")
        if (progress.receiver, progress.received) != (before.receiver, before.received):
            quiet_since_s = now_s()
        if _has_later_commit(first, progress) or _has_idle_primary(progress, quiet_s=now_s() - quiet_since_s):
            return
        if now_s() - begun_s > WAIT_S_MAX:
            reason = "has not caught up with" if progress.receiver else "is not connected to"
            problem = f"{server.title} is a replica that {reason} its primary, after {WAIT_S_MAX:.0f} s"
            raise SurveyError(Failure.REFUSED, problem, "check the replication, or name the primary in the address")
        await asyncio.sleep(POLL_S)
        before, progress = progress, await _read_progress(server)


async def check_subscriptions(server: Server) -> None:
    """Raise `SurveyError` if the database is a logical replica that is known to lack rows."""
    async with server.transaction(FOR_OWN_STATEMENTS) as connection:
        name = await connection.fetchval(_STALLED_SUBSCRIPTION)
    if name:
        problem = f"the subscription {quote(name)} of {server.title} is disabled, not connected or still copying"
        remedy = "get it running, drop it if it is no longer needed, or name the publisher in the address"
        raise SurveyError(Failure.REFUSED, problem, remedy)


def _has_later_commit(first: _Progress, progress: _Progress) -> bool:
    is_later = progress.last_commit_s > max(first.now_s, first.last_commit_s)
    return is_later and progress.replayed >= first.received


def _has_idle_primary(progress: _Progress, *, quiet_s: float) -> bool:
    has_heard_primary = bool(progress.receiver) and 0 < progress.receiver_timeout_s < quiet_s - TIMEOUT_MARGIN_S
    return has_heard_primary and progress.replayed >= progress.received


async def _read_progress(server: Server) -> _Progress | None:
    """Return None if the server is no standby."""
    async with server.transaction(FOR_OWN_STATEMENTS) as connection:
        row = await connection.fetchrow(f"{_PROGRESS} WHERE pg_is_in_recovery()")
    return _Progress(*row) if row else None
