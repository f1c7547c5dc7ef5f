"""Checks whether a running node could restart and rejoin the cluster, with its files as they are now.

A running node keeps using the last valid version of its files, and its open connections. So it can work for a long time
after a change that would make its next start fail.

Invariants:
- The check examines the files that the next start would read. So a change that requires a restart is not itself
  reported as a problem.
- Only definite problems are reported. A node can start while the storage and the handlers' stores are down, so they are
  not examined.
- The check changes nothing, and an error in it never ends the node.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from operator import attrgetter
from pathlib import Path

import structlog

from garbagetruck.base.following import fingerprint_files
from garbagetruck.base.printing import truncate_message
from garbagetruck.base.reading import read_pem
from garbagetruck.cluster.access.certificates import (
    load_certificates,
    require_overlap_with_saved_authorities,
    strip_private_keys,
)
from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.cleanup.adapters import check_handlers
from garbagetruck.cluster.config.checks import Problem, SettingsError, api_tls_settings, raft_settings
from garbagetruck.cluster.config.loading import SET_THE_VARIABLE, SET_THE_VARIABLE_IN_POD, LoadedSettings, list_settings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.members.identity import DataFolder, IdentityError
from garbagetruck.cluster.node.compose import LAST_AUTHORITY, NodeParts
from garbagetruck.cluster.node.incarnations import find_required_incarnation
from garbagetruck.cluster.node.preflight import (
    check_api_certificate,
    check_authorities_are_separate,
    check_grants,
    check_peer_certificate,
)
from garbagetruck.cluster.raft.tls import load
from garbagetruck.cluster.status import RestartFacts

RESULT_CACHE_S = 0.1
"""How long the result of a check is cached, which limits the cost of a flood of status requests."""
PROBLEM_CHARACTERS_MAX = 1_000
PEM_BYTES_MAX = 32_768
"""The most certificate data that is sent to peers for comparison. If the files are larger, they are not compared."""

_log = structlog.get_logger(__name__)


class RestartCheck:
    """Checks on request whether this node could restart.

    It runs on the node's main loop, and reads the files on a thread, one check at a time.
    """

    def __init__(self, loaded: LoadedSettings, node: NodeParts) -> None:
        self._at_start = loaded
        self._latest = loaded
        self._node = node
        self._last_valid_fingerprint: object = None
        """The fingerprint of the configuration files at the last check that found no problem in them."""
        self._facts: RestartFacts | None = None
        self._wanted = asyncio.Event()
        self._done = asyncio.Event()

    async def request_check(self, within_s: float) -> RestartFacts | None:
        """Request a check, and return its result.

        If the check takes longer than `within_s`, return the previous result, or None if there is none yet.
        """
        self._wanted.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._done.wait()
        return self._facts

    async def run(self) -> None:
        """Run a check whenever `request_check` requests one, until cancelled."""
        while True:
            await self._wanted.wait()
            try:
                self._store_result(await self._node.world.threads.run_blocking(self._run_check))
            except Exception:  # noqa: BLE001 - a bad file must not crash the node, as all nodes read the same files
                _log.exception("restart_not_checked")
            self._done.set()
            await asyncio.sleep(RESULT_CACHE_S)
            self._done.clear()
            self._wanted.clear()

    def _store_result(self, facts: RestartFacts) -> None:
        """Store the result of a check, and log a warning if it has a new problem."""
        before = self._facts.problem if self._facts else ""
        if facts.problem and facts.problem != before:
            _log.warning("cannot_restart", reason=facts.problem)
        self._facts = facts

    # -- Blocking methods, which run on a thread -----------------------------------------------------------------------

    def _run_check(self) -> RestartFacts:
        """Return the first problem that would prevent a restart or, if there is none, this node's peer certificates."""
        if problem := next(self._find_problems(), None):
            return RestartFacts(problem=truncate_message(str(problem), PROBLEM_CHARACTERS_MAX))
        return _read_peer_certificates(self._latest.settings)

    def _find_problems(self) -> Iterator[Problem | str]:
        fingerprint = self._fingerprint_configuration()
        if fingerprint != self._last_valid_fingerprint:
            if problem := next(self._find_configuration_problems(), None):
                yield problem
                return
            self._last_valid_fingerprint = fingerprint
        settings = self._latest.settings
        yield from self._find_peer_tls_problems(settings)
        yield from _find_api_tls_problems(settings)
        # If node.data_dir has changed, the folder will be moved while the node is down, so it cannot be checked yet.
        if settings.node.data_dir == self._at_start.settings.node.data_dir:
            yield from self._find_data_folder_problems(settings)
        level_used = self._node.core.machine.level_used
        if settings.node.feature_level < level_used:
            yield Problem("node.feature_level", f"the cluster uses level {level_used} already", "remove the setting")

    def _fingerprint_configuration(self) -> object:
        """Return a value that changes whenever the configuration, or any file that it refers to, changes."""
        settings = self._latest.settings
        registry = self._node.world.handlers
        values = (attrgetter(".".join(leaf.path))(settings) for leaf in list_settings())
        folders = (settings.node.data_dir, settings.storage.folder)
        files = [each for each in values if isinstance(each, Path) and each not in folders]
        files += (Path(file) for each in settings.handlers.values() for file in each.secret_files())
        files += (Path(file) for each in registry.handlers for file in each.files)
        return fingerprint_files([*self._latest.files, *files]), registry.problem

    def _find_configuration_problems(self) -> Iterator[Problem]:
        try:
            if self._at_start.files:
                self._latest = self._at_start.read_again()
        except SettingsError as error:
            # Missing environment variables are ignored, because the restarted process may get a new environment.
            ignored = (SET_THE_VARIABLE, SET_THE_VARIABLE_IN_POD)
            yield from (each for each in error.problems if each.remedy not in ignored)
        settings = self._latest.settings
        registry = self._node.world.handlers
        running_handlers = [] if registry.problem else [each.settings for each in registry.handlers]
        changed_handlers = {name: each for name, each in settings.handlers.items() if each not in running_handlers}
        yield from check_handlers(changed_handlers, look=False)
        yield from check_authorities_are_separate(settings.raft.tls_authority, settings.api_tls.client_authority)
        if Mode(settings.access.mode) is Mode.ENFORCE:  # with bad grants, the node would refuse every call
            yield from check_grants(settings.access.grants)

    def _find_peer_tls_problems(self, settings: NodeSettings) -> Iterator[Problem]:
        files = raft_settings(settings).tls
        is_alone = len(self._node.core.directory.places) == 1
        if files is not None and is_alone:
            with suppress(OSError):
                load(files)
                return  # a single node has no peer that would verify its certificate
        yield from check_peer_certificate(settings)

    def _find_data_folder_problems(self, settings: NodeSettings) -> Iterator[str]:
        folder = DataFolder(settings.node.data_dir)
        incarnation = find_required_incarnation(self._latest, self._node.core.machine.founded_unix_ms)
        try:
            folder.read_and_check_identity(settings.cluster.id, settings.node.id, incarnation)
            folder.check_api_still_exposed(loopback_only=settings.is_loopback_only)
            self._node.world.address_book.load()
        except IdentityError as error:
            yield str(error)


