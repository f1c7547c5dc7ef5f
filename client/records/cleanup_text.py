"""A cleanup as one line of text: `file:path=a`, or with more parameters `s3,bucket=media:key=a`.

The parameter behind the colon runs to the end, so no file name can add or change a parameter. The others stand before
the colon, and their values hold no comma and no colon. Nothing is escaped or decoded.
"""

import re

from garbagetruck.client.records import Cleanup

_FORM = re.compile(r"(?P<handler>[^:={\s]+)(?::(?P<key>[^=]+)=(?P<value>.*))?", re.DOTALL)
_LONG_FORM = re.compile(
    r"(?P<handler>[^,:={\s]+)(?P<others>(?:,[^,:=\s]+=[^,:]*)+):(?P<key>[^,:=\s]+)=(?P<value>.*)",
    re.DOTALL,
)
"""No text fits both: only this form has an `=` before its first colon."""


def cleanup_of_text(text: str) -> Cleanup | None:
    """None if the text has neither form, or gives a parameter twice."""
    if found := _FORM.fullmatch(text):
        return Cleanup(found["handler"], **({found["key"]: found["value"]} if found["key"] else {}))
    if found := _LONG_FORM.fullmatch(text):
        pairs = [*(each.split("=", 1) for each in found["others"].split(",")[1:]), [found["key"], found["value"]]]
        if len(parameters := dict(pairs)) == len(pairs):
            return Cleanup(found["handler"], **parameters)
    return None


def text_of_cleanup(cleanup: Cleanup) -> str:
    """Empty if no text can express it, as when two values hold a comma."""
    pairs = [f"{key}={value}" for key, value in sorted(cleanup.parameters.items())]
    pairs.sort(key=lambda pair: ("," in pair or ":" in pair, pair.startswith("path=")))
    text = ":".join([",".join([cleanup.handler, *pairs[:-1]]), *pairs[-1:]])
    return text if cleanup_of_text(text) == cleanup else ""
