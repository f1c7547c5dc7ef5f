"""Finds out whether a running node could start again and rejoin, with its files as they are now.

A node keeps its last good files and its open connections, so it works on long after a start would fail.

Invariants:
- It judges the files that the next start would read. So a change that needs a restart does not forbid that restart.
- It reports only what is certain. A node starts without its stores and its storage, so those are not examined.
- It changes nothing, and no error in it ends the node.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from operator import attrgetter
from pathlib import Path

import structlog

from garbagetruck.base.following import fingerprint_files
from garbagetruck.base.reading import read_pem
from garbagetruck.cluster.access.certificates import check_authority_stays, load_certificates, without_keys
from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.cleanup.adapters import check_handlers
from garbagetruck.cluster.config.checks import Problem, SettingsError, api_tls, raft_settings
from garbagetruck.cluster.config.loading import SET_THE_VARIABLE, LoadedSettings, leaves
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.members.identity import DataFolder, IdentityError
from garbagetruck.cluster.node.compose import LAST_AUTHORITY, NodeParts
from garbagetruck.cluster.node.preflight import (
    check_api_certificate,
    check_authorities,
    check_grants,
    check_peer_certificate,
)
from garbagetruck.cluster.raft.tls import load
from garbagetruck.cluster.status import RestartFacts

REUSE_S = 0.1
"""A result answers all questions for this long, which bounds what a flood of calls costs."""
PROBLEM_CHARACTERS_MAX = 1_000
PEM_BYTES_MAX = 32_768
"""Larger certificate files are not sent to peers, and so not compared with theirs."""

_log = structlog.get_logger(__name__)


class RestartCheck:
    """Runs on the node's main loop, and reads the files on one thread at a time."""

    def __init__(self, loaded: LoadedSettings, node: NodeParts) -> None:
        self._at_start = loaded
        self._latest = loaded
        self._node = node
        self._good_version: object = None
        """The version of the configuration's files when they last had no problem."""
        self._facts: RestartFacts | None = None
        self._wanted = asyncio.Event()
        self._done = asyncio.Event()

    async def facts(self, within_s: float) -> RestartFacts | None:
        """Check now. If that takes longer than `within_s`, return the previous result; None before the first."""
        self._wanted.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._done.wait()
        return self._facts

    async def run(self) -> None:
        """Check whenever `facts` asks, until cancelled."""
        while True:
            await self._wanted.wait()
            try:
                self._take(await self._node.world.threads.run_blocking(self._examine))
            except Exception:  # noqa: BLE001 - all nodes read the same files, and none may die of them
                _log.exception("restart_not_checked")
            self._done.set()
            await asyncio.sleep(REUSE_S)
            self._done.clear()
            self._wanted.clear()

    def _take(self, facts: RestartFacts) -> None:
        before = self._facts.problem if self._facts else ""
        if facts.problem and facts.problem != before:
            _log.warning("cannot_restart", reason=facts.problem)
        self._facts = facts

    # -- These block ---------------------------------------------------------------------------------------------------

    def _examine(self) -> RestartFacts:
        if problem := next(self._problems(), None):
            return RestartFacts(problem=str(problem)[:PROBLEM_CHARACTERS_MAX])
        return _peer_certificates(self._latest.settings)

    def _problems(self) -> Iterator[Problem | str]:
        version = self._version()
        if version != self._good_version:
            if problem := next(self._configuration_problems(), None):
                yield problem
                return
            self._good_version = version
        settings = self._latest.settings
        yield from self._peer_tls_problems(settings)
        yield from _api_tls_problems(settings)
        if settings.node.data_dir == self._at_start.settings.node.data_dir:  # otherwise it moves while the node is down
            yield from self._folder_problems(settings)
        level_used = self._node.core.machine.level_used
        if settings.node.feature_level < level_used:
            yield Problem("node.feature_level", f"the cluster uses level {level_used} already", "remove the setting")

    def _version(self) -> object:
        """A value that changes with the configuration, and with every file that it names."""
        settings = self._latest.settings
        registry = self._node.world.handlers
        values = (attrgetter(".".join(leaf.path))(settings) for leaf in leaves())
        folders = (settings.node.data_dir, settings.storage.folder)
        files = [each for each in values if isinstance(each, Path) and each not in folders]
        files += (Path(file) for each in settings.handlers.values() for file in each.secret_files())
        files += (Path(file) for each in registry.handlers for file in each.files)
        return fingerprint_files([*self._latest.files, *files]), registry.problem

    def _configuration_problems(self) -> Iterator[Problem]:
        try:
            if self._at_start.files:
                self._latest = self._at_start.read_again()
        except SettingsError as error:
            # Only a restart can bring a new variable, and this process cannot see whether it will.
            yield from (each for each in error.problems if each.remedy != SET_THE_VARIABLE)
        settings = self._latest.settings
        registry = self._node.world.handlers
        proven = [] if registry.problem else [each.settings for each in registry.handlers]
        unproven = {name: each for name, each in settings.handlers.items() if each not in proven}
        yield from check_handlers(unproven, look=False)
        yield from check_authorities(settings.raft.tls_authority, settings.api_tls.client_authority)
        if Mode(settings.access.mode) is Mode.ENFORCE:  # it would start, but refuse every call
            yield from check_grants(settings.access.grants)

    def _peer_tls_problems(self, settings: NodeSettings) -> Iterator[Problem]:
        files = raft_settings(settings).tls
        is_alone = len(self._node.core.directory.places) == 1
        if files is not None and is_alone:
            with suppress(OSError):
                load(files)
                return  # nobody judges its certificate
        yield from check_peer_certificate(settings)

    def _folder_problems(self, settings: NodeSettings) -> Iterator[str]:
        folder = DataFolder(settings.node.data_dir)
        try:
            folder.find(settings.cluster.id, settings.node.id, settings.cluster.incarnation)
            folder.check_reach(loopback_only=all(each.is_loopback for each in settings.client_listeners.values()))
            self._node.world.address_book.load()
        except IdentityError as error:
            yield str(error)


def _api_tls_problems(settings: NodeSettings) -> Iterator[Problem | str]:
    tls = api_tls(settings)
    if tls is None:
        return
    try:
        if authorities := load_certificates(tls).client_authority:
            check_authority_stays(authorities, settings.node.data_dir / LAST_AUTHORITY)
    except OSError as error:
        yield str(error)
    if tls.serves_api:  # with wrong dates it would start, but no client could connect
        yield from check_api_certificate(settings)


def _peer_certificates(settings: NodeSettings) -> RestartFacts:
    """The facts of a node whose own files are good. Only a comparison with its peers can still show a problem."""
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
        return RestartFacts(chains=tuple(map(without_keys, chains)), authorities=without_keys(authorities))
    except (OSError, ValueError):  # a file is being replaced
        return RestartFacts()