def _find_api_tls_problems(settings: NodeSettings) -> Iterator[Problem | str]:
    tls = api_tls_settings(settings)
    if tls is None:
        return
    try:
        if authorities := load_certificates(tls).client_authority:
            require_overlap_with_saved_authorities(authorities, settings.node.data_dir / LAST_AUTHORITY)
    except OSError as error:
        yield str(error)
    if tls.serves_api:  # with an expired certificate the node would start, but no client could connect
        yield from check_api_certificate(settings)


def _read_peer_certificates(settings: NodeSettings) -> RestartFacts:
    """Return the certificates and CAs that this node would use with its peers after a restart.

    The restart check returns them if it finds no problem in this node's own files. Comparing them with those of the
    peers may still reveal a problem.
    """
    files = raft_settings(settings).tls
    if files is None:
        return RestartFacts()
    try:
        authorities = read_pem(files.authority)
        chains = [read_pem(files.certificate)]
        if files.client is not None:
            chains.append(read_pem(files.client[0]))
        if sum(map(len, (authorities, *chains))) > PEM_BYTES_MAX:
            return RestartFacts()
        return RestartFacts(chains=tuple(map(strip_private_keys, chains)), authorities=strip_private_keys(authorities))
    except OSError, ValueError:  # one of the files is being replaced right now
        return RestartFacts()
