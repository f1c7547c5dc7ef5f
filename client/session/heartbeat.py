"""Schedules a session's heartbeats, and decides when they stop. Each heartbeat is one call of `Registration.renew`."""

import asyncio
from random import Random

from garbagetruck.client.connection.connection import CallBackoff
from garbagetruck.client.errors import GarbageTruckError, SessionEnded, SessionNotFound
from garbagetruck.client.lease import CLOCK_CHECK_S_MAX
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.session.registration import Registration
from garbagetruck.client.session.state import Phase, SessionState, Step
from garbagetruck.client.session.stream import HEARTBEAT_S_MAX

BEAT_SHARE_MIN = 0.28
"""The shortest interval between heartbeats, as a fraction of the TTL. Each interval is chosen at random.

If the `resume` option is set, the TTL in this calculation is capped, so that no interval exceeds `HEARTBEAT_S_MAX`.
"""
BEAT_SHARE_MAX = 1 / 3
"""The longest interval between heartbeats, as a fraction of the TTL.

This leaves time for two more heartbeats before the session expires.
"""
RETRY_SHARE_MAX = 0.1
"""The longest delay before a failed heartbeat is retried, as a fraction of the TTL.

The delay is short so that the heartbeat reaches a recovered cluster in time.
"""

logger = get_client_logger("session")


async def keep_alive(state: SessionState, registration: Registration, random: Random) -> None:
    """Renew the session periodically until it ends, no longer needs heartbeats, or this task is cancelled."""
    try:
        while state.needs_heartbeat():
            await _sleep_until_due(state, random)
            await _renew_with_retries(state, registration, random)
    except (SessionEnded, SessionNotFound) as error:
        state.mark_lost(error.message)
    finally:
        state.advance_phase(Step.HEARTBEAT_STOPS)
        # This also runs after an unexpected error, because the program must learn that nothing renews its leases.
        if not state.lost.is_given_back and state.phase is not Phase.PAUSED:
            state.mark_lost("its heartbeat has stopped")
        await registration.stream.close()


async def _sleep_until_due(state: SessionState, random: Random) -> None:
    """Sleep until the next heartbeat is due."""
    period_s = state.ttl
    if state.resumes:
        period_s = min(state.ttl, HEARTBEAT_S_MAX / BEAT_SHARE_MAX)
    interval_s = period_s * random.uniform(BEAT_SHARE_MIN, BEAT_SHARE_MAX)
    remaining_when_due_s = state.ttl - interval_s
    # The sleep is split into short steps, because the loop's timers do not count the time of a system suspend.
    while (wait_s := state.heartbeat_deadline.remaining_s - remaining_when_due_s) > 0:  # noqa: ASYNC110
        await asyncio.sleep(min(wait_s, CLOCK_CHECK_S_MAX))


async def _renew_with_retries(state: SessionState, registration: Registration, random: Random) -> None:
    """Retry the renewal until it succeeds or is no longer needed.

    Raises `SessionEnded` or `SessionNotFound` if the session has ended.
    """
    backoff = CallBackoff(random)
    logged_reasons: set[str] = set()
    while state.needs_heartbeat():
        try:
            await registration.renew(registration.call_timeout_s())
        except SessionEnded, SessionNotFound:
            raise
        except GarbageTruckError as error:
            registration.stream.reopen_after_failure()
            if error.reason not in logged_reasons:  # An outage may last for hours, so each reason is logged once.
                logged_reasons.add(error.reason)
                logger.warning("session %s: heartbeat failed: %s", registration.session_id, error.message)
            await asyncio.sleep(min(backoff.next_delay_s(error.retry_after_s), state.ttl * RETRY_SHARE_MAX))
        else:
            if logged_reasons:
                logger.info("session %s: heartbeats are succeeding again", registration.session_id)
            return
