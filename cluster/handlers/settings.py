"""The typed settings of each handler, and strict parsing of handler options.

Invariants: an unknown option is an error. Each error names the handler and the option, and gives a remedy. An error
must not quote a credential. It may quote another value, such as a duration or an invalid choice.

This module does not deal with TOML, environment variables or flags. `cluster.config` reads those, and checks them
against the bounds that are defined here.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import msgspec

from garbagetruck.base.durations import DurationError, format_duration, parse_duration_ms
from garbagetruck.base.problems import ProblemError
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.secret import Secret, iter_secrets, reveal

SLOTS_MAX = 1_000
ATTEMPT_TIMEOUT_MS_MIN = 100
ATTEMPT_TIMEOUT_MS_MAX = 600_000
TIMEOUT_MS_MIN = 10
TIMEOUT_MS_MAX = 600_000
ATTEMPTS_MAX = 1_000
RATE_ATTEMPTS_MAX = 1_000_000
BURST_MAX = 100_000
EMBARGO_MS = 20 * 60_000
"""The default embargo: how long a name stays blocked after a deletion by a handler that cannot fence.

It has to outlast a delayed request, and Linux retransmits unacknowledged TCP data for about 16 minutes.
"""
UNFENCED = "unfenced: "
"""A prefix that marks one target as an exception, for a handler that normally fences (`fences` returns True).

The handler's `observe` method returns an identity, a string that changes when the target is replaced. It adds this
prefix to the identity if a delayed deletion could remove a re-created target.
"""
SECRET_IS_INLINE = "a secret must not be written in the configuration itself"  # noqa: S105 - a message
WRITE_SECRET_ELSEWHERE = 'write { file = "/run/secrets/NAME" } or { env = "NAME" }'  # noqa: S105 - a message

_PATH = re.compile(r"(?P<problem>.*?)(?: - at `\$\.?(?P<path>[^`]*)`)?", re.DOTALL)


class HandlerSettingsError(ProblemError, ValueError):
    """Raised when a handler's settings are invalid. `option` is the invalid key, or "" for the handler as a whole."""

    def __init__(self, handler: str, option: str, problem: str, remedy: str) -> None:
        self.key = f"handlers.{handler}.{option}" if option else f"handlers.{handler}"
        super().__init__(problem, remedy, prefix=f"{self.key}: ")
        self.handler = handler
        self.option = option


