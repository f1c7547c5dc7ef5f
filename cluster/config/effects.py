"""Declares what each setting, and each limit and option of a handler, needs in order to have an effect.

An unmet need is a warning. If a setting's lack of effect would cost data or let somebody in, `checks.py` or the handler
refuses it instead. A test requires a line here for every setting and option. `ineffective.py` applies the declarations.
"""

import importlib
from collections.abc import Mapping, Sequence

from garbagetruck.base.object_stores import OBJECT_STORES
from garbagetruck.cluster.config.settings import BACKLOG_SHARE, LOG_SHARE, NodeSettings
from garbagetruck.cluster.config.tables import LIMITS
from garbagetruck.cluster.handlers.effects import ALWAYS, Need, OptionNeeds, Table
from garbagetruck.cluster.handlers.file.floor import parse_free_space_minimum
from garbagetruck.cluster.handlers.file.retention import read_trash_ms
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.handlers.sql.options import is_fenced_statement

# -- A node's settings -------------------------------------------------------------------------------------------------

_PART = "only a part of its effect"


def _fits_memory(node: NodeSettings, size_bytes: int, share: float) -> bool:
    return node.memory.limit is None or size_bytes <= node.memory.limit * share


def _lets_a_handler_default_its_timeout(node: NodeSettings) -> bool:
    return not node.handlers or any(each.attempt_timeout_ms is None for each in node.handlers.values())


_STORAGE = Need[NodeSettings](
    is_met=lambda node: node.storage.is_used,
    because="no storage is configured, so no backup is kept",
    remedy="set storage.dsn or storage.folder",
)
_NOT_IN_A_FOLDER = Need[NodeSettings](
    is_met=lambda node: node.storage.kind == "postgres",
    because="storage.kind is not postgres, so the backup goes to storage.folder",
    remedy="remove the settings of the database",
)
_POSTGRES = (_STORAGE, _NOT_IN_A_FOLDER)
_NOT_IN_POSTGRES = Need[NodeSettings](
    is_met=lambda node: node.storage.kind != "postgres",
    because="storage.kind is postgres, so the backup goes to storage.dsn",
    remedy="remove it",
)
_BACKLOG_FITS = Need[NodeSettings](
    is_met=lambda node: _fits_memory(node, node.storage.archive_backlog_bytes_max, BACKLOG_SHARE),
    lack=_PART,
    because=f"it is capped at 1/{1 / BACKLOG_SHARE:g} of memory.limit",
    remedy="lower it, or raise memory.limit",
)
_LOG_FITS = Need[NodeSettings](
    is_met=lambda node: _fits_memory(node, node.raft.snapshot_log_bytes, LOG_SHARE),
    lack=_PART,
    because=f"it is capped at 1/{1 / LOG_SHARE:g} of memory.limit",
    remedy="lower it, or raise memory.limit",
)
_ACCESS_CONTROL = Need[NodeSettings](
    is_met=lambda node: node.access.mode != "off",
    because="access.mode is off, so every caller that is served may do everything",
    remedy='set access.mode = "enforce", or "observe" to try the grants first',
)
_NOT_ENFORCED = Need[NodeSettings](
    is_met=lambda node: node.access.mode != "enforce",
    because="access.mode is enforce, so the grants decide who is served",
    remedy="remove it",
)
_BREAKER_COUNTS = Need[NodeSettings](
    is_met=lambda node: node.cleanup.breaker_failures,
    because="cleanup.breaker_failures is 0, so no breaker opens",
    remedy="raise that, or remove the breaker's other settings",
)
_BREAKER_CAN_OPEN = Need[NodeSettings](
    is_met=lambda node: node.cleanup.breaker_share < 1 or not node.cleanup.breaker_failures,
    because="cleanup.breaker_share is 1, so no breaker opens",
    remedy="lower that, or remove the breaker's other settings",
)
_BREAKER = (_BREAKER_COUNTS, _BREAKER_CAN_OPEN)
_PAUSE_FITS = Need[NodeSettings](
    is_met=lambda node: node.cleanup.breaker_pause_ms <= node.cleanup.breaker_pause_ms_max,
    because="cleanup.breaker_pause is longer, and no pause is shorter than that",
    remedy="shorten cleanup.breaker_pause",
)
_SLOTS_ARE_USED = Need[NodeSettings](
    is_met=lambda node: {each.kind for each in node.handlers.values()} != {"worker"},
    because="all handlers are workers, which it does not count",
    remedy="set `slots` in their tables instead",
)
_TIMEOUT_IS_USED = Need[NodeSettings](
    is_met=_lets_a_handler_default_its_timeout,
    because="every handler has its own `attempt_timeout`",
    remedy="remove it, or theirs",
)

