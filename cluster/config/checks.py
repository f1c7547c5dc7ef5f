"""Finds conflicts between settings, and builds the settings objects for Raft, the API's TLS and the storage.

Each single value has already been validated by `values`. A `Problem` names the key to change, what it conflicts with,
and a value that would work. It never contains a password.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import override

from garbagetruck.base.durations import format_duration
from garbagetruck.base.printing import printable
from garbagetruck.cluster.access.certificates import ApiTls
from garbagetruck.cluster.config.settings import NodeSettings, RaftSection, StorageSection, setting_key
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records.levels import LEVEL_SERVED_MIN
from garbagetruck.cluster.raft.settings import PROPOSAL_BYTES_MAX, TIMING_RULES, RaftSettings, TimingRule
from garbagetruck.cluster.raft.tls import TlsFiles
from garbagetruck.storage.postgres.address import Address as DatabaseAddress
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.postgres.tls_mode import CHOOSE_TLS_MODE, NO_TLS_MODE, lacks_tls_mode
from garbagetruck.storage.records import Retention

PAUSE_AFTER_MS_MIN = 5_000
PAUSE_AFTER_INTERVALS = 3
"""The minimum for `storage.cleanups_pause_after`, as a multiple of `storage.archive_interval`.

An idle cluster writes to the storage only once a second, or once per `storage.archive_interval`. A shorter
`storage.cleanups_pause_after` would therefore pause the cleanups of a healthy cluster.
"""
_FACTOR_WORDS: Mapping[float, str] = {1: "", 3: "three times ", 4: "four times "}


@dataclass(frozen=True, slots=True)
class Problem:
    """One error in the configuration: the key, what is wrong with it, and how to fix it. It never contains a secret."""

    key: str
    problem: str
    remedy: str = ""
    """How to fix the problem. It is empty if `problem` already makes that clear."""

    @override
    def __str__(self) -> str:
        text = f"{self.key}: {self.problem}"
        if self.remedy:
            text += f"; {self.remedy}"
        return printable(text)


class SettingsError(Exception):
    """The configuration is invalid. `problems` lists every problem that was found.

    `handlers` holds the handlers that could be parsed, so that the caller can also check their options.
    """

    def __init__(self, problems: tuple[Problem, ...], handlers: Mapping[str, HandlerSettings] | None = None) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = problems
        self.handlers = handlers or {}


def find_conflicts(settings: NodeSettings, environment: Mapping[str, str]) -> Iterator[Problem]:
    """Yield the conflicts between settings. Some conflicts hide others until they are fixed."""
    ids = [member.id for member in settings.cluster.members]
    if settings.node.id not in ids:
        yield Problem(
            "node.id", f"{settings.node.id} is not among cluster.members", f"use one of {', '.join(ids)}, or add it"
        )
        return
    yield from _check_open_listeners(settings)
    yield from _check_insecure_remote_addresses(settings)
    yield from _check_raft_tls(settings)
    yield from _check_access_and_tls_files(settings)
    yield from _check_raft_settings(settings)
    yield from _check_clock_settings(settings)
    yield from _check_duplicate_listeners(settings)
    yield from check_storage(settings.storage)
    if settings.access.mode != "enforce" and _lacks_tls_mode(settings.storage, environment):
        yield Problem("storage.dsn", f"it {NO_TLS_MODE}", CHOOSE_TLS_MODE)
    if settings.queue.batch_operations_max > settings.queue.operations_max:
        yield Problem(
            "queue.batch_operations_max",
            f"{settings.queue.batch_operations_max} is more than the queue holds",
            f"use at most queue.operations_max, {settings.queue.operations_max}",
        )
    yield from _check_at_most("api.timeout", settings.api.timeout_ms, settings.api.timeout_ms_max, "api.timeout_max")


def find_settings_warnings(settings: NodeSettings, environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each setting that works but is probably a mistake."""
    count = len(settings.cluster.members)
    if count % 2 == 0:
        yield f"{count} members survive no more failures than {count - 1} would, and are slower; use an odd number"
    if _lacks_tls_mode(settings.storage, environment):
        yield f"storage.dsn {NO_TLS_MODE}, so no backup is kept unless the server offers TLS; {CHOOSE_TLS_MODE}"


def _lacks_tls_mode(storage: StorageSection, environment: Mapping[str, str]) -> bool:
    """Return True if the storage's database is on another machine, and the operator has chosen no `sslmode`.

    A node that enforces grants starts all the same. It uses TLS with every other machine, and so with this one.
    """
    if storage.dsn is None:
        return False
    address = DatabaseAddress(storage.dsn.value)
    return lacks_tls_mode(address, address.hosts, environment)


