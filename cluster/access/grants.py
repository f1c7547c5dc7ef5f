"""Grants: the file's format, and what a grant allows.

Invariants:
- Grants only add. A proof belongs to one grant, and whatever that grant does not allow is refused.
- No error quotes a proof or a token.

Must not know: gRPC, the node, or the time.
"""

import hashlib
import re
import secrets
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, time
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

from garbagetruck.base.reading import TOML_BYTES_MAX, TextError, check_size, decode, parse_toml, read_bytes
from garbagetruck.cluster.machine.model import worker_prefix
from garbagetruck.cluster.machine.validation import NAMESPACE_FORM

READ = "read"
LEASE = "lease"
WORK = "work"
OPERATE = "operate"
ADMIN = "admin"
ROLES: Mapping[str, tuple[str, ...]] = {
    "monitor": (),
    "viewer": (READ,),
    "client": (READ, LEASE),
    "worker": (WORK,),
    "operator": (READ, OPERATE),
    "admin": (READ, LEASE, WORK, OPERATE, ADMIN),
}
ALL = "*"
REQUESTS_PER_SECOND = 5_000

_LISTS = {
    "namespaces": (rf"\*|{NAMESPACE_FORM.pattern}", 'a namespace, or "*" for all'),
    "resources": (r".*[^*]", 'a name, or a prefix that ends in "/"; leave the key out for all'),
    "cleanups": (
        r"\*|[a-z0-9+.-]+:/(?!/)[^*]*|(?:s3://[^*/]+|file://(?=/)|(?=/))(?:/(?!\.\.?(?:/|$))[^*/]+)*/?",
        'a path such as "/srv/uploads/" or a URL such as "s3://media/tmp/", without `*`, `..` and `//`; a target; or "*"',
    ),
    "handlers": (r"[^*]+", "a handler's name; leave the key out for all"),
    "holders": (r"\*|[^*]+\*?", 'a name, which may end in "*"'),
}
"""For each list of a grant: the form of an entry, and its description."""
_REQUIRED = ("role", "proofs", "namespaces")
_KEYS = ("role", "proofs", *_LISTS, "requests_per_second")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
_CASELESS_PROOF = re.compile(r"sha256:[0-9a-f]{64}|dns:[a-z0-9._-]+")
_URI = re.compile(r"(?:[a-z][a-z0-9+.-]*://|urn:)[^\s*]+")
_TOKEN = re.compile(r"gtk_[A-Za-z0-9_-]{32}")


class Mode(StrEnum):
    OFF = "off"
    """Credentials are accepted and ignored."""
    OBSERVE = "observe"
    """Every call passes, and what `enforce` would refuse is counted."""
    ENFORCE = "enforce"


class GrantsError(ValueError):
    """The grants file is not valid. The message is for users."""


@dataclass(frozen=True, slots=True)
class Grant:
    """What one kind of caller may do. docs/reference/grants.md describes the fields."""

    name: str
    role: str
    namespaces: tuple[str, ...]
    holders: tuple[str, ...] = ()
    resources: tuple[str, ...] = ()
    cleanups: tuple[str, ...] = ()
    handlers: tuple[str, ...] = ()
    requests_per_second: int = REQUESTS_PER_SECOND
    longer: tuple["Grant", ...] = field(default=(), repr=False)
    """The grants that take some of its default holders, as `web-api` does from `web`. They are not in the digest."""
    spelled: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """The targets that the paths and URLs in `cleanups` mean on this node: see `spellings`."""
    explained: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """`cleanups` as a refusal lists them: an entry that names a store and allows nothing says why."""

    def can(self, verb: str) -> bool:
        return verb in ROLES[self.role]

    def enters(self, namespace: str) -> bool:
        """The empty namespace is the whole cluster."""
        return namespace in self.namespaces or ALL in self.namespaces

    def covers(self, namespace: str, resource: str = "") -> bool:
        """The empty resource is the whole namespace."""
        return self.enters(namespace) and (not self.resources or _within(resource, self.resources))

    def may_clean(self, target: str) -> bool:
        return ALL in self.cleanups or _within(target, self.cleanups) or _within(target, self.spelled)

    def may_scan(self, target: str) -> bool:
        return self.covers("") or self.may_clean(target)

    def owns(self, namespace: str, holder: str) -> bool:
        return _matches(holder, self.holders) and not (self.longer and self.yields_to(namespace, holder))

    def yields_to(self, namespace: str, holder: str) -> str:
        """The longer grant name that has this holder, or ""."""
        for each in self.longer:
            named = _matches(holder, _default_holders(each.name))
            if named and each.enters(namespace) and _matches(holder, each.holders):
                return each.name
        return ""


