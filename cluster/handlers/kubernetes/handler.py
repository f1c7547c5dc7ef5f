"""The `kubernetes` handler. A cleanup deletes the object that it first observed, and waits until that is gone.

Invariants:

- An object is deleted only if it has the configured label, has the UID that the cleanup's first claim committed, and
  was not created after the lease and the grace had ended. Otherwise the object stays, and the cleanup becomes a dead
  letter. It cannot count as done, because the resource's later cleanups might delete something that the object uses.
- If the cleanup has the parameter `uid`, the object's age is not checked, and an object with another UID counts as
  missing.
- A cleanup ends only when the object is gone. That happens after its finalizers have run, and those of its dependents
  that have `blockOwnerDeletion`.
- If somebody else is deleting the object, the cleanup waits for that, and does not count it as its own deletion.

This module does not deal with the API's URLs (see api.py), or with the library lightkube (see connection.py).
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import ClassVar, override

from garbagetruck.base import pods
from garbagetruck.cluster.handlers import STOPPED, AttemptError, build_identity_changed_error, convert_import_errors
from garbagetruck.cluster.handlers.blocking import RunBlocking, run_directly
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupCall, CleanupResult, Handler, NotYet, Store
from garbagetruck.cluster.handlers.kubernetes.answers import ApiError
from garbagetruck.cluster.handlers.kubernetes.api import Api, BusyError, FoundObject
from garbagetruck.cluster.handlers.kubernetes.options import (
    NAMESPACES,
    SCHEME,
    KubernetesOptions,
    Place,
    describe_store,
    make_example_namespace,
    parse_location,
)

CHECK_TIMEOUT_S = 20.0
DELETIONS_PER_ATTEMPT_MAX = 5
"""The maximum number of times that one attempt reads an object and tries to delete it.

Retries are needed because the delete request is conditional, and fails if the object has changed in any way since it
was read, even if only in its status.
"""
AGE_MARGIN_S = 2.0
"""The margin of error for an object's age.

