"""What the addresses of all database servers share. It ensures that a title or an error shows no secret.

People write a password in many wrong places, so this does not look for one. A part of an address is shown only if it is
known and has the form of a single name or value. Any other part is left out, or refused without being quoted.
"""

import re
from collections.abc import Callable, Container
from urllib.parse import SplitResult, unquote

from garbagetruck.survey.errors import Failure, SurveyError

_FOR_APPLICATION = re.compile(
    r"charset|encoding|collation|useunicode|binaryprefix|timezone|parsetime|loc|reconnect|autocommit|initcommand"
    r"|sqlmode|serverversion|pool|poolsize|connectionlimit|connmaxage|connhealthchecks|preparedstatements|\w*timeout"
)
"""The parameters that only tune the application's own driver, as `simplify` writes them."""
_NAME = re.compile(r"[^=;&\s]*")
_VALUE = re.compile(r"[^=;@]*")
_OTHER_VALUES = frozendict(user=re.compile(r"[^=;]*"), options=re.compile(r"[^;@]*"))


def simplify(name: str) -> str:
    """Return a parameter's name in lower case and without `-` and `_`."""
    return re.sub(r"[-_]", "", name.lower())


def parse_parameters(
    parts: SplitResult, find_known: Callable[[str], str | None], *, secret: Container[str], examples: str
) -> dict[str, str]:
    """Return the parameters that `find_known` has a name for. Raise `SurveyError` if some part may hide a secret."""
    server = parts.netloc.rpartition("@")[2]
    if not all(map(_NAME.fullmatch, (parts.username or "", server, parts.path))):
        remedy = "begin the parameters with ? and separate them with &; in a name, write = ; & space as %3D %3B %26 %20"
        raise SurveyError(Failure.SETTINGS, "the address has a user, a host or a database that is not valid", remedy)
    parameters = {}
    for number, pair in enumerate(filter(None, parts.query.split("&")), 1):
        written, equals, value = pair.partition("=")
        subject = f"parameter number {number} of the address"
        name = find_known(written)
        if equals and not name and _FOR_APPLICATION.fullmatch(simplify(written)):
            continue
        if not (equals and name):
            remedy = f"leave it out, or use one such as {examples}; write & within a value as %26"
            raise SurveyError(Failure.SETTINGS, f"{subject} is not supported", remedy)
        if name not in secret and not _OTHER_VALUES.get(name, _VALUE).fullmatch(value):
            remedy = "separate the parameters with &; in a password or a value, write / ? = ; @ as %2F %3F %3D %3B %40"
            raise SurveyError(Failure.SETTINGS, f"{subject} is not valid", remedy)
        parameters[name] = unquote(value)
    return parameters