@dataclass(frozen=True, slots=True)
class Rate:
    """A rate limit for a handler, as a number of attempts per period."""

    attempts: int
    period_ms: int
    burst: int
    """The number of attempts that may start together after an idle period."""

    @property
    def interval_ns(self) -> int:
        """The interval between evenly spaced attempts."""
        return max(1, self.period_ms * NS_PER_MS // self.attempts)


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerSettings:
    """The operator's configuration of one handler."""

    name: str
    """The name by which clients refer to the handler."""
    kind: str
    """The type of the handler: a built-in one such as `file`, or the name of a plug-in's entry point."""
    options: Mapping[str, object]
    """The options that are specific to this kind of handler. Secret values are wrapped in `Secret`."""
    read_again: Callable[[], Mapping[str, object]] | None = field(default=None, compare=False, repr=False)
    """A blocking function that returns `options` with all secrets reloaded. It raises `HandlerSettingsError`."""
    slots_max: int | None = None
    """The maximum number of concurrent attempts. None means an equal share of the limit for all handlers together."""
    attempt_timeout_ms: int | None = None
    """The timeout of one attempt. None means the executor's default."""
    attempts_max: int | None = None
    """The number of failed attempts after which a cleanup becomes a dead letter.

    The namespace's limit applies if it is lower, or if this is None. This limit is ignored while the handler's breaker
    is open.
    """
    rate: Rate | None = None
    """The limit on how often the leader starts attempts. With None, only the number of concurrent ones is limited."""
    embargo_ms: int | None = None
    """How long a resource's name and target cannot be leased again after the deadline of a claim.

    None selects a default that depends on the target:

    - `EMBARGO_MS` if the handler cannot fence this target.
    - `CACHED_MS_MAX` if NFS clients may have cached the target (see witnesses.py).
    - Otherwise 0.
    """
    embargo_after_success: bool = True
    """Whether the embargo also applies after a successful attempt, and not only after a failed or unanswered one.

    For a target that NFS clients may have cached, it applies in any case.
    """

    def options_with_secrets(self) -> dict[str, object]:
        """Return the options with all secrets in plain text. Pass the result only to the handler, and never log it."""
        return _Revealed(self.options, is_loaded=self.read_again is not None)

    def secret_files(self) -> tuple[str, ...]:
        """Return the paths of the files from which secret options were read."""
        return tuple(str(each.file) for each in iter_secrets(self.options) if each.file is not None)


class _Revealed(dict[str, object]):
    """A handler's options with secrets in plain text. `hidden` keeps the originals, to show which were secrets."""

    def __init__(self, hidden: Mapping[str, object], *, is_loaded: bool) -> None:
        super().__init__({key: reveal(value) for key, value in hidden.items()})
        self.hidden = hidden
        self.is_loaded = is_loaded
        """True if the options come from a configuration, and not from a program."""


def find_secret(options: Mapping[str, object], *keys: str) -> Secret | None:
    """Return the `Secret` at the nested `keys`, or None if that option did not come from a file or a variable.

    `options` must be the mapping that was passed to the handler's factory.
    """
    value: object = options.hidden if isinstance(options, _Revealed) else None
    for key in keys:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value if isinstance(value, Secret) else None


def reject_empty_secret(handler: str, options: Mapping[str, object], *keys: str) -> None:
    """Raise `HandlerSettingsError` if the option at `keys` was read from an empty file or environment variable.

    Use this for options that enable a protection, so that an empty source cannot silently disable it.
    """
    secret = find_secret(options, *keys)
    if secret is not None and not secret.value:
        remedy = "put a value there, or remove the option if you do not need it"
        raise HandlerSettingsError(handler, ".".join(keys), "its file or environment variable is empty", remedy)


def reject_inline_secret(handler: str, options: Mapping[str, object], key: str) -> None:
    """Raise `HandlerSettingsError` if the configuration itself contains the value of this option.

    The loader refuses the usual names of secrets. Use this for a name that plug-ins may already use for something else.
    """
    if isinstance(options, _Revealed) and options.is_loaded and find_secret(options, key) is None:
        raise HandlerSettingsError(handler, key, SECRET_IS_INLINE, WRITE_SECRET_ELSEWHERE)


def serialize_store_options(**values: object) -> str:
    """Serialize values for `Store.options`.

    Empty values are omitted, so that a later version can add an option without changing the result where it is unset.
    """
    return json.dumps({name: value for name, value in values.items() if value}, sort_keys=True)


def read_options[OptionsT: msgspec.Struct](
    handler: str, options: Mapping[str, object], into: type[OptionsT]
) -> OptionsT:
    """Convert a handler's options to the struct type `into`. Raises `HandlerSettingsError` if they do not fit it."""
    try:
        return msgspec.convert(dict(options), into)
    except msgspec.ValidationError as error:
        match = _PATH.fullmatch(str(error))
        assert match is not None, "the pattern must match any error text"
        known = ", ".join(each.encode_name for each in msgspec.structs.fields(into))
        raise HandlerSettingsError(
            handler,
            match["path"] or "",
            match["problem"],
            f"the handler's options are {known}: see docs/operations/handlers.md",
        ) from None


def read_duration_ms(
    handler: str, option: str, written: str, least_ms: int = TIMEOUT_MS_MIN, most_ms: int = TIMEOUT_MS_MAX
) -> int:
    """Parse a duration option such as `5s`. Raises `HandlerSettingsError` if it is invalid or out of bounds.

    The default bounds are those for a network timeout.
    """
    try:
        duration_ms = parse_duration_ms(written)
    except DurationError as error:
        raise HandlerSettingsError(handler, option, str(error), "write a duration, as in 5s") from None
    if not least_ms <= duration_ms <= most_ms:
        remedy = f"write a duration from {format_duration(least_ms)} to {format_duration(most_ms)}"
        raise HandlerSettingsError(handler, option, "is out of bounds", remedy)
    return duration_ms
