"""What `up` says of the places in its handlers: the result of each one's first survey, or what prevents that."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from garbagetruck.base.place_wording import merge_declarations
from garbagetruck.base.units import MS_PER_S
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.places import format_place
from garbagetruck.client import GarbageTruckError, HandlerPlace, connect

LOOK_EVERY_S_MIN = 0.25
LOOK_EVERY_S_MAX = 5.0
PATIENCE_S = 3.0
"""For how long a place may wait for its survey before `up` says why. A new place is blocked for a moment."""


async def tell_of_first_surveys(endpoints: str, say: Callable[[str], None], *, since_s: float) -> None:
    """Describe each place once it has been surveyed after the Unix time `since_s`, and return when all have been."""
    told: dict[str, tuple[bool, str]] = {}
    began_s = time.monotonic()
    async with connect(endpoints, fail_fast=False) as truck:
        while True:
            waited_s = time.monotonic() - began_s
            with suppress(GarbageTruckError):  # `up` reports a node that is down
                places = merge_declarations((await truck.status()).places)
                for each in places:
                    news = _is_surveyed(each, since_s), each.blocked_because
                    if told.get(each.location) != news and (news[0] or waited_s > PATIENCE_S):
                        told[each.location] = news
                        say(_describe(each))
                if all(_is_surveyed(each, since_s) for each in places):
                    break
            await asyncio.sleep(min(max(waited_s / 10, LOOK_EVERY_S_MIN), LOOK_EVERY_S_MAX))
    if places:
        invocation = Invocation(endpoints=endpoints)
        status = format_inline_command(invocation, "status")
        explain = format_inline_command(invocation, "resource explain", "FILE")
        say(f"{status} shows the latest survey.\n    {explain} says why a file stays, or when it goes.")


def _is_surveyed(place: HandlerPlace, since_s: float) -> bool:
    return place.survey is not None and place.survey.ended_wall_ms >= since_s * MS_PER_S


def _describe(place: HandlerPlace) -> str:
    reasons = [f"  {place.blocked_because}"] if place.blocked_because else []
    return "\n    ".join([*format_place(place), *reasons])
