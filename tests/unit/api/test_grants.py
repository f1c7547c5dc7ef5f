"""The grants file, as people write it."""

from datetime import date

import pytest

from garbagetruck.cluster.access.grants import (
    GrantsError,
    find_holder_overlaps,
    format_proof_line,
    new_token,
    parse_grants,
    token_proof,
)
from tests.unit.api.callers import grant

TOKEN = new_token()
GOOD = f'[a]\nrole = "client"\nnamespaces = ["media"]\n{format_proof_line(TOKEN, date(1970, 1, 2))}\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_encodings_and_comments_change_nothing(encoding):
    grants = parse_grants(f"# für Bilder\n{GOOD}".replace("\n", "\r\n").encode(encoding))
    assert grants.digest == parse_grants(GOOD.encode()).digest
    found, expires_ms = grants.by_proof[token_proof(TOKEN)]
    assert (expires_ms, found.covers("media", "x"), found.may_clean("file:/x")) == (86_400_000, True, False)


MISTAKES = {
    "no grant": "# nothing",
    "'resource' is not a key": GOOD + 'resource = ["uploads/"]',
    "a.resources: must be a list": GOOD + "resources = []",
    "a.holders: must be a list": GOOD + 'holders = "a"',
    "a.resources[0]": GOOD + 'resources = ["uploads/*"]',
    "a.cleanups[0]": GOOD + 'cleanups = ["s3://bucket/a*"]',
    "NO-BREAK SPACE": GOOD.replace(" = ", " =\N{NO-BREAK SPACE}"),
    "a.role": GOOD.replace("client", "root"),
    "a.namespaces: is missing": GOOD.replace("namespaces", "#"),
    "[a] has this proof already": GOOD + GOOD.replace("[a]", "[b]"),
    "line 4 holds a token": GOOD.replace(token_proof(TOKEN), TOKEN),
    "64 hexadecimal digits": GOOD.replace(token_proof(TOKEN), TOKEN[4:]),
    "without quotes": GOOD.replace("1970-01-02", '"1970-01-02"'),
}


@pytest.mark.parametrize("told", MISTAKES)
def test_error_names_mistake_without_secret(told):
    with pytest.raises(GrantsError) as raised:
        parse_grants(MISTAKES[told].encode())
    assert told in str(raised.value)
    assert TOKEN[4:] not in str(raised.value)


def test_digest_matches_earlier_releases():
    assert parse_grants((grant("web", "client") + grant("web-api", "client")).encode()).digest == "b8755e63311d"


@pytest.mark.parametrize(
    ("other", "count"),
    [
        (grant("web-api", "client"), 0),
        (grant("other", "client", holders=["web-1"]), 1),
        (grant("other", "client", holders=["*"]), 1),
        (grant("web-api", "client", holders=["web-api-*", "web"]), 1),
        (grant("other", "admin", holders=["web-1"]), 1),
        (grant("other", "admin", holders=["*"]), 0),
        (grant("other", "viewer", holders=["*"]), 0),
        (grant("other", "client", ["elsewhere"], holders=["*"]), 0),
    ],
)
def test_overlapping_grants_are_detected(other, count):
    assert len(list(find_holder_overlaps(parse_grants((grant("web", "client", ["a"]) + other).encode())))) == count
