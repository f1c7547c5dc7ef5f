"""Import hooks that keep the module paths of earlier versions working, and explain an incomplete installation.

Importing an old path returns the same module object as importing the new path.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

PACKAGE = "garbagetruck."
MOVED = {
    "addresses": "base.addresses",
    "backoff": "base.backoff",
    "chaos.mutants.strays": "chaos.mutants.stale_proposals",
    "chaos.processes.elsewhere": "chaos.processes.restored_node",
    "chaos.processes.wires": "chaos.processes.node_proxies",
    "chaos.scenarios.absences": "chaos.scenarios.node_outages",
    "chaos.scenarios.masses": "chaos.scenarios.mass_expiry",
    "chaos.simulator.administrator": "chaos.simulator.programs.operator",
    "chaos.simulator.clients": "chaos.simulator.programs.program",
    "chaos.simulator.policy_clients": "chaos.simulator.programs.jobs",
    "chaos.simulator.programs.simulation": "chaos.simulator.simulation",
    "chaos.simulator.raft.wires": "chaos.simulator.raft.tcp",
    "chaos.simulator.services": "chaos.simulator.plan",
    "chaos.workload.many": "chaos.workload.batch_renewals",
    "cli.access": "cli.commands.access",
    "cli.advice": "cli.output.advice",
    "cli.bench.command": "cli.commands.bench",
    "cli.chaos": "cli.commands.chaos",
    "cli.cleanup": "cli.commands.cleanup",
    "cli.config": "cli.commands.config",
    "cli.conversion": "cli.arguments.conversion",
    "cli.docs": "cli.commands.docs",
    "cli.events": "cli.output.events",
    "cli.flags": "cli.arguments.flags",
    "cli.guarded": "cli.processes.guarded",
    "cli.guardian": "cli.processes.guardian",
    "cli.handler": "cli.commands.handler",
    "cli.history": "cli.commands.history",
    "cli.hosting": "cli.arguments.host_root",
    "cli.import_lines": "cli.importing.lines",
    "cli.lease": "cli.commands.lease",
    "cli.lease_exec": "cli.processes.lease_exec",
    "cli.lease_holding": "cli.processes.lease_holding",
    "cli.member": "cli.commands.member",
    "cli.namespace": "cli.commands.namespace",
    "cli.render": "cli.output.render",
    "cli.resource": "cli.commands.resource",
    "cli.resource_import": "cli.commands.resource_import",
    "cli.scan.command": "cli.commands.scan",
    "cli.serve": "cli.commands.serve",
    "cli.shapes": "cli.output.shapes",
    "cli.snapshot": "cli.commands.snapshot",
    "cli.status": "cli.commands.status",
    "cli.trash": "cli.commands.trash",
    "cli.worker": "cli.commands.worker",
    "cli.worker_command": "cli.processes.worker_command",
    "cli.worker_files": "cli.processes.worker_files",
    "client.caller": "client.connection.caller",
    "client.cleanup_text": "client.records.cleanup_text",
    "client.coalescing": "client.connection.coalescing",
    "client.credentials": "client.connection.credentials",
    "client.endpoints": "client.connection.endpoints",
    "client.failures": "client.connection.failures",
    "client.history": "client.records.history",
    "client.holdings": "client.session.holdings",
    "client.leases": "client.calls.leases",
    "client.members": "client.session.tracked_lease",
    "client.overview": "client.records.overview",
    "client.portal": "client.connection.portal",
    "client.recovery": "client.session.recovery",
    "client.registration": "client.session.registration",
    "client.services": "client.calls.services",
    "client.snapshots": "client.calls.snapshots",
    "client.story": "client.records.story",
    "client.strays": "client.session.leaked_leases",
    "client.targets": "client.calls.targets",
    "client.tasks": "client.worker.tasks",
    "client.temporary.scratch": "client.temporary.fallback_things",
    "client.translate": "client.records.translate",
    "client.under_test": "client.observer",
    "cluster.api.absences": "cluster.api.missing_handlers",
    "cluster.backup.archiving.opening": "cluster.backup.storage_setup",
    "cluster.cleanup.calling": "cluster.handlers.groups",
    "cluster.cleanup.changes": "cluster.cleanup.store_description",
    "cluster.cleanup.handler": "cluster.handlers.interface",
    "cluster.cleanup.handlers": "cluster.handlers",
    "cluster.cleanup.listing": "cluster.cleanup.handler_list",
    "cluster.cleanup.running": "cluster.handlers.blocking",
    "cluster.cleanup.settings": "cluster.handlers.settings",
    "cluster.cleanup.workers.pace": "cluster.cleanup.scheduling",
    "cluster.handlers.batches": "cluster.handlers.groups",
    "cluster.handlers.file.batch": "cluster.handlers.file.hops",
    "cluster.handlers.file.host": "cluster.handlers.file.worker_root",
    "cluster.handlers.file.neighbours": "cluster.handlers.file.markers",
    "cluster.handlers.file.places": "cluster.handlers.file.paths",
    "cluster.handlers.s3.batches": "cluster.handlers.s3.batch_requests",
    "cluster.handlers.sql.batching": "cluster.handlers.sql.row_batches",
    "cluster.machine.absent_hosts": "cluster.machine.cleaning.absent_hosts",
    "cluster.machine.adoption": "cluster.machine.migrations",
    "cluster.machine.brake_scopes": "cluster.machine.holders.brakes.brake_scopes",
    "cluster.machine.brake_status": "cluster.machine.holders.brakes.brake_status",
    "cluster.machine.brakes": "cluster.machine.holders.brakes",
    "cluster.machine.breakers": "cluster.machine.cleaning.breakers",
    "cluster.machine.cleanups": "cluster.machine.cleaning",
    "cluster.machine.codec": "cluster.machine.records.codec",
    "cluster.machine.comeback_tables": "cluster.machine.state.tables.comeback_tables",
    "cluster.machine.comebacks": "cluster.machine.leasing.comebacks",
    "cluster.machine.cuts": "cluster.machine.holders.brakes.cuts",
    "cluster.machine.departures": "cluster.machine.holders.brakes.departures",
    "cluster.machine.doubts": "cluster.machine.lost_writes.doubts",
    "cluster.machine.endings": "cluster.machine.records.endings",
    "cluster.machine.expectations": "cluster.machine.reads.expectations",
    "cluster.machine.features": "cluster.machine.records.features",
    "cluster.machine.forms": "cluster.machine.records.forms",
    "cluster.machine.idle_holders": "cluster.machine.holders.brakes.idle_holders",
    "cluster.machine.indexes": "cluster.machine.state.indexes",
    "cluster.machine.keep_table": "cluster.machine.state.tables.keep_table",
    "cluster.machine.keeps": "cluster.machine.keeping",
    "cluster.machine.kinds": "cluster.machine.state.kinds",
    "cluster.machine.lateness": "cluster.machine.reads.lateness",
    "cluster.machine.leases": "cluster.machine.leasing",
    "cluster.machine.lockouts": "cluster.machine.holders.lockouts",
    "cluster.machine.mass_losses": "cluster.machine.holders.brakes.mass_losses",
    "cluster.machine.model": "cluster.machine.records",
    "cluster.machine.obstacles": "cluster.machine.cleaning.obstacles",
    "cluster.machine.operations": "cluster.machine.records.operations",
    "cluster.machine.outcomes": "cluster.machine.records.outcomes",
    "cluster.machine.overdue": "cluster.machine.holders.overdue",
    "cluster.machine.quarantine": "cluster.machine.lost_writes.quarantine",
    "cluster.machine.queries": "cluster.machine.reads",
    "cluster.machine.requests": "cluster.machine.leasing.requests",
    "cluster.machine.reused_roots": "cluster.machine.lost_writes.reused_roots",
    "cluster.machine.row_batches": "cluster.machine.cleaning.row_batches",
    "cluster.machine.scale_ins": "cluster.machine.holders.brakes.scale_ins",
    "cluster.machine.sentences": "cluster.machine.records.sentences",
    "cluster.machine.snapshot": "cluster.machine.snapshots",
    "cluster.machine.standings": "cluster.machine.targets.standings",
    "cluster.machine.stores": "cluster.machine.targets.stores",
    "cluster.machine.tables": "cluster.machine.state.tables",
    "cluster.machine.target_keeps": "cluster.machine.leasing.target_keeps",
    "cluster.machine.transitions": "cluster.machine.state.transitions",
    "cluster.machine.validation": "cluster.machine.records.validation",
    "cluster.machine.witnesses": "cluster.machine.holders.witnesses",
    "cluster.node.address_book": "cluster.members.address_book",
    "cluster.node.applier": "cluster.replication.applier",
    "cluster.node.archiving": "cluster.backup.archiving",
    "cluster.node.clock": "cluster.replication.clock",
    "cluster.node.commit_queue": "cluster.replication.commit_queue",
    "cluster.node.config": "cluster.config",
    "cluster.node.digests": "cluster.replication.digests",
    "cluster.node.directory": "cluster.members.directory",
    "cluster.node.fatal": "cluster.fatal",
    "cluster.node.founding": "cluster.members.founding",
    "cluster.node.handlers": "cluster.cleanup.adapters",
    "cluster.node.identity": "cluster.members.identity",
    "cluster.node.leadership": "cluster.replication.leadership",
    "cluster.node.local": "cluster.local",
    "cluster.node.machine_snapshots": "cluster.replication.machine_snapshots",
    "cluster.node.membership": "cluster.members.membership",
    "cluster.node.peers": "cluster.replication.peers",
    "cluster.node.recovery": "cluster.backup.recovery",
    "cluster.node.reloading": "cluster.cleanup.reloading",
    "cluster.node.submit": "cluster.replication.submit",
    "cluster.node.worker_calls": "cluster.cleanup.workers.calls",
    "durations": "base.durations",
    "files": "base.files",
    "forking": "base.forking",
    "hosts": "base.hosts",
    "plurals": "base.plurals",
    "printing": "base.printing",
    "reading": "base.reading",
    "targets": "base.targets",
}
"""The new path of each moved module or package, by its old path. Both are relative to `PACKAGE`.

