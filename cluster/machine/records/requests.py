"""FORMAT: the record by which a repeated request gets its first response again."""

from garbagetruck.cluster.machine.records.record import Record

RequestKey = tuple[str, str, str]
"""The key by which requests are deduplicated: (namespace, caller, request_id).

The caller is a holder's name, a session id or an operator's name.
"""


class RequestRecord(Record, frozen=True):
    """The stored result of a request, so that a retry with the same `request_id` gets the same response."""

    payload_hash: int
    recorded_ms: int
    subject: str
    """What the request produced, in one of three forms.

    The forms are `lease:ID`, `session:ID`, and, for an operator's call, `outcome:` followed by the encoded outcome.
    """