def _default_holders(name: str) -> tuple[str, str]:
    return name, f"{name}-*"


def _matches(holder: str, patterns: tuple[str, ...]) -> bool:
    for each in patterns:  # noqa: SIM110 - every acquire comes here, and a generator is slower
        if holder.startswith(each[:-1]) if each[-1] == ALL else holder == each:
            return True
    return False


def _within(name: str, patterns: tuple[str, ...]) -> bool:
    for each in patterns:  # noqa: SIM110 - as in `_matches`
        if name.startswith(each) if each[-1] == "/" else name == each:
            return True
    return False


class Proven(NamedTuple):
    """The grant that a proof belongs to, and when the proof expires in milliseconds since 1970 (0: never)."""

    grant: Grant
    expires_ms: int


@dataclass(frozen=True, slots=True)
class Grants:
    by_name: Mapping[str, Grant]
    by_proof: Mapping[str, Proven]
    digest: str
    """The same for files that differ only in layout and comments."""


def new_token() -> str:
    """256 random bits. The prefix lets secret scanners find a leaked token."""
    return f"gtk_{secrets.token_urlsafe(32)}"


def token_proof(token: str) -> str:
    """What the grants file keeps of a token. Only this is compared, so timing reveals nothing about the token."""
    return f"sha256:{hashlib.sha256(token.encode(errors='replace')).hexdigest()}"


def proof_line(token: str, expires: date | None = None) -> str:
    """The line of the grants file for a token."""
    if expires is None:
        return f'proofs = ["{token_proof(token)}"]'
    return f'proofs = [{{ proof = "{token_proof(token)}", expires = {expires.isoformat()} }}]'


def read_grants(path: Path) -> bytes:
    """The content for `parse_grants`. Raises `FileError`."""
    return read_bytes(path, TOML_BYTES_MAX)


def parse_grants(content: bytes) -> Grants:
    """Raises `GrantsError`."""
    tables = _tables(content)
    by_name = {name: _grant(name, table) for name, table in tables.items()}
    longer: defaultdict[str, list[Grant]] = defaultdict(list)
    for name, grant in by_name.items():
        for dash in re.finditer("-", name) if grant.can(LEASE) else ():
            longer[name[: dash.start()]].append(grant)
    by_proof: dict[str, Proven] = {}
    for name, table in tables.items():
        if "holders" not in table:
            by_name[name] = replace(by_name[name], longer=tuple(longer[name]))
        grant = by_name[name]
        for position, entry in enumerate(table["proofs"]):
            place = f"{name}.proofs[{position}]"
            proof, expires_ms = _proof(place, entry)
            if proof in by_proof:
                raise GrantsError(f"{place}: [{by_proof[proof].grant.name}] has this proof already; list it once")
            by_proof[proof] = Proven(grant, expires_ms)
    if not by_proof:
        raise GrantsError("the file has no grant with a proof, so it would refuse everybody; add one")
    return Grants(by_name, by_proof, hashlib.sha256(ascii(sorted(by_proof.items())).encode()).hexdigest()[:12])


def overlaps(grants: Grants) -> Iterator[str]:
    """A sentence for each two grants that share holder names in a namespace.

    An admin's names may include others': it can end their leases anyway.
    """
    leasing = [each for each in grants.by_name.values() if each.can(LEASE)]
    by_pattern: defaultdict[str, list[Grant]] = defaultdict(list)
    for grant in leasing:
        for pattern in () if grant.can(OPERATE) else grant.holders:
            by_pattern[pattern].append(grant)
    told: set[frozenset[str]] = set()
    for grant, pattern in ((each, pattern) for each in leasing for pattern in each.holders):
        stem = pattern.removesuffix(ALL)
        including = (pattern, *(stem[:end] + ALL for end in range(len(stem) + 1)))
        for other in (other for each in including for other in by_pattern.get(each, ())):
            pair = frozenset((grant.name, other.name))
            if other is grant or pair in told:
                continue
            for namespace in (*grant.namespaces, *other.namespaces):
                if all(each.enters(namespace) and each.owns(namespace, pattern) for each in (grant, other)):
                    told.add(pair)
                    yield (
                        f'{other.name} and {grant.name} share the holders "{pattern}" in namespace "{namespace}", so'
                        " each can release the other's leases; give them different `holders` unless you want that"
                    )
                    break


