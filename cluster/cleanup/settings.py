"""The typed settings of the executor and of each handler, and the strict reading of a handler's options.

Invariants: an unknown option is an error. An error names handler and option, and gives a remedy. It repeats no value,
since any value may be a secret.

Must not know: TOML, environment variables and flags, which `cluster.node` reads and checks against the bounds here.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

import msgspec

from garbagetruck.base.durations import DurationError, format_duration, parse_duration_ms
from garbagetruck.cluster.cleanup.scheduling import Rate
from garbagetruck.cluster.machine.model import Bounds
from garbagetruck.cluster.secret import reveal, secrets_in

SLOTS_MAX = 1_000
BATCH_MAX = 256
"""Cleanups in one proposal. The commit queue would cut a larger one in parts."""
ATTEMPT_TIMEOUT_MS_MIN = 100
ATTEMPT_TIMEOUT_MS_MAX = 600_000
TIMEOUT_MS_MIN = 10
TIMEOUT_MS_MAX = 600_000
MARGIN_MS = 1_000
"""A claim lasts this much longer than its attempt."""
assert Bounds().claim_ms_max >= ATTEMPT_TIMEOUT_MS_MAX + MARGIN_MS, "the machine grants the longest claim"
ATTEMPTS_MAX = 1_000
EMBARGO_MS = 20 * 60_000
"""Linux retransmits a connection's unacknowledged data for about 16 minutes."""

_PATH = re.compile(r"(?P<problem>.*?)(?: - at `\$\.?(?P<path>[^`]*)`)?", re.DOTALL)

OptionsT = TypeVar("OptionsT", bound=msgspec.Struct)


class HandlerSettingsError(ValueError):
    """A handler cannot be made from its settings. `option` is the key at fault, "" when it is the handler itself."""

    def __init__(self, handler: str, option: str, problem: str, remedy: str) -> None:
        super().__init__(f"handlers.{handler}{'.' if option else ''}{option}: {problem}; {remedy}")
        self.handler = handler
        self.option = option
        self.problem = problem
        self.remedy = remedy


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerSettings:
    """One handler as the operator registered it."""

    name: str
    """What clients call it."""
    kind: str
    """A built-in kind, or the name of an entry point."""
    options: Mapping[str, object]
    """The handler's own options. Each secret among them is a `Secret`."""
    read_again: Callable[[], Mapping[str, object]] | None = field(default=None, compare=False, repr=False)
    """Returns `options` with the secrets read anew from their sources. Blocks. Raises `HandlerSettingsError`."""
    slots_max: int | None = None
    """Attempts of this handler at once; None: an equal share of the executor's slots."""
    attempt_timeout_ms: int | None = None
    """How long one attempt may take; None: the executor's."""
    attempts_max: int | None = None
    """Failed attempts before a dead letter. The namespace's limit applies if it is lower, or if this is None."""
    rate: Rate | None = None
    """How often attempts may begin, on the node that leads; None: whenever there is a slot."""
    embargo_ms: int | None = None
    """How long name and target stay blocked after a claim's deadline.

    None: `EMBARGO_MS` if the handler cannot fence, else 0.
    """

    def revealed(self) -> dict[str, object]:
        """The options with secrets in the clear: for the handler alone, never for a log."""
        return {key: reveal(value) for key, value in self.options.items()}

    def secret_files(self) -> tuple[str, ...]:
        """The files that the secrets among the options come from."""
        return tuple(str(each.file) for each in secrets_in(self.options) if each.file is not None)


@dataclass(frozen=True, slots=True, kw_only=True)
class BreakerSettings:
    """When a handler's breaker opens, and how long it waits between trials."""

    failures_min: int = 10
    """The breaker opens only after this many failures within the window; 0: it never opens."""
    share: float = 0.5
    """The failures must also exceed this share of the attempts in the window."""
    window_ms: int = 60_000
    pause_ms: int = 5_000
    """From its opening to the first trial, in cluster time; twice as long after each trial that fails."""
    pause_ms_max: int = 300_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutorSettings:
    """Bounds of the executor. Claims beyond a bound are not proposed; what is due waits its turn."""

    slots_max: int = 64
    """Attempts at once, over all handlers."""
    file_attempts_max: int = 0
    """A `file` handler without a bound of its own may run this many while they are quick, whatever `slots_max` is."""
    attempt_timeout_ms: int = 30_000
    """How long an attempt may take, from the proposal of its claim, unless its handler has its own."""
    observe_timeout_ms: int = 10_000
    """How long a target may take to be observed, before its claim is proposed."""
    rest_ms: int = 250
    """How long a cleanup is left alone after its claim was refused or lost."""
    resting_max: int = 1_000
    """With this many resting cleanups nothing is started, since the cluster evidently grants no claims."""
    idle_pause_ms: int = 50
    """The pause before waiting for work again, when none of the waiting cleanups could be started."""
    report_retry_ms_min: int = 50
    report_retry_ms_max: int = 1_000
    breaker: BreakerSettings = BreakerSettings()
    cancel_ms_max: int = 5_000
    """How long cancelled attempts may take to stop, before they are left behind with an error in the log."""


def read_options(handler: str, options: Mapping[str, object], into: type[OptionsT]) -> OptionsT:
    """Read a handler's options into its own record, strictly. Raises `HandlerSettingsError`."""
    try:
        return msgspec.convert(dict(options), into)
    except msgspec.ValidationError as error:
        match = _PATH.fullmatch(str(error))
        assert match is not None, "the expression takes any text"
        known = ", ".join(each.encode_name for each in msgspec.structs.fields(into))
        raise HandlerSettingsError(
            handler, match["path"] or "", match["problem"], f"its options are {known}: see docs/handlers.md"
        ) from None


def read_duration_ms(
    handler: str, option: str, written: str, least_ms: int = TIMEOUT_MS_MIN, most_ms: int = TIMEOUT_MS_MAX
) -> int:
    """Read a duration within bounds, by default those of a network timeout. Raises `HandlerSettingsError`."""
    try:
        duration_ms = parse_duration_ms(written)
    except DurationError as error:
        raise HandlerSettingsError(handler, option, str(error), "write a duration, as in 5s") from None
    if not least_ms <= duration_ms <= most_ms:
        remedy = f"write a duration from {format_duration(least_ms)} to {format_duration(most_ms)}"
        raise HandlerSettingsError(handler, option, "is out of bounds", remedy)
    return duration_ms