SETTINGS: Mapping[str, Sequence[Need[NodeSettings]]] = {
    "cluster.id": ALWAYS,
    "cluster.incarnation": ALWAYS,
    "cluster.initial_grace_min": ALWAYS,  # it had its effect at the founding, and `init` leaves it in the file
    "cluster.members": ALWAYS,
    "node.id": ALWAYS,
    "node.data_dir": ALWAYS,
    "node.api": ALWAYS,
    "node.http": ALWAYS,
    "node.raft": ALWAYS,
    "node.peer": ALWAYS,
    "node.raft_routes": ALWAYS,  # `find_unused_routes` looks at each entry
    "node.peer_routes": ALWAYS,
    "node.drain_timeout": ALWAYS,
    "node.feature_level": ALWAYS,
    "node.skip_entries": ALWAYS,
    "raft.heartbeat": ALWAYS,
    "raft.election_timeout_min": ALWAYS,
    "raft.election_timeout_max": ALWAYS,
    "raft.leader_fallback": ALWAYS,
    "raft.connection_timeout": ALWAYS,
    "raft.segment_bytes": ALWAYS,
    "raft.free_bytes_alarm": ALWAYS,
    "raft.snapshot_entries": ALWAYS,
    "raft.snapshot_log_bytes": [_LOG_FITS],
    "raft.snapshot_interval": ALWAYS,
    "raft.tls_certificate": ALWAYS,  # a TLS file that nothing uses is an error, here and in [api_tls]
    "raft.tls_key": ALWAYS,
    "raft.tls_authority": ALWAYS,
    "raft.tls_client_certificate": ALWAYS,
    "raft.tls_client_key": ALWAYS,
    "raft.insecure_plaintext": ALWAYS,
    "clock.step": ALWAYS,
    "clock.probe_interval": ALWAYS,
    "clock.tick": ALWAYS,
    "clock.drift_ppm_max": ALWAYS,
    "queue.operations_max": ALWAYS,
    "queue.renewals_reserved": ALWAYS,
    "queue.batch_operations_max": ALWAYS,
    "queue.batch_bytes_max": ALWAYS,
    "queue.batches_in_flight_max": ALWAYS,
    "cleanup.slots": [_SLOTS_ARE_USED],
    "cleanup.attempt_timeout": [_TIMEOUT_IS_USED],
    "cleanup.handlers_file": ALWAYS,
    "cleanup.breaker_failures": [_BREAKER_CAN_OPEN],
    "cleanup.breaker_share": [_BREAKER_COUNTS],
    "cleanup.breaker_window": _BREAKER,
    "cleanup.breaker_pause": _BREAKER,
    "cleanup.breaker_pause_max": [*_BREAKER, _PAUSE_FITS],
    "api.message_bytes_max": ALWAYS,
    "api.calls_max": ALWAYS,
    "api.streams_max": ALWAYS,
    "api.timeout": ALWAYS,
    "api.timeout_max": ALWAYS,
    "api_tls.listen": ALWAYS,
    "api_tls.certificates_listen": ALWAYS,
    "api_tls.certificate": ALWAYS,
    "api_tls.key": ALWAYS,
    "api_tls.client_authority": ALWAYS,
    "access.mode": ALWAYS,
    "access.grants": [_ACCESS_CONTROL],  # `access/ineffective.py` looks at the entries of the file
    "access.insecure": [_NOT_ENFORCED],
    "console.hosts": ALWAYS,  # every node has an HTTP port
    "console.tls": ALWAYS,
    "memory.limit": ALWAYS,
    "storage.kind": ALWAYS,
    "storage.folder": [_NOT_IN_POSTGRES],
    "storage.dsn": _POSTGRES,
    "storage.password_file": _POSTGRES,
    "storage.schema": _POSTGRES,
    "storage.migrate": _POSTGRES,
    "storage.connections_max": _POSTGRES,
    "storage.connect_timeout": _POSTGRES,
    "storage.lock_timeout": _POSTGRES,
    "storage.statement_timeout": _POSTGRES,
    "storage.answer_timeout": _POSTGRES,
    "storage.archive_interval": [_STORAGE],
    "storage.archive_backlog_bytes_max": [_STORAGE, _BACKLOG_FITS],
    "storage.snapshot_interval": [_STORAGE],
    "storage.snapshots_min": [_STORAGE],
    "storage.snapshots_max": [_STORAGE],
    "storage.snapshot_age_max": [_STORAGE],
    "storage.history_retention": [_STORAGE],
    "storage.cleanups_pause_after": ALWAYS,
    "log.level": ALWAYS,
    "log.format": ALWAYS,
    "handlers": ALWAYS,  # see `HANDLER_LIMITS` and `find_option_needs`
}
"""The needs of each setting, by key. Only the first need that is not met is reported."""