def _tables(content: bytes) -> dict[str, Any]:
    try:
        check_size(content, TOML_BYTES_MAX)
        text = decode(content)
        if not (found := _TOKEN.search(text)):
            return parse_toml(text)
    except TextError as error:
        raise GrantsError(f"the file {error}") from None
    line = text.count("\n", 0, found.start()) + 1
    raise GrantsError(f'line {line} holds a token; write only its proof, "sha256:…", which `access token` prints')


def _grant(name: str, table: object) -> Grant:
    if not isinstance(table, dict):
        raise GrantsError(f"{name!r} is not a grant; begin each grant with its name, as in [resizer]")
    if not _NAME.fullmatch(name):
        raise GrantsError(f"{name!r} cannot name a grant; use up to 64 ASCII letters, digits and `._@-`")
    for key in table:
        if key not in _KEYS:
            raise GrantsError(f"{name}: {key!r} is not a key of a grant; there are: {', '.join(_KEYS)}")
    for key in _REQUIRED:
        if key not in table:
            raise GrantsError(f"{name}.{key}: is missing; every grant needs {', '.join(_REQUIRED)}")
    role = table["role"]
    rate = table.get("requests_per_second", REQUESTS_PER_SECOND)
    if not isinstance(role, str) or role not in ROLES:
        raise GrantsError(f"{name}.role: must be one of {', '.join(ROLES)}")
    if type(rate) is not int or not 0 < rate < 2**31:
        raise GrantsError(f"{name}.requests_per_second: must be a whole number above 0, without quotes")
    if not isinstance(table["proofs"], list):
        raise GrantsError(f'{name}.proofs: must be a list, as in ["sha256:…"]')
    lists = {"holders": _default_holders(name), **{key: _list(name, key, table[key]) for key in _LISTS if key in table}}
    if role == "worker" and "cleanups" not in lists:
        if "handlers" not in lists:
            raise GrantsError(f'{name}.handlers: is missing; name the handlers that it works for, as in ["carts"]')
        lists["cleanups"] = tuple(map(worker_prefix, lists["handlers"]))
    return Grant(name, role, requests_per_second=rate, longer=(), spelled=(), explained=(), **lists)


def _list(name: str, key: str, entries: object) -> tuple[str, ...]:
    form, description = _LISTS[key]
    if not isinstance(entries, list) or (not entries and key != "cleanups"):
        raise GrantsError(f'{name}.{key}: must be a list, ["…"], with at least one entry: {description}')
    for position, entry in enumerate(entries):
        if not (isinstance(entry, str) and entry == entry.strip() and re.fullmatch(form, entry)):
            raise GrantsError(f"{name}.{key}[{position}]: must be {description} (in quotes, without outer spaces)")
    return tuple(entries)


def _proof(place: str, entry: object) -> tuple[str, int]:
    expires_ms = 0
    if isinstance(entry, dict):
        expires = entry.get("expires")
        if entry.keys() != {"proof", "expires"} or not isinstance(expires, date):
            raise GrantsError(f'{place}: write {{ proof = "sha256:…", expires = 2030-06-30 }}, the date without quotes')
        moment = expires if isinstance(expires, datetime) else datetime.combine(expires, time())
        entry = entry["proof"]
        expires_ms = max(1, int(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000))
    if isinstance(entry, str) and _CASELESS_PROOF.fullmatch(entry.lower()):
        return entry.lower(), expires_ms
    if isinstance(entry, str) and _URI.fullmatch(entry):
        return entry, expires_ms
    raise GrantsError(f'{place}: must be "sha256:" with 64 hexadecimal digits, a certificate\'s URI, or "dns:NAME"')


def certificate_proofs(uris: list[str], dns_names: list[str]) -> tuple[str, ...]:
    """What a certificate proves. Several URIs prove nothing, and no name can pass for the proof of a token."""
    if len(uris) > 1:
        return ()
    return (*filter(_URI.fullmatch, uris), *(f"dns:{name.lower()}" for name in dns_names))
