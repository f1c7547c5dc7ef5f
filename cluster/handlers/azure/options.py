"""Parses and validates an `azure` handler's options and a cleanup's parameters, without I/O.

A key follows the rules of `handlers/buckets.py`. In addition, none of its segments ends with a dot, because Azure may
drop such dots, and would then take two keys for one blob.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import override

import msgspec

from garbagetruck.base.object_stores import AZURE
from garbagetruck.cluster.handlers import reject_unknown_parameters
from garbagetruck.cluster.handlers.azure.account import (
    Account,
    AccountError,
    parse_account_url,
    parse_connection_string,
)
from garbagetruck.cluster.handlers.buckets import (
    Buckets,
    Location,
    check_bucket_count,
    check_prefixes,
    choose_bucket,
    read_key,
    require_allowed_key,
)
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, read_options, reject_inline_secret

_CONTAINER = re.compile(r"(?=.{3,63}$)[a-z0-9]+(?:-[a-z0-9]+)*")
"""Matches the name of a container. Azure's own, such as `$root` and `$logs`, are left out on purpose."""
_FINAL_DOT = re.compile(r"\.(?:/|$)")


class AzureOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of an `azure` handler."""

    containers: dict[str, list[str]]
    """For each container, the prefixes under which blobs may be deleted. Each ends with a slash, or is `*`."""
    connection_string: str | None = None
    account_url: str | None = None
    ambient_credentials: bool = False
    """Whether to sign in to `account_url` with the identity of the node's pod or machine."""

    @override
    def __repr__(self) -> str:
        return f"AzureOptions(containers={self.containers!r}, [hidden])"


def read_azure_options(handler: str, options: Mapping[str, object]) -> tuple[Account, Buckets]:
    """Return the account and the containers that the options name. Raise `HandlerSettingsError` if they are invalid."""
    read = read_options(handler, options, AzureOptions)
    _check_containers(handler, read.containers)
    account = _read_account(handler, read)
    if account.list_secrets():
        reject_inline_secret(handler, options, "connection_string")
    return account, read.containers


def parse_location(parameters: Mapping[str, str], containers: Buckets) -> Location:
    """Return the blob or prefix that a cleanup's parameters name. Raise `InvalidParametersError` if invalid."""
    reject_unknown_parameters(parameters, ("container", "key", "prefix"), "give `container`, and `key` or `prefix`")
    location = Location(choose_bucket(AZURE, parameters, containers), read_key(parameters))
    if _FINAL_DOT.search(location.key):
        name = "prefix" if location.is_prefix else "key"
        raise InvalidParametersError(name, "has a segment that ends with a dot, which Azure may drop", "leave it out")
    require_allowed_key(location.key, containers[location.bucket])
    return location


def _check_containers(handler: str, containers: Buckets) -> None:
    check_bucket_count(handler, "containers", containers)
    for container, prefixes in containers.items():
        option = f"containers.{container}"
        if not _CONTAINER.fullmatch(container):
            remedy = "use 3 to 63 characters from a-z and 0-9, with single hyphens between them"
            raise HandlerSettingsError(handler, option, "is not the name of an ordinary container", remedy)
        check_prefixes(AZURE, handler, option, prefixes)
        if any("\\" in each or _FINAL_DOT.search(each) for each in prefixes):
            problem = "has a prefix with `\\`, or with a dot before a slash, which Azure may read as another prefix"
            raise HandlerSettingsError(handler, option, problem, "use prefixes without them")


def _read_account(handler: str, options: AzureOptions) -> Account:
    either = "give either connection_string, or account_url with ambient_credentials = true"
    if options.connection_string is not None:
        if options.account_url is not None or options.ambient_credentials:
            problem = "is given together with account_url or ambient_credentials"
            raise HandlerSettingsError(handler, "connection_string", problem, either)
        with _as_settings_error(handler, "connection_string"):
            return parse_connection_string(options.connection_string)
    if options.account_url is None:
        missing = "account_url" if options.ambient_credentials else "connection_string"
        raise HandlerSettingsError(handler, missing, "is missing", either)
    if not options.ambient_credentials:
        raise HandlerSettingsError(handler, "ambient_credentials", "must be true for account_url", either)
    with _as_settings_error(handler, "account_url"):
        return parse_account_url(options.account_url)


@contextmanager
def _as_settings_error(handler: str, option: str) -> Iterator[None]:
    try:
        yield
    except AccountError as error:
        raise HandlerSettingsError(handler, option, error.problem, error.remedy) from None
