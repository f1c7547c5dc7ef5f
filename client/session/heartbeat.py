"""Decides when a session's heartbeats are due, and when they stop. `Registration.renew` is one heartbeat."""

import asyncio
from random import Random

from garbagetruck.client.connection import CallBackoff
from garbagetruck.client.errors import GarbageTruckError, SessionEnded, SessionNotFound
from garbagetruck.client.lease import CLOCK_CHECK_S_MAX
from garbagetruck.client.logs import logger_of
from garbagetruck.client.session.registration import Registration
from garbagetruck.client.session.state import SessionState, Step
from garbagetruck.client.session.stream import HEARTBEAT_S_MAX

BEAT_SHARE_MIN = 0.28
BEAT_SHARE_MAX = 1 / 3
"""Heartbeats are a random share of the TTL apart, between these two. That leaves time for two more tries."""
RETRY_SHARE_MAX = 0.1
"""A failed heartbeat is repeated within this share of the TTL, so that it reaches a recovered cluster in time."""

logger = logger_of("session")


async def keep_alive(state: SessionState, registration: Registration, random: Random) -> None:
    """Renew the session until it has ended, until nothing needs it any more, or until this is cancelled."""
    try:
        while state.needs_heartbeat():
            await _pause(state, random)
            await _beat(state, registration, random)
    except (SessionEnded, SessionNotFound) as error:
        state.lose(error.message)
    finally:
        state.take(Step.HEARTBEAT_STOPS)
        if not state.lost.is_given_back:  # also after a bug: holders must learn that nothing renews their leases
            state.lose("its heartbeat has stopped")
        await registration.stream.close()


async def _pause(state: SessionState, random: Random) -> None:
    """Sleep until the next heartbeat is due."""
    paced_s = min(state.ttl, HEARTBEAT_S_MAX / BEAT_SHARE_MAX) if state.resumes else state.ttl
    due_s = state.ttl - paced_s * random.uniform(BEAT_SHARE_MIN, BEAT_SHARE_MAX)
    while (early_s := state.heartbeat_deadline.remaining_s - due_s) > 0:  # noqa: ASYNC110 - timers ignore a suspend
        await asyncio.sleep(min(early_s, CLOCK_CHECK_S_MAX))


async def _beat(state: SessionState, registration: Registration, random: Random) -> None:
    """Retry the renewal until it succeeds or is not needed any more. Raises if the session has ended."""
    backoff = CallBackoff(random)
    logged: set[str] = set()
    while state.needs_heartbeat():
        try:
            await registration.renew(registration.call_s())
        except (SessionEnded, SessionNotFound):
            raise
        except GarbageTruckError as error:
            registration.stream.reopen()
            if error.reason not in logged:  # an outage may last for hours
                logged.add(error.reason)
                logger.warning("session %s: heartbeat failed: %s", registration.session_id, error.message)
            await asyncio.sleep(min(backoff.next_delay_s(error.retry_after_s), state.ttl * RETRY_SHARE_MAX))
        else:
            if logged:
                logger.info("session %s: heartbeats get through again", registration.session_id)
            return