An entry for a package also covers its submodules. A submodule's new path may itself be listed as moved.
"""


def find_new_module_path(path: str) -> str | None:
    """Return the path to which a module has moved, or None if it has not moved.

    The module's own entry in `MOVED` applies, or else the entry of its nearest parent package.
    """
    old = path.removeprefix(PACKAGE) if path.startswith(PACKAGE) else ""
    while old and old not in MOVED:
        old = old.rpartition(".")[0]
    if not old:
        return None
    return PACKAGE + MOVED[old] + path.removeprefix(PACKAGE + old)


class MovedModules:
    """An import finder and loader that resolves an old module path to the module at its new path.

    It must come first in `sys.meta_path`, because the standard finders would load a second copy of the module.
    """

    def find_spec(self, path: str, *_: object) -> ModuleSpec | None:
        new = find_new_module_path(path)
        if new is None or import_module("importlib.util").find_spec(new) is None:
            return None
        return ModuleSpec(path, self, loader_state=new)  # type: ignore[arg-type]  # `importlib.abc` is slow to import

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(vars(module)["__spec__"].loader_state)


class MissingParts:
    """An import finder that raises a helpful error for the packages that a client-only installation lacks.

    It comes last in `sys.meta_path`, so Python calls it only for modules that are not installed.
    """

    def find_spec(self, path: str, *_: object) -> None:
        if path in {PACKAGE + each for each in ("chaos", "cli", "cluster", "storage", "testing")}:
            raise ModuleNotFoundError(f"{path} is not part of garbagetruck-client; install garbagetruck-cluster")


def _find_installed_versions(distributions: list[str], prefix: str) -> set[str]:
    return {each.removeprefix(prefix) for each in distributions if each.startswith(prefix)}


def refuse_mixed_versions() -> None:
    """Raise `ImportError` if garbagetruck-client and garbagetruck-cluster are installed in different versions.

    Their versions must match, because the two distributions overwrite each other's files. The versions are found by
    listing the installation folder, because `importlib.metadata` is slow to import.
    """
    try:
        found = os.listdir(__file__.rpartition("garbagetruck")[0])  # noqa: PTH208  # `pathlib` is slow to import
    except OSError:  # the package is imported from an archive, such as a zip file
        return
    names = [each.removesuffix(".dist-info") for each in found if each.endswith(".dist-info")]
    client = _find_installed_versions(names, "garbagetruck_client-")
    cluster = _find_installed_versions(names, "garbagetruck_cluster-")
    if client and cluster and client.isdisjoint(cluster):
        raise ImportError(
            f"garbagetruck-client {max(client)} and garbagetruck-cluster {max(cluster)} overwrite each other; "
            "install the same version of both, or uninstall both and install one"
        )


refuse_mixed_versions()
sys.meta_path.insert(0, MovedModules())
sys.meta_path.append(MissingParts())
