"""The typed settings of each handler, and the strict reading of its options.

Invariants: an unknown option is an error. An error names handler and option, and gives a remedy. It repeats no value,
since any value may be a secret.

Must not know: TOML, environment variables and flags, which `cluster.config` reads and checks against the bounds here.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

import msgspec

from garbagetruck.base.durations import DurationError, format_duration, parse_duration_ms
from garbagetruck.base.problems import ProblemError
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.secret import Secret, reveal, secrets_in

SLOTS_MAX = 1_000
ATTEMPT_TIMEOUT_MS_MIN = 100
ATTEMPT_TIMEOUT_MS_MAX = 600_000
TIMEOUT_MS_MIN = 10
TIMEOUT_MS_MAX = 600_000
ATTEMPTS_MAX = 1_000
RATE_ATTEMPTS_MAX = 1_000_000
BURST_MAX = 100_000
EMBARGO_MS = 20 * 60_000
"""Linux retransmits a connection's unacknowledged data for about 16 minutes."""
UNFENCED = "unfenced: "
"""Begins the identity of a target that a late call would not spare, although its handler `fences` as a rule."""

_PATH = re.compile(r"(?P<problem>.*?)(?: - at `\$\.?(?P<path>[^`]*)`)?", re.DOTALL)

OptionsT = TypeVar("OptionsT", bound=msgspec.Struct)


class HandlerSettingsError(ProblemError, ValueError):
    """A handler cannot be made from its settings. `option` is the key at fault, "" when it is the handler itself."""

    def __init__(self, handler: str, option: str, problem: str, remedy: str) -> None:
        self.key = f"handlers.{handler}.{option}" if option else f"handlers.{handler}"
        super().__init__(problem, remedy, prefix=f"{self.key}: ")
        self.handler = handler
        self.option = option


@dataclass(frozen=True, slots=True)
class Rate:
    """A number of attempts per period."""

    attempts: int
    period_ms: int
    burst: int
    """How many may begin at once after a quiet time."""

    @property
    def apart_ns(self) -> int:
        """The interval between evenly spaced attempts."""
        return max(1, self.period_ms * NS_PER_MS // self.attempts)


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
    embargo_after_success: bool = True
    """If False, only attempts that failed or gave no answer leave an embargo."""

    def revealed(self) -> dict[str, object]:
        """The options with secrets in the clear: for the handler alone, never for a log."""
        return _Revealed(self.options)

    def secret_files(self) -> tuple[str, ...]:
        """The files that the secrets among the options come from."""
        return tuple(str(each.file) for each in secrets_in(self.options) if each.file is not None)


class _Revealed(dict[str, object]):
    """Options whose values are plain, and which still know which of them were secrets."""

    def __init__(self, hidden: Mapping[str, object]) -> None:
        super().__init__({key: reveal(value) for key, value in hidden.items()})
        self.hidden = hidden


def secret_at(options: Mapping[str, object], *keys: str) -> Secret | None:
    """The value at these keys, among the options that a factory got, if it came from a file or a variable."""
    value: object = options.hidden if isinstance(options, _Revealed) else None
    for key in keys:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value if isinstance(value, Secret) else None


def refuse_empty_secret(handler: str, options: Mapping[str, object], *keys: str) -> None:
    """For an option that turns a protection on: an empty file or variable must not turn it off unnoticed."""
    if (secret := secret_at(options, *keys)) is not None and not secret.value:
        remedy = "fill it, or leave the option out to do without it"
        raise HandlerSettingsError(handler, ".".join(keys), "its file or variable is empty", remedy)


def store_options(**values: object) -> str:
    """The text for `Store.options`. Empty values are left out, so that a later version can add an option."""
    return json.dumps({name: value for name, value in values.items() if value}, sort_keys=True)


def read_options(handler: str, options: Mapping[str, object], into: type[OptionsT]) -> OptionsT:
    """Read a handler's options into its own record, strictly. Raises `HandlerSettingsError`."""
    try:
        return msgspec.convert(dict(options), into)
    except msgspec.ValidationError as error:
        match = _PATH.fullmatch(str(error))
        assert match is not None, "the expression takes any text"
        known = ", ".join(each.encode_name for each in msgspec.structs.fields(into))
        raise HandlerSettingsError(
            handler, match["path"] or "", match["problem"], f"its options are {known}: see docs/operations/handlers.md"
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