def allows_remote_members(settings: NodeSettings) -> bool:
    """Return True if nodes may connect to each other at addresses other than loopback.

    This is allowed with TLS. Without TLS, it is allowed only if `raft.insecure_plaintext` is set and access control is
    not enforced. The reason is that traffic between nodes carries the whole state, and is not subject to access checks.
    """
    raft = settings.raft
    return raft.tls_certificate is not None or (raft.insecure_plaintext and settings.access.mode != "enforce")


def _check_open_listeners(settings: NodeSettings) -> Iterator[Problem]:
    """Yield a problem for each port on which the node would obey other machines without asking who they are."""
    access = settings.access
    if access.mode == "enforce" or access.insecure:
        return
    for key, address in {**settings.client_listeners, "node.http": settings.http_listen}.items():
        if not address.is_loopback:
            yield Problem(
                key,
                f"{address} can be reached from outside, and access.mode is {access.mode}, so anybody could read the"
                " state and delete files",
                'use a loopback address, as in 127.0.0.1; or set access.mode = "enforce" (see `garbagetruck docs'
                " security`); or set access.insecure = true where nobody else can reach it",
            )


def _check_access_and_tls_files(settings: NodeSettings) -> Iterator[Problem]:
    """Yield a problem for a missing grants file, and for each file in `[api_tls]` that is missing or unused."""
    if settings.access.mode != "off" and settings.access.grants is None:
        problem = f"it is missing, and access.mode is {settings.access.mode}"
        yield Problem(
            "access.grants",
            problem,
            "set it to the path of your grants file; `garbagetruck access token` makes a token, and prints a grant to"
            " put in that file",
        )
    tls = settings.api_tls
    is_served = tls.listen or tls.certificates_listen or settings.console.tls
    for key, path, needed, users in (
        ("certificate", tls.certificate, is_served, "api_tls.listen, api_tls.certificates_listen or console.tls"),
        ("key", tls.key, is_served or tls.certificate, "api_tls.certificate"),
        ("client_authority", tls.client_authority, tls.certificates_listen, "api_tls.certificates_listen"),
    ):
        if needed and path is None:
            yield Problem(
                f"api_tls.{key}", f"it is missing, and {users} needs it", "create it with `garbagetruck tls init`"
            )
        elif path is not None and not needed:
            yield Problem(f"api_tls.{key}", "it is set, but nothing uses it", f"set {users}, or remove it")


def _check_insecure_remote_addresses(settings: NodeSettings) -> Iterator[Problem]:
    """Yield a problem for each Raft or peer address that is not on loopback, unless remote members are allowed."""
    if allows_remote_members(settings):
        return
    remedy = (
        "traffic between nodes is not encrypted: use a loopback address, as in 127.0.0.1; or give raft.tls_certificate,"
        " raft.tls_key and raft.tls_authority (`garbagetruck tls init` makes them); "
    )
    if settings.access.mode == "enforce":
        remedy += "raft.insecure_plaintext allows no other machine while access.mode is enforce"
    else:
        remedy += "or set raft.insecure_plaintext = true where nobody else can reach it"
    for key, given in (("node.raft", settings.node.raft), ("node.peer", settings.node.peer)):
        if given is not None and not given.is_loopback:
            yield Problem(key, f"{given} can be reached from outside", remedy)
    for key, routes in (
        ("node.raft_routes", settings.node.raft_routes),
        ("node.peer_routes", settings.node.peer_routes),
    ):
        for member_id, address in routes.items():
            if not address.is_loopback:
                yield Problem(key, f"the address {address} of {member_id} is not on this machine", remedy)
    for position, member in enumerate(settings.cluster.members):
        for part, address in (("raft", member.raft), ("peer", member.peer)):
            if not address.is_loopback:
                yield Problem(f"cluster.members[{position}].{part}", f"{address} is not on this machine", remedy)


def _check_raft_tls(settings: NodeSettings) -> Iterator[Problem]:
    """Yield a problem if only some of Raft's TLS files are set, or if TLS is combined with `insecure_plaintext`.

    The separate certificate and key for outgoing connections are optional.
    """
    raft = settings.raft
    files = {
        "raft.tls_certificate": raft.tls_certificate,
        "raft.tls_key": raft.tls_key,
        "raft.tls_authority": raft.tls_authority,
    }
    if raft.tls_client_certificate or raft.tls_client_key:
        files |= {
            "raft.tls_client_certificate": raft.tls_client_certificate,
            "raft.tls_client_key": raft.tls_client_key,
        }
    given = {key: path for key, path in files.items() if path is not None}
    if not given:
        return
    for key in files.keys() - given.keys():
        yield Problem(key, f"it is missing, while {', '.join(given)} is set", "give all of them, or none")
    if raft.insecure_plaintext:
        yield Problem("raft.insecure_plaintext", "it conflicts with the TLS files in [raft]", "remove one of them")


