"""Asks the user to confirm a change, and shows the cluster's forecast of what it will delete."""

from contextlib import suppress

from garbagetruck.base.forecasts import UNKNOWN, Change, Forecast
from garbagetruck.base.printing import printable
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.output.render import print_note
from garbagetruck.client import Truck
from garbagetruck.client.errors import GarbageTruckError

NAMES_SHOWN_MAX = 20


def confirm_change(invocation: Invocation, danger: str, change: Change, *, warns: bool = False) -> None:
    """Print the forecast, and ask. With --yes nothing is printed, unless the command `warns` of its danger."""
    if warns or not invocation.yes:
        print_forecast(fetch_forecast(invocation, change))
    if warns:
        invocation.confirm_or_warn(danger)
    else:
        invocation.confirm(danger)


def fetch_forecast(invocation: Invocation, change: Change) -> Forecast:
    """Ask the cluster what will be deleted after the change."""

    async def fetch(truck: Truck) -> Forecast:
        with suppress(GarbageTruckError):  # The command must work without a forecast, and reports its own errors.
            return await truck.cleanups.forecast(change)
        return UNKNOWN

    return run_with_client(invocation, fetch)


def print_forecast(forecast: Forecast) -> None:
    """Print the forecast's sentences, with the first names below the total."""
    total, *details = forecast.sentences
    names = [*forecast.resources[:NAMES_SHOWN_MAX], *forecast.files[:NAMES_SHOWN_MAX]]
    print_note(printable(total))
    for name in names:
        print_note(f"  {printable(name)}")
    if forecast.deletions > len(names):
        print_note(f"  and {forecast.deletions - len(names):,} more")
    for sentence in details:
        print_note(printable(sentence))
