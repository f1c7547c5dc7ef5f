"""The `kubernetes` handler: a cleanup deletes one object, the first that it sees under its name, and waits for its end.

Invariants:

- An object is deleted only if it has the label, has the UID that the cleanup's first claim committed, and was not
  created after lease and grace had ended. Otherwise it stays, and the cleanup becomes a dead letter: the name is not
  clean, and the resource's later cleanups might delete what the object uses.
- A cleanup ends only when the object is gone, which is after its finalizers and those of its dependents that
  have `blockOwnerDeletion`.
- An object that somebody else is deleting is awaited, and does not count as deleted here.

Must not know: URLs, lightkube.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import ClassVar

from typing_extensions import override

from garbagetruck.cluster.handlers import STOPPED, AttemptError, changed, importing_libraries
from garbagetruck.cluster.handlers.blocking import RunBlocking, run_directly
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupCall, CleanupResult, Handler, NotYet, Store
from garbagetruck.cluster.handlers.kubernetes.answers import ApiError
from garbagetruck.cluster.handlers.kubernetes.api import Api, BusyError, FoundObject
from garbagetruck.cluster.handlers.kubernetes.options import (
    NAMESPACES,
    SCHEME,
    KubernetesOptions,
    Place,
    example_of,
    locate,
    store_of,
)

CHECK_TIMEOUT_S = 20.0
DELETIONS_PER_ATTEMPT_MAX = 5
"""Any change of an object, as of its status, fails the deletion's precondition. The object is then read again."""
AGE_MARGIN_S = 2.0
"""The server gives both the creation time and its own time in whole seconds."""


class KubernetesHandler(Handler):
    """Deletes labelled objects of the named kinds and namespaces, in one cluster."""

    scheme: ClassVar[str] = SCHEME

    _api: Api

    def __init__(self, options: KubernetesOptions, run_blocking: RunBlocking) -> None:
        self._options = options
        self._run_blocking = run_blocking
        self._stores = (store_of(options),)

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return locate(parameters, self._options).target(self._options.cluster)

    @override
    def watched_files(self) -> Sequence[str]:
        if self._options.kubeconfig:
            return (self._options.kubeconfig,)
        return [str(Path(self._options.service_account, each)) for each in ("token", "ca.crt")]

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._stores

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        """Without a UID, a kubeconfig's server stands in for it: the place names only the file, which may change."""
        if uid := await self._api.identify_cluster():
            return {"": uid}
        return {"": self._api.connection.server} if self._options.kubeconfig else {}

    @override
    def check(self) -> Sequence[str]:
        """Connects, and asks for kinds and rights. Blocks, and must not be called on a loop."""
        return asyncio.run(KubernetesHandler(self._options, run_directly).problems())

    @override
    async def start(self) -> None:
        self._api = await self._run_blocking(self._open)

    def _open(self) -> Api:
        with importing_libraries():
            from garbagetruck.cluster.handlers.kubernetes.connection import ApiConnection
        connection = ApiConnection(self._options)
        connection.open()
        return Api(connection, self._options)

    @override
    async def probe(self) -> None:
        """Raise if this is another cluster, or if nothing can be deleted. A missing kind or right stops no other."""
        await self._api.verify_cluster()
        problems = []
        async for problem in self._survey():
            if problem is None:
                return
            problems.append(problem)
        raise ApiError(problems[0])

    @override
    async def stop(self) -> None:
        await self._api.connection.close()

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        try:
            found = await self._find(locate(parameters, self._options))
        except BusyError as error:
            raise NotYet(str(error), again_in_s=error.again_in_s) from error
        return ABSENT if found is None else found.metadata.uid

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        place = locate(call.parameters, self._options)
        for _ in range(DELETIONS_PER_ATTEMPT_MAX):
            try:
                found = await self._find(place)
            except ApiError as error:
                return _result_of(error, untouched=True)
            if found is None:
                return CleanupResult.already_gone()
            if (result := _without_deleting(found, call, self._options.label)) is not None:
                return result
            try:
                if await self._api.delete(place, found.metadata):
                    return CleanupResult.accepted("Kubernetes has accepted the deletion")
            except ApiError as error:
                return _result_of(error, untouched=error.untouched)
        message = f"the object changed {DELETIONS_PER_ATTEMPT_MAX} times between reading and deleting it"
        return CleanupResult.failed(message, of_target=True, untouched=True)

    async def _find(self, place: Place) -> FoundObject | None:
        found = await self._api.get(place)
        return found if found is not None and place.uid in ("", found.metadata.uid) else None

    async def problems(self) -> list[str]:
        """Start, find all that is wrong, and stop."""
        try:
            async with AsyncExitStack() as started, asyncio.timeout(CHECK_TIMEOUT_S):
                await self.start()
                started.push_async_callback(self.stop)
                await self._api.verify_cluster()
                return list(dict.fromkeys([problem async for problem in self._survey() if problem is not None]))
        except AttemptError as error:
            return [str(error)]
        except TimeoutError:
            return [f"the API server did not answer in {CHECK_TIMEOUT_S:g} s; see that it can be reached"]

    async def _survey(self) -> AsyncIterator[str | None]:
        """For each kind and namespace, what keeps the handler from cleaning there, or None."""
        for kind in self._options.kinds:
            try:
                await self._api.discover(kind)
            except ApiError as error:
                yield str(error)
                continue
            for pattern in self._options.namespaces:
                namespace = example_of(pattern)
                place = Place(kind, namespace, namespace if kind == NAMESPACES else "")
                denied = " or ".join([verb for verb in ("get", "delete") if not await self._api.may(verb, place)])
                role = "Role" if namespace == pattern and kind != NAMESPACES else "ClusterRole"
                yield f"the account may not {denied} {kind} in {pattern}; allow it with a {role}" if denied else None