def _check_raft_settings(settings: NodeSettings) -> Iterator[Problem]:
    """Yield the conflicts among Raft's timeouts. If there are none, yield any error from `RaftSettings`' own checks."""
    problems = [problem for rule in TIMING_RULES for problem in _check_raft_timing_rule(rule, settings.raft)]
    yield from problems
    if not problems:
        try:
            raft_settings(settings)
        except ValueError as error:
            yield Problem("raft", str(error), "correct that setting")


def _check_raft_timing_rule(rule: TimingRule, raft: RaftSection) -> Iterator[Problem]:
    key = setting_key("raft", rule.name)
    value_ms = getattr(raft, rule.name)
    bound = _FACTOR_WORDS.get(rule.factor, f"{rule.factor} times ") + setting_key("raft", rule.other)
    if rule.limit == "at least":
        return _check_at_least(key, value_ms, rule.bound_ms(raft), bound)
    return _check_at_most(key, value_ms, rule.bound_ms(raft), f"{bound}, so {rule.harm}")


def _check_at_least(key: str, value_ms: int, bound_ms: int, bound: str) -> Iterator[Problem]:
    if value_ms < bound_ms:
        remedy = f"use at least {format_duration(bound_ms)}"
        yield Problem(key, f"{format_duration(value_ms)} is less than {bound}", remedy)


def _check_at_most(key: str, value_ms: int, bound_ms: int, bound: str) -> Iterator[Problem]:
    if value_ms > bound_ms:
        remedy = f"use at most {format_duration(bound_ms)}"
        yield Problem(key, f"{format_duration(value_ms)} is longer than {bound}", remedy)


def raft_settings(settings: NodeSettings) -> RaftSettings:
    """Build the settings of the Raft log. Raise `ValueError` if they conflict with each other."""
    raft = settings.raft
    return RaftSettings(
        heartbeat_ms=raft.heartbeat_ms,
        election_timeout_ms_min=raft.election_timeout_ms_min,
        election_timeout_ms_max=raft.election_timeout_ms_max,
        leader_fallback_ms=raft.leader_fallback_ms,
        connection_timeout_ms=raft.connection_timeout_ms,
        proposal_bytes_max=PROPOSAL_BYTES_MAX,
        segment_bytes=raft.segment_bytes,
        free_bytes_alarm=raft.free_bytes_alarm,
        snapshot_entries=raft.snapshot_entries,
        snapshot_log_bytes=raft.snapshot_log_bytes,
        snapshot_interval_ms=raft.snapshot_interval_ms,
        tls=_build_raft_tls_files(raft),
        entry_format=settings.node.feature_level,
        entry_format_min=LEVEL_SERVED_MIN,
        insecure_plaintext=raft.insecure_plaintext,
    )


def api_tls_settings(settings: NodeSettings) -> ApiTls | None:
    """Build the API's TLS settings, or return None if no certificate and key are configured."""
    tls = settings.api_tls
    if tls.certificate is None or tls.key is None:
        return None
    listeners = str(tls.listen or ""), str(tls.certificates_listen or "")
    return ApiTls(tls.certificate, tls.key, *listeners, tls.client_authority)


def _build_raft_tls_files(raft: RaftSection) -> TlsFiles | None:
    if raft.tls_certificate is None or raft.tls_key is None or raft.tls_authority is None:
        return None
    certificate = raft.tls_client_certificate
    key = raft.tls_client_key
    client = (certificate, key) if certificate and key else None
    return TlsFiles(raft.tls_certificate, raft.tls_key, raft.tls_authority, client)