# -- The limits of every handler ---------------------------------------------------------------------------------------

Limited = tuple[HandlerSettings, NodeSettings]
"""A handler, and the settings of its node."""


def _fits_slots(limited: Limited) -> bool:
    handler, node = limited
    return handler.kind == "worker" or (handler.slots_max or 0) <= node.cleanup.slots_max


def _has_embargo(limited: Limited) -> bool:
    handler, _ = limited
    return handler.embargo_ms != 0


HANDLER_LIMITS: Mapping[str, Sequence[Need[Limited]]] = {
    "slots": [
        Need(
            is_met=_fits_slots,
            lack=_PART,
            because="cleanup.slots, the limit for all handlers together, is lower",
            remedy="raise cleanup.slots",
        )
    ],
    "rate": ALWAYS,
    "burst": ALWAYS,
    "attempt_timeout": ALWAYS,
    "attempts": ALWAYS,
    "embargo": ALWAYS,
    "embargo_after_success": [Need(is_met=_has_embargo, because="`embargo` is 0s", remedy="remove one of the two")],
}

# -- The options of each kind of handler -------------------------------------------------------------------------------


def _can_purge_for_space(table: Table) -> bool:
    has_floor = parse_free_space_minimum(table["free_space_min"]) is not None
    return not has_floor or read_trash_ms("", table.get("trash", "")) > 0


def _lets_fence_decide_embargo(table: Table) -> bool:
    return "embargo" not in table or not LIMITS["embargo"].parse(table["embargo"])


_TRASH = Need[Table](
    is_met=_can_purge_for_space,
    lack="no effect on what is deleted",
    because="the handler has no trash that it could purge",
    remedy="remove `trash`, or `free_space_min`",
)
_OWN_EMBARGO = Need[Table](
    is_met=lambda table: "embargo" in table,
    because="this handler fences, and so has no embargo",
    remedy="set `embargo`, or remove `embargo_after_success`",
)
_UNFENCED_OR_OWN_EMBARGO = Need[Table](
    is_met=lambda table: "embargo" in table or not table.get("compares_tokens"),
    because="`compares_tokens` is set, so there is no embargo",
    remedy="set `embargo`, or remove `embargo_after_success`",
)
_NO_OWN_EMBARGO = Need[Table](
    is_met=_lets_fence_decide_embargo,
    because="`embargo` blocks the names in any case",
    remedy="remove one of the two",
)
_STATEMENTS = Need[Table](
    is_met=lambda handler: handler.get("statements"),
    because="the handler has no statements, and surveys do not use it",
    remedy="remove it",
)
_UNLESS = Need[Table](
    is_met=lambda statement: statement.get("unless"),
    because="the statement has no `unless`",
    remedy="give that query, or remove `unless_every`",
)
_NO_FENCE = Need[Table](
    is_met=lambda statement: not is_fenced_statement(statement),
    because="`observe` or :fencing_token fences the statement",
    remedy="remove it",
)

