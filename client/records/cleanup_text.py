"""Parses and formats a cleanup as one line of text, such as `file:path=a` or `s3,bucket=media:key=a`.

The parameter after the colon extends to the end of the text, so a file name cannot inject or change a parameter. Any
other parameters come before the colon, and their values must not contain a comma or a colon. There is no escaping.
"""

import re

from garbagetruck.client.records.leases import Cleanup

_SHORT_FORM = re.compile(r"(?P<handler>[^:={\s]+)(?::(?P<key>[^=]+)=(?P<value>.*))?", re.DOTALL)
"""Matches a cleanup with at most one parameter, such as `file:path=a`."""
_LONG_FORM = re.compile(
    r"(?P<handler>[^,:={\s]+)(?P<others>(?:,[^,:=\s]+=[^,:]*)+):(?P<key>[^,:=\s]+)=(?P<value>.*)",
    re.DOTALL,
)
"""Matches a cleanup with several parameters.

Only this form has `=` before the first colon, so no text matches both.
"""


def parse_cleanup_text(text: str) -> Cleanup | None:
    """Parse a cleanup from text. Return None if the text is malformed or contains a parameter twice."""
    if found := _SHORT_FORM.fullmatch(text):
        parameters = {found["key"]: found["value"]} if found["key"] else {}
        return Cleanup(found["handler"], **parameters)
    if found := _LONG_FORM.fullmatch(text):
        pairs = [each.split("=", 1) for each in found["others"].split(",")[1:]]
        pairs.append([found["key"], found["value"]])
        parameters = dict(pairs)
        if len(parameters) == len(pairs):
            return Cleanup(found["handler"], **parameters)
    return None


def format_cleanup_text(cleanup: Cleanup) -> str:
    """Format a cleanup as text. Return "" if that is impossible, for example because two values contain a comma."""
    pairs = [f"{key}={value}" for key, value in sorted(cleanup.parameters.items())]
    # Only the last parameter may contain a comma or a colon, so such a parameter goes last. Otherwise `path` does.
    pairs.sort(key=lambda pair: ("," in pair or ":" in pair, pair.startswith("path=")))
    before_colon = ",".join([cleanup.handler, *pairs[:-1]])
    text = f"{before_colon}:{pairs[-1]}" if pairs else before_colon
    return text if parse_cleanup_text(text) == cleanup else ""