The API server reports its clock and creation times only in whole seconds.
"""


class KubernetesHandler(Handler):
    """A cleanup handler that deletes labelled objects of the configured kinds in one Kubernetes cluster."""

    scheme: ClassVar[str] = SCHEME

    _api: Api

    def __init__(self, options: KubernetesOptions, run_blocking: RunBlocking) -> None:
        self._options = options
        self._run_blocking = run_blocking
        self._stores = (describe_store(options),)

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return parse_location(parameters, self._options).target(self._options.cluster)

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
        """Return the Kubernetes cluster's UID as the store's id.

        If the UID is not readable and a kubeconfig is used, return the server's address instead. The handler's options
        alone would not identify the cluster: they name only the kubeconfig file, which could be edited to point at
        another cluster.
        """
        if uid := await self._api.identify_cluster():
            return {"": uid}
        return {"": self._api.connection.server} if self._options.kubeconfig else {}

    @override
    def check(self) -> Sequence[str]:
        """Connect to the API server, check the configured kinds and permissions, and return the problems found.

        This blocks, and must not be called from an event loop.
        """
        return asyncio.run(KubernetesHandler(self._options, run_directly).find_all_problems())

    @override
    async def start(self) -> None:
        self._api = await self._run_blocking(self._create_api)

    def _create_api(self) -> Api:
        with convert_import_errors():
            from garbagetruck.cluster.handlers.kubernetes.connection import ApiConnection
        connection = ApiConnection(self._options)
        connection.open()
        return Api(connection, self._options)

    @override
    async def probe(self) -> None:
        """Raise `ApiError` if the server belongs to the wrong cluster, or no configured kind of object can be deleted.

        If only some kinds are missing or not permitted, the handler stays usable for the other kinds.
        """
        await self._api.verify_cluster()
        problems = []
        async for problem in self._check_kinds_and_permissions():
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
            found = await self._find_object(parse_location(parameters, self._options))
        except BusyError as error:
            raise NotYet(str(error), again_in_s=error.again_in_s) from error
        return ABSENT if found is None else found.metadata.uid

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        place = parse_location(call.parameters, self._options)
        for _ in range(DELETIONS_PER_ATTEMPT_MAX):
            try:
                found = await self._find_object(place)
            except ApiError as error:
                return _convert_error_to_result(error, untouched=True)
            if found is None:
                return CleanupResult.already_gone()
            if (result := _build_result_if_not_deletable(found, call, self._options.label)) is not None:
                return result
            try:
                if await self._api.delete(place, found.metadata):
                    return CleanupResult.accepted("Kubernetes has accepted the deletion")
            except ApiError as error:
                return _convert_error_to_result(error, untouched=error.untouched)
        message = f"the object changed {DELETIONS_PER_ATTEMPT_MAX} times between reading and deleting it"
        return CleanupResult.failed(message, of_target=True, untouched=True)

    async def _find_object(self, place: Place) -> FoundObject | None:
        """Return the named object, or None if it does not exist or does not have the UID that the cleanup specifies."""
        found = await self._api.get(place)
        if found is None:
            return None
        has_other_uid = place.uid and place.uid != found.metadata.uid
        return None if has_other_uid else found

    async def find_all_problems(self) -> list[str]:
        """Start the handler, collect all problems with its connection, kinds and permissions, and stop it again."""
        try:
            async with AsyncExitStack() as started, asyncio.timeout(CHECK_TIMEOUT_S):
                await self.start()
                started.push_async_callback(self.stop)
                await self._api.verify_cluster()
                problems = [problem async for problem in self._check_kinds_and_permissions() if problem is not None]
                return list(dict.fromkeys(problems))  # this removes duplicates, and keeps the order
        except AttemptError as error:
            return [str(error)]
        except TimeoutError:
            return [f"the API server did not answer in {CHECK_TIMEOUT_S:g} s; check that it is reachable"]

    async def _check_kinds_and_permissions(self) -> AsyncIterator[str | None]:
        """For each configured kind and namespace, yield what prevents deletions there, or None if nothing does."""
        for kind in self._options.kinds:
            try:
                await self._api.discover_api_path(kind)
            except ApiError as error:
                yield str(error)
                continue
            for pattern in self._options.namespaces:
                namespace = make_example_namespace(pattern)
                name = namespace if kind == NAMESPACES else ""
                place = Place(kind, namespace, name)
                denied = " or ".join(
                    [verb for verb in ("get", "delete") if not await self._api.is_authorized(verb, place)]
                )
                role = "Role" if namespace == pattern and kind != NAMESPACES else "ClusterRole"
                if denied:
                    yield f"the account may not {denied} {kind} in {pattern}; {self._advise_on_role(role)}"
                else:
                    yield None

    def _advise_on_role(self, role: str) -> str:
        if pods.is_in_pod() and self._options.service_account:
            return f"allow it with a {role}, and a {role}Binding for this pod's `serviceAccountName`"
        return f"allow it with a {role}"


def _build_result_if_not_deletable(found: FoundObject, call: CleanupCall, label: str) -> CleanupResult | None:
    """Return the attempt's result if no delete request should be sent for this object now, or None to go ahead."""
    metadata = found.metadata
    if metadata.deletion_timestamp is not None:
        # Somebody else may have started this deletion. Setting `put_off` keeps it from being credited to this attempt.
        # If an earlier attempt requested the deletion, the GarbageTruck cluster has already recorded that.
        waits = f", and waits for the finalizers {', '.join(metadata.finalizers)}" if metadata.finalizers else ""
        return CleanupResult.accepted(f"the object is terminating{waits}", put_off=True)
    if (reason := _find_reason_not_to_delete(found, call, label)) is not None:
        return CleanupResult.failed(reason, retryable=False, of_target=True, untouched=True)
    if metadata.uid != call.identity:
        return build_identity_changed_error(call.identity, metadata.uid).result(untouched=True)
    return None if call.may_proceed() else CleanupResult.failed(STOPPED, untouched=True)


def _find_reason_not_to_delete(found: FoundObject, call: CleanupCall, label: str) -> str | None:
    """Return why the object must not be deleted (it was re-created, is too new, or lacks the label), or None."""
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


def _convert_error_to_result(error: ApiError, *, untouched: bool) -> CleanupResult:
    if isinstance(error, BusyError):
        return CleanupResult.accepted(str(error), again_in_s=error.again_in_s, put_off=True, untouched=untouched)
    return error.result(untouched=untouched)