_SERVICE: OptionNeeds = {
    "tls.authority": ALWAYS,  # `tls` without TLS is an error
    "tls.certificate": ALWAYS,
    "tls.key": ALWAYS,
    "tls.server_name": ALWAYS,
    "compares_tokens": [_NO_OWN_EMBARGO],
    "allow_addresses": ALWAYS,
    "embargo_after_success": [_UNFENCED_OR_OWN_EMBARGO],
}

_OPTIONS: Mapping[str, OptionNeeds] = {
    "file": {
        "roots": ALWAYS,
        "directories": ALWAYS,
        "remove_empty_folders": ALWAYS,
        "trash": ALWAYS,
        "default_root": ALWAYS,  # among several handlers that set it, the caller's grant chooses
        "free_space_min": [_TRASH],
        "embargo_after_success": [_OWN_EMBARGO],
    },
    "grpc": {**_SERVICE, "address": ALWAYS, "metadata": ALWAYS, "insecure_plaintext": ALWAYS, "health": ALWAYS},
    "http": {
        **_SERVICE,
        "base_url": ALWAYS,
        "insecure_plaintext": ALWAYS,
        "method": ALWAYS,
        "headers": ALWAYS,
        "signing_secret": ALWAYS,
        "answer_header": ALWAYS,
    },
    "kubernetes": {
        "cluster": ALWAYS,
        "verify_cluster": ALWAYS,
        "kinds": ALWAYS,
        "namespaces": ALWAYS,
        "label": ALWAYS,
        "server": ALWAYS,  # two ways to connect are an error
        "service_account": ALWAYS,
        "kubeconfig": ALWAYS,
        "context": ALWAYS,
        "embargo_after_success": [_OWN_EMBARGO],
    },
    "sql": {
        "dsn": ALWAYS,
        "password_file": ALWAYS,
        "database": ALWAYS,
        "connections_max": [_STATEMENTS],
        "connect_timeout": [_STATEMENTS],
        "lock_timeout": [_STATEMENTS],
        "statement_timeout": [_STATEMENTS],
        "row_security": [_STATEMENTS],
        "statements.*.steps.*.sql": ALWAYS,
        "statements.*.steps.*.rows_min": ALWAYS,
        "statements.*.steps.*.rows_max": ALWAYS,
        "statements.*.steps.*.batches_max": ALWAYS,
        "statements.*.parameters": ALWAYS,
        "statements.*.target": ALWAYS,
        "statements.*.observe": ALWAYS,
        "statements.*.keep_if": ALWAYS,
        "statements.*.unless": ALWAYS,
        "statements.*.unless_every": [_UNLESS],
        "statements.*.unfenced": [_NO_FENCE],
        "references.*.place": ALWAYS,
        "references.*.columns": ALWAYS,
        "references.*.query": ALWAYS,
        "references.*.ignore": ALWAYS,
        "references.*.unnamed": ALWAYS,
        "references.*.irreversible": ALWAYS,
        "references.*.except": ALWAYS,
        "references.*.undo_window": ALWAYS,
        "references.*.rows_max": ALWAYS,
        "references.*.namespace": ALWAYS,  # `status` reports a place whose namespace does not exist
    },
    "worker": {"per_host": ALWAYS, "absent_max": ALWAYS, "when_absent": ALWAYS, "may_keep": ALWAYS},
}


def find_option_needs(kind: str) -> OptionNeeds:
    """Return the needs of the options of a built-in kind of handler, and of the limits that this kind may ignore."""
    if all(store.kind != kind for store in OBJECT_STORES):
        return _OPTIONS[kind]
    needs: OptionNeeds = importlib.import_module(f"garbagetruck.cluster.handlers.{kind}.effects").OPTIONS
    return needs
