"""Parses the address of a PostgreSQL database, as its frameworks write it."""

import os
import re
from collections.abc import Mapping
from urllib.parse import SplitResult, quote, urlencode

from garbagetruck.storage.postgres.address import KNOWN_PARAMETERS, SECRET_PARAMETERS, Address, split_uri
from garbagetruck.storage.postgres.tls_mode import CHOOSE_TLS_MODE, NO_TLS_MODE, lacks_tls_mode
from garbagetruck.survey.databases.addresses import parse_parameters
from garbagetruck.survey.errors import Failure, SurveyError

_PARAMETERS = frozendict({name: name for name in (*KNOWN_PARAMETERS, "search_path", "role")})
_HARMLESS_OPTION = re.compile(r'(?<![^\s+])(?:-c[\s+]*|--)?(?:search_path|role|endpoint|project)=[\w$",.-]+')
"""The options that decide what is read. Any other one may be a secret of the application."""


def parse_address(dsn: str) -> Address:
    """Raise `SurveyError`."""
    try:
        parts = split_uri(dsn)
    except ValueError as error:
        raise _refuse(str(error)) from None
    parameters = parse_parameters(parts, _PARAMETERS.get, secret=SECRET_PARAMETERS, examples="sslmode or options")
    address = Address(_join(parts, parameters))
    if address.problem:
        raise _refuse(address.problem)
    if lacks_tls_mode(address, address.hosts, os.environ):
        raise SurveyError(Failure.SETTINGS, f"the address {NO_TLS_MODE}", CHOOSE_TLS_MODE)
    if len(address.hosts) > 1 and not address.target_session_attrs:
        address.target_session_attrs = "primary"  # the pool's default would refuse a role that is read-only by default
    options = " ".join(_HARMLESS_OPTION.findall(parameters.get("options", "")))
    address.described = Address(_join(parts, parameters | {"options": options})).described
    return address


def _join(parts: SplitResult, parameters: Mapping[str, str]) -> str:
    query = urlencode(parameters, quote_via=quote, errors="surrogateescape")
    return f"{parts.scheme}://{parts.netloc}{parts.path}?{query}"


def _refuse(message: str) -> SurveyError:
    problem, _, remedy = message.partition("; ")
    return SurveyError(Failure.SETTINGS, problem, remedy or "write postgresql://ROLE@HOST/DATABASE")
