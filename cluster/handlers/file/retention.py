"""Decides how long a root's trash keeps what is removed, and below which free space it gives way."""

import contextlib
from dataclasses import dataclass

from garbagetruck.base.durations import DurationError, parse_duration_ms
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.handlers.file.floor import Floor, parse_free_space_minimum
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, read_duration_ms

TRASH_MS_MIN = 1_000
TRASH_MS_MAX = 3_650 * DAY_MS
TRASH_MS_DEFAULT = 7 * DAY_MS
FREE_SPACE_MIN_DEFAULT = "5%"


@dataclass(frozen=True, slots=True)
class Retention:
    """The settings of one root's trash."""

    period_ms: int
    """How long new entries stay in the trash, or 0 if files are deleted for good."""
    floor: Floor | None

    @property
    def has_trash(self) -> bool:
        return self.period_ms > 0


def read_retention(handler: str, trash: str, free_space_min: str, *, is_trial: bool) -> Retention:
    """Parse the options `trash` and `free_space_min`, which are empty if not set. Raises `HandlerSettingsError`.

    The default trash has a floor, because nobody has planned room for it. A period that an operator has chosen is only
    shortened by a floor that the operator has chosen, too. The root of a trial cluster has no trash by default.
    """
    if not trash and is_trial:
        trash = "0s"
    if not trash and not free_space_min:
        free_space_min = FREE_SPACE_MIN_DEFAULT
    try:
        floor = parse_free_space_minimum(free_space_min)
    except ValueError as error:
        raise HandlerSettingsError(handler, "free_space_min", "is not a size or a percentage", str(error)) from None
    return Retention(read_trash_ms(handler, trash), floor)


def read_trash_ms(handler: str, written: str) -> int:
    """Parse the option `trash`, and return 0 if there is no trash. Raises `HandlerSettingsError`."""
    if not written:
        return TRASH_MS_DEFAULT
    with contextlib.suppress(DurationError):
        if parse_duration_ms(written) == 0:
            return 0
    return read_duration_ms(handler, "trash", written, TRASH_MS_MIN, TRASH_MS_MAX)