def _check_clock_settings(settings: NodeSettings) -> Iterator[Problem]:
    bound_ms, bound = min(
        (settings.clock.step_ms, "clock.step, so cluster time would fall behind in a healthy cluster"),
        (settings.raft.election_timeout_ms_max, "raft.election_timeout_max, so cleanups would stall between probes"),
    )
    return _check_at_most("clock.probe_interval", settings.clock.probe_interval_ms, bound_ms // 2, f"half of {bound}")


def _check_duplicate_listeners(settings: NodeSettings) -> Iterator[Problem]:
    """Yield a problem for each listener that has the same address as another listener of this node."""
    seen: dict[str, str] = {}
    for key, address in (
        *settings.client_listeners.items(),
        ("node.http", settings.http_listen),
        ("node.raft", settings.raft_listen),
        ("node.peer", settings.peer_listen),
    ):
        other = seen.setdefault(address.normalized, key)
        if other != key:
            yield Problem(key, f"{address} is already used by {other}", "give each listener its own port")


def check_storage(storage: StorageSection) -> Iterator[Problem]:
    """Yield the conflicts within the `storage` section. Some conflicts hide others until they are fixed."""
    if problem := _find_location_problem(storage):
        yield problem
        return
    least_ms = max(PAUSE_AFTER_MS_MIN, PAUSE_AFTER_INTERVALS * storage.archive_interval_ms)
    if storage.cleanups_pause_after_ms and not storage.is_used:
        yield Problem(
            "storage.cleanups_pause_after", "no storage is configured", "configure a storage, or set this to 0s"
        )
    elif 0 < storage.cleanups_pause_after_ms < least_ms:
        reason = "it would pause the cleanups of an idle cluster, which writes rarely"
        yield Problem("storage.cleanups_pause_after", reason, f"use at least {format_duration(least_ms)}, or 0s")
    if storage.snapshots_min > storage.snapshots_max:
        yield Problem(
            "storage.snapshots_min",
            f"{storage.snapshots_min} is more than storage.snapshots_max",
            f"use at most {storage.snapshots_max}",
        )
    if storage.lock_timeout_ms > storage.statement_timeout_ms:
        most = format_duration(storage.statement_timeout_ms)
        yield Problem("storage.lock_timeout", "it is longer than storage.statement_timeout", f"use at most {most}")
    elif storage.statement_timeout_ms >= storage.answer_timeout_ms:
        least = format_duration(storage.statement_timeout_ms + 1_000)
        yield Problem("storage.answer_timeout", "it must be longer than storage.statement_timeout", f"use {least}")
    elif storage.kind == "postgres":
        try:
            postgres_settings(storage)
        except ValueError as error:
            yield Problem("storage", str(error), "correct that setting")


def _find_location_problem(storage: StorageSection) -> Problem | None:
    """Return the problem for which the backup would not go where the settings say."""
    kind = storage.kind
    if kind == "postgres" and storage.dsn is None:
        remedy = "give the URL of the PostgreSQL database"
        return Problem("storage.dsn", "it is missing, and storage.kind is postgres", remedy)
    if kind != "postgres" and storage.dsn is not None:
        remedy = 'set storage.kind = "postgres", or remove storage.dsn'
        return Problem("storage.dsn", f"the database would get no backup, because storage.kind is {kind}", remedy)
    if kind == "directory" and storage.folder is None:
        remedy = "name the folder for the backup, or remove storage.kind"
        return Problem("storage.folder", "it is missing, and storage.kind is directory", remedy)
    if kind == "memory" and storage.folder is not None:
        remedy = "remove storage.kind, or storage.folder"
        return Problem("storage.folder", "it would get no backup, because storage.kind is memory", remedy)
    if storage.dsn is not None and (problem := DatabaseAddress(storage.dsn.value).problem):
        return Problem("storage.dsn", problem)
    return None


def postgres_settings(storage: StorageSection, *, application_name: str = "garbagetruck") -> PostgresSettings:
    """Build the settings of the PostgreSQL storage. Raise `ValueError`, without any secret in it, if they conflict."""
    assert storage.dsn is not None, "storage.dsn must be set for PostgreSQL"
    return PostgresSettings(
        dsn=storage.dsn.value,
        password_file=storage.password_file,
        schema=storage.schema,
        application_name=application_name,
        migrate=storage.migrate,
        connections_max=storage.connections_max,
        connect_timeout_ms=storage.connect_timeout_ms,
        lock_timeout_ms=storage.lock_timeout_ms,
        statement_timeout_ms=storage.statement_timeout_ms,
        idle_in_transaction_timeout_ms=storage.statement_timeout_ms,
        answer_timeout_ms=storage.answer_timeout_ms,
    )


def retention_policy(storage: StorageSection) -> Retention:
    """Build the retention policy that decides which snapshots the storage keeps."""
    return Retention(
        count_min=storage.snapshots_min, count_max=storage.snapshots_max, age_ms_max=storage.snapshot_age_ms_max
    )