def _without_deleting(found: FoundObject, call: CleanupCall, label: str) -> CleanupResult | None:
    """How the attempt ends if this object must not be deleted now, or None."""
    metadata = found.metadata
    if metadata.deletion_timestamp is not None:
        # The cluster remembers whether an earlier attempt has requested this deletion.
        waits = f", and waits for the finalizers {', '.join(metadata.finalizers)}" if metadata.finalizers else ""
        return CleanupResult.accepted(f"the object is terminating{waits}", put_off=True)
    if (reason := _reason_to_spare(found, call, label)) is not None:
        return CleanupResult.failed(reason, retryable=False, of_target=True, untouched=True)
    if metadata.uid != call.identity:
        return changed(call.identity, metadata.uid).result(untouched=True)
    return None if call.may_proceed() else CleanupResult.failed(STOPPED, untouched=True)


def _reason_to_spare(found: FoundObject, call: CleanupCall, label: str) -> str | None:
    uid = found.metadata.uid
    first = call.first_identity or call.identity
    remedy = "delete it yourself and retry the cleanup, or discard the cleanup"
    if first not in (ABSENT, uid):
        return f"the object was re-created, so it stays: its UID was {first}, and is {uid}; {remedy}"
    is_late = found.age_s is not None and found.age_s + AGE_MARGIN_S < call.overdue_s
    if is_late and "uid" not in call.parameters:
        return f"the object was created after its lease and grace had ended, so it stays; {remedy}"
    key, _, value = label.partition("=")
    if found.metadata.labels.get(key) != value:
        return (
            f"the object lacks the label {label}, so it stays; label it and retry the cleanup, or discard the cleanup"
        )
    return None


def _result_of(error: ApiError, *, untouched: bool) -> CleanupResult:
    if isinstance(error, BusyError):
        return CleanupResult.accepted(str(error), again_in_s=error.again_in_s, put_off=True, untouched=untouched)
    return error.result(untouched=untouched)
