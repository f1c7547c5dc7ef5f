"""Declares each setting of a namespace once.

The machine's validation, the API's translation in the node and in the client, the flags and columns of `namespace`, and
the console all follow from `SETTINGS`. Stored records, the API's messages and the clients' records spell their fields
out, and `tests/architecture/test_namespace_settings.py` says which of them lacks a setting.

A released setting's name and bounds are fixed, because the machine validates the log again when it replays it.
"""

from dataclasses import dataclass
from enum import Enum, auto

from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS

QUOTA_MAX = 100_000_000
GRACE_MS_MAX = 365 * DAY_MS
BRAKE_HOLDERS_MAX = 1_000_000

SECTIONS = ("limits", "cleanup", "brake")
"""The groups of settings, in their stored order. Each is a field of a namespace in the machine, API and client."""


class Unit(Enum):
    """What a setting's value is."""

    COUNT = auto()
    MILLISECONDS = auto()
    SHARE = auto()
    """A fraction above 0 and below 1."""
    SWITCH = auto()
    """On or off."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """One setting of a namespace."""

    name: str
    """The section and the field, as the API and its refusals name them: `cleanup.grace_ms_min`."""
    unit: Unit
    bounds: tuple[int, int] | None = None
    """The lowest and the highest value of a count or a duration."""
    default: float | None
    """What a new namespace has. None means that the setting has no effect until it is set.

    The grace is the exception: a new namespace gets that of the namespace `default`.
    """
    flag: str
    help: str
    has_column: bool = False
    """Whether `-o wide` ends with a column for the setting."""
    stored_as: str = ""
    """The setting's field in the machine's `Namespace` and `SetNamespace`. Every new setting needs one.

    It is empty for the first settings, which are stored in their sections. The format of a section cannot grow.
    """

    @property
    def section(self) -> str:
        return self.name.partition(".")[0]

    @property
    def field(self) -> str:
        return self.name.partition(".")[2]

    @property
    def title(self) -> str:
        """The setting's name for people, which is its flag in words: `silence wait`."""
        return self.flag.removeprefix("--").replace("-", " ")


SETTINGS = (
    Setting(
        name="limits.leases_max",
        unit=Unit.COUNT,
        bounds=(0, QUOTA_MAX),
        default=2_000_000,
        flag="--leases-max",
        help="Maximum number of leases in the namespace.",
    ),
    Setting(
        name="limits.leases_per_holder_max",
        unit=Unit.COUNT,
        bounds=(0, QUOTA_MAX),
        default=1_000_000,
        flag="--leases-per-holder-max",
        help="Maximum number of leases per holder.",
    ),
    Setting(
        name="limits.resources_max",
        unit=Unit.COUNT,
        bounds=(0, QUOTA_MAX),
        default=2_000_000,
        flag="--resources-max",
        help="Maximum number of resources in the namespace.",
    ),
    Setting(
        name="limits.sessions_max",
        unit=Unit.COUNT,
        bounds=(0, QUOTA_MAX),
        default=200_000,
        flag="--sessions-max",
        help="Maximum number of sessions in the namespace.",
    ),
    Setting(
        name="cleanup.grace_ms_min",
        unit=Unit.MILLISECONDS,
        bounds=(0, GRACE_MS_MAX),
        default=2_000,
        flag="--grace-min",
        help="The minimum grace, also for existing orphans.",
    ),
    Setting(
        name="cleanup.silence_wait_ms",
        unit=Unit.MILLISECONDS,
        bounds=(0, GRACE_MS_MAX),
        default=HOUR_MS,
        flag="--silence-wait",
        help="How long to wait for a silent holder; 0 is off.",
        has_column=True,
        stored_as="silence_wait_ms",
    ),
    Setting(
        name="cleanup.scratch_grace_ms",
        unit=Unit.MILLISECONDS,
        bounds=(0, GRACE_MS_MAX),
        default=None,
        flag="--scratch-grace",
        help="A shorter grace for temporary files that were released and never shared.",
        has_column=True,
        stored_as="scratch_grace_ms",
    ),
    Setting(
        name="cleanup.attempts_max",
        unit=Unit.COUNT,
        bounds=(1, 1_000),
        default=100,
        flag="--attempts-max",
        help="Failed attempts before a cleanup is given up.",
    ),
    Setting(
        name="cleanup.retry_delay_ms_min",
        unit=Unit.MILLISECONDS,
        bounds=(10, DAY_MS),
        default=1_000,
        flag="--retry-delay-min",
        help="Delay before the first retry; it then doubles.",
    ),
    Setting(
        name="cleanup.retry_delay_ms_max",
        unit=Unit.MILLISECONDS,
        bounds=(10, 7 * DAY_MS),
        default=5 * MINUTE_MS,
        flag="--retry-delay-max",
        help="Longest delay between attempts.",
    ),
    Setting(
        name="brake.enabled",
        unit=Unit.SWITCH,
        default=True,
        flag="--brake",
        help="Stop cleanups when many holders go silent at once.",
    ),
    Setting(
        name="brake.holders_min",
        unit=Unit.COUNT,
        bounds=(1, BRAKE_HOLDERS_MAX),
        default=3,
        flag="--brake-holders-min",
        help="At least this many holders must be silent.",
    ),
    Setting(
        name="brake.share",
        unit=Unit.SHARE,
        default=0.5,
        flag="--brake-share",
        help="More than this share of all holders must be silent, as in 0.5.",
    ),
    Setting(
        name="brake.window_ms",
        unit=Unit.MILLISECONDS,
        bounds=(1_000, DAY_MS),
        default=MINUTE_MS,
        flag="--brake-window",
        help="The holders must go silent within this time.",
    ),
    Setting(
        name="brake.wait_ms_max",
        unit=Unit.MILLISECONDS,
        bounds=(1_000, GRACE_MS_MAX),
        default=DAY_MS,
        flag="--brake-wait-max",
        help="How long the brake waits for the holders.",
        stored_as="brake_wait_ms_max",
    ),
)
"""All settings, in the order of `namespace set --help`."""

APPENDED_SETTINGS = tuple(each for each in SETTINGS if each.stored_as)
"""The settings that were added after the first ones."""
