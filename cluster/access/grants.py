"""Parses the grants file, and decides what a grant allows.

A "grant" is a named set of permissions. A "proof" identifies the grant's callers: it is the hash of a token, or a name
in a client certificate. A "verb" is a kind of action, such as read or lease, and a "role" is a set of verbs.

Invariants:
- There are no deny rules. Each proof belongs to one grant, and whatever that grant does not allow is refused.
- Error messages never quote a proof or a token.

This module does not deal with gRPC or with a node's state, and never reads the current time.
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

from garbagetruck.base.object_stores import URL_CHOICES, URL_PATTERN
from garbagetruck.base.reading import TOML_BYTES_MAX, TextError, check_size, decode, parse_toml, read_bytes
from garbagetruck.cluster.machine.records import worker_prefix
from garbagetruck.cluster.machine.records.validation import NAMESPACE_FORM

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
        rf"\*|[a-z0-9+.-]+:/(?!/)[^*]*|(?:{URL_PATTERN}[^*/]+|file://(?=/)|(?=/))(?:/(?!\.\.?(?:/|$))[^*/]+)*/?",
        f'a path such as "/srv/uploads/" or an {URL_CHOICES} URL, without `*`, `..` and `//`; a target; or "*"',
    ),
    "handlers": (r"[^*]+", "a handler's name; leave the key out for all"),
    "holders": (r"\*|[^*]+\*?", 'a name, which may end in "*"'),
}
"""For each list-valued key of a grant: the regex that its entries must match, and a description for errors."""
_REQUIRED = ("role", "proofs", "namespaces")
_KEYS = ("role", "proofs", *_LISTS, "requests_per_second")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
_CASELESS_PROOF = re.compile(r"sha256:[0-9a-f]{64}|dns:[a-z0-9._-]+")
_URI = re.compile(r"(?:[a-z][a-z0-9+.-]*://|urn:)[^\s*]+")
_TOKEN = re.compile(r"gtk_[A-Za-z0-9_-]{32}")
_JOINED_WORDS = re.compile(r"[,;|\s]")
_JOINED_PATHS = re.compile(r"[,;]|/[|\s]|[|\s](?:/|[a-z0-9]+:/)")
"""Matches signs of several paths in one entry. A space alone is none, because many names of files have one."""
_SPLIT_ENTRY = 'if you mean several, give each its own quotes, as in ["a", "b"]'


class Mode(StrEnum):
    OFF = "off"
    """Access control is disabled: credentials are accepted but ignored."""
    OBSERVE = "observe"
    """Every call is allowed, but the calls that `enforce` mode would refuse are counted."""
    ENFORCE = "enforce"


class GrantsError(ValueError):
    """The grants file is invalid. The error's message is shown to users."""


@dataclass(frozen=True, slots=True)
class Grant:
    """The permissions of one kind of caller. docs/reference/grants.md describes the fields."""

    name: str
    role: str
    namespaces: tuple[str, ...]
    holders: tuple[str, ...] = ()
    resources: tuple[str, ...] = ()
    cleanups: tuple[str, ...] = ()
    handlers: tuple[str, ...] = ()
    requests_per_second: int = REQUESTS_PER_SECOND
    longer: tuple[Grant, ...] = field(default=(), repr=False)
    """The other grants that may lease, and whose names are this grant's name plus a dash and a suffix.

    They are listed so that a grant `web` cannot use the default holder names of a grant `web-api`. The field is empty
    if the grant lists its own `holders`. It does not affect the hash of the grants.
    """
    spelled: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """The canonical targets that the paths and URLs in `cleanups` resolve to on this node. See `spellings.py`."""
    explained: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """The entries of `cleanups`, formatted for error messages.

    If an entry refers to a store but allows no cleanup in it, the text also says why.
    """

    def can(self, verb: str) -> bool:
        """Return True if the grant's role includes this verb."""
        return verb in ROLES[self.role]

    def covers_namespace(self, namespace: str) -> bool:
        """Return True if the grant has access to the namespace. An empty `namespace` means the whole cluster."""
        return namespace in self.namespaces or ALL in self.namespaces

    def covers(self, namespace: str, resource: str = "") -> bool:
        """Return True if the grant has access to the resource. An empty `resource` means the whole namespace."""
        return self.covers_namespace(namespace) and (
            not self.resources or _matches_path_pattern(resource, self.resources)
        )

    def may_clean(self, target: str) -> bool:
        """Return True if the grant allows cleanups that delete this target."""
        return (
            ALL in self.cleanups
            or _matches_path_pattern(target, self.cleanups)
            or _matches_path_pattern(target, self.spelled)
        )

    def may_scan(self, target: str) -> bool:
        """Return True if the grant may inspect the target.

        The grant must either cover the whole cluster, or be allowed to clean that target.
        """
        return self.covers("") or self.may_clean(target)

    def owns(self, namespace: str, holder: str) -> bool:
        """Return True if the grant's callers may use this holder name in the namespace."""
        return _matches_holder_pattern(holder, self.holders) and not (
            self.longer and self.find_other_grant_for_holder(namespace, holder)
        )

    def find_other_grant_for_holder(self, namespace: str, holder: str) -> str:
        """Return the name of another grant that may use this holder name, or "" if there is none.

        Only grants whose names extend this grant's name are searched, such as `web-api` for `web`: see `longer`.
        """
        for each in self.longer:
            named = _matches_holder_pattern(holder, _default_holders(each.name))
            if named and each.covers_namespace(namespace) and _matches_holder_pattern(holder, each.holders):
                return each.name
        return ""


def _default_holders(name: str) -> tuple[str, str]:
    return name, f"{name}-*"


def _matches_holder_pattern(holder: str, patterns: tuple[str, ...]) -> bool:
    """Return True if the holder name matches any pattern. A pattern that ends in "*" is a prefix."""
    for each in patterns:  # noqa: SIM110 - this runs for every acquire, and `any` is slower
        if holder.startswith(each[:-1]) if each[-1] == ALL else holder == each:
            return True
    return False


def _matches_path_pattern(name: str, patterns: tuple[str, ...]) -> bool:
    """Return True if the name matches any pattern. A pattern that ends in "/" is a prefix."""
    for each in patterns:  # noqa: SIM110 - this runs for every acquire, and `any` is slower
        if name.startswith(each) if each[-1] == "/" else name == each:
            return True
    return False


class Proven(NamedTuple):
    """The grant that a token or certificate name belongs to, and when that credential expires.

    The expiry is in milliseconds since 1970, or 0 for never.
    """

    grant: Grant
    expires_ms: int


@dataclass(frozen=True, slots=True)
class Grants:
    """The parsed grants file, indexed by grant name and by proof (a token's hash, or a name in a certificate)."""

    by_name: Mapping[str, Grant]
    by_proof: Mapping[str, Proven]
    digest: str
    """A short hash of the grants. Files that differ only in layout and comments have the same digest."""


def new_token() -> str:
    """Return a new access token with 256 random bits. Its prefix lets secret scanners find a leaked token."""
    return f"gtk_{secrets.token_urlsafe(32)}"


def token_proof(token: str) -> str:
    """Return the hash of a token, in the form in which the grants file stores it.

    Only hashes are compared, so the timing of a comparison reveals nothing about the token.
    """
    return f"sha256:{hashlib.sha256(token.encode(errors='replace')).hexdigest()}"


def format_proof_line(token: str, expires: date | None = None) -> str:
    """Return the `proofs = [...]` line that makes a grant in the grants file accept this token."""
    if expires is None:
        return f'proofs = ["{token_proof(token)}"]'
    return f'proofs = [{{ proof = "{token_proof(token)}", expires = {expires.isoformat()} }}]'


def read_grants_file(path: Path) -> bytes:
    """Return the raw content of the grants file, for `parse_grants`. Raise `FileError` if it cannot be read."""
    return read_bytes(path, TOML_BYTES_MAX)


def parse_grants(content: bytes) -> Grants:
    """Parse and validate the content of a grants file. Raise `GrantsError` if it is invalid."""
    tables = _parse_tables(content)
    by_name = {name: _parse_grant(name, table) for name, table in tables.items()}
    longer: defaultdict[str, list[Grant]] = defaultdict(list)
    for name, grant in by_name.items():
        if grant.can(LEASE):
            for dash in re.finditer("-", name):
                longer[name[: dash.start()]].append(grant)
    by_proof: dict[str, Proven] = {}
    for name, table in tables.items():
        if "holders" not in table:
            by_name[name] = replace(by_name[name], longer=tuple(longer[name]))
        grant = by_name[name]
        for position, entry in enumerate(table["proofs"]):
            place = f"{name}.proofs[{position}]"
            proof, expires_ms = _parse_proof(place, entry)
            if proof in by_proof:
                raise GrantsError(f"{place}: [{by_proof[proof].grant.name}] has this proof already; list it once")
            by_proof[proof] = Proven(grant, expires_ms)
    if not by_proof:
        raise GrantsError(
            "no grant in the file lists a token or certificate in `proofs`, so every caller would be refused; add one"
        )
    digest = hashlib.sha256(ascii(sorted(by_proof.items())).encode()).hexdigest()[:12]
    return Grants(by_name, by_proof, digest)


def find_holder_overlaps(grants: Grants) -> Iterator[str]:
    """Yield a warning for each pair of grants that can use the same holder names in a namespace.

    There is no warning if an admin grant's holder names include those of the other grant, because an admin can end the
    other grant's leases anyway.
    """
    leasing = [each for each in grants.by_name.values() if each.can(LEASE)]
    by_pattern: defaultdict[str, list[Grant]] = defaultdict(list)
    for grant in leasing:
        for pattern in () if grant.can(OPERATE) else grant.holders:
            by_pattern[pattern].append(grant)
    reported_pairs: set[frozenset[str]] = set()
    for grant, pattern in ((each, pattern) for each in leasing for pattern in each.holders):
        stem = pattern.removesuffix(ALL)
        including = (pattern, *(stem[:end] + ALL for end in range(len(stem) + 1)))
        for other in (other for each in including for other in by_pattern.get(each, ())):
            pair = frozenset((grant.name, other.name))
            if other is grant or pair in reported_pairs:
                continue
            for namespace in (*grant.namespaces, *other.namespaces):
                if all(each.covers_namespace(namespace) and each.owns(namespace, pattern) for each in (grant, other)):
                    reported_pairs.add(pair)
                    yield (
                        f'{other.name} and {grant.name} share the holders "{pattern}" in namespace "{namespace}", so'
                        " each can release the other's leases; give them different `holders` unless you want that"
                    )
                    break


def find_misread_entries(grants: Grants) -> Iterator[str]:
    """Yield a warning for each entry that is valid, but probably matches nothing that its author meant.

    Such an entry is still taken literally, so that a guess never widens a grant.
    """
    for grant in grants.by_name.values():
        lists = {
            "holders": grant.holders,
            "handlers": grant.handlers,
            "resources": grant.resources,
            "cleanups": grant.cleanups,
        }
        for key, entries in lists.items():
            for entry in entries:
                if _looks_joined(key, entry):
                    yield f'{grant.name}.{key}: "{entry}" is taken as one entry; {_SPLIT_ENTRY}'
                elif key == "resources" and ALL in entry:
                    yield f'{grant.name}.{key}: "*" is no wildcard in "{entry}"; write a prefix that ends in "/"'
    for proof, proven in grants.by_proof.items():
        if _looks_joined("proofs", proof):
            yield f"{proven.grant.name}.proofs: a URI with a comma or the like is taken as one entry; {_SPLIT_ENTRY}"


def _looks_joined(key: str, entry: object) -> bool:
    """Return True if an entry in the list `key` looks like several entries within one pair of quotes."""
    signs = _JOINED_PATHS if key in {"resources", "cleanups"} else _JOINED_WORDS
    return isinstance(entry, str) and bool(signs.search(entry.strip()))


def _hint_if_joined(key: str, entry: object) -> str:
    return f"; {_SPLIT_ENTRY}" if _looks_joined(key, entry) else ""


def _parse_tables(content: bytes) -> dict[str, Any]:
    """Parse the grants file as TOML. Raise `GrantsError` if it is malformed, or contains a plaintext token."""
    try:
        check_size(content, TOML_BYTES_MAX)
        text = decode(content)
        if not (found := _TOKEN.search(text)):
            return parse_toml(text)
    except TextError as error:
        raise GrantsError(f"the file {error}") from None
    line = text.count("\n", 0, found.start()) + 1
    raise GrantsError(f'line {line} holds a token; write only its proof, "sha256:…", which `access token` prints')


def _parse_grant(name: str, table: object) -> Grant:
    """Validate one table of the grants file, and return it as a `Grant`."""
    if not isinstance(table, dict):
        raise GrantsError(f"{name!r} is not a grant; begin each grant with its name, as in [resizer]")
    if not _NAME.fullmatch(name):
        raise GrantsError(f"{name!r} is not a valid grant name; use up to 64 ASCII letters, digits and `._@-`")
    for key in table:
        if key not in _KEYS:
            raise GrantsError(f"{name}: {key!r} is not a key of a grant; the valid keys are: {', '.join(_KEYS)}")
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
    lists = {
        "holders": _default_holders(name),
        **{key: _parse_list(name, key, table[key]) for key in _LISTS if key in table},
    }
    if role == "worker" and "cleanups" not in lists:
        if "handlers" not in lists:
            raise GrantsError(f'{name}.handlers: is missing; list the handlers that the worker serves, as in ["carts"]')
        lists["cleanups"] = tuple(map(worker_prefix, lists["handlers"]))
    return Grant(name, role, requests_per_second=rate, longer=(), spelled=(), explained=(), **lists)


def _parse_list(name: str, key: str, entries: object) -> tuple[str, ...]:
    """Validate the list under `key` in the grant `name`, and return its entries."""
    form, description = _LISTS[key]
    if not isinstance(entries, list) or (not entries and key != "cleanups"):
        raise GrantsError(f'{name}.{key}: must be a list, ["…"], with at least one entry: {description}')
    for position, entry in enumerate(entries):
        if not (isinstance(entry, str) and entry == entry.strip() and re.fullmatch(form, entry)):
            problem = f"must be {description} (in quotes, without outer spaces)"
            raise GrantsError(f"{name}.{key}[{position}]: {problem}{_hint_if_joined(key, entry)}")
    return tuple(entries)


def _parse_proof(place: str, entry: object) -> tuple[str, int]:
    """Parse one entry of a grant's `proofs`: a token's hash, or a name in a certificate.

    Return that value and its expiry (0 if it never expires). `place` is the entry's position in the file, for error
    messages.
    """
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
    problem = 'must be "sha256:" with 64 hexadecimal digits, a certificate\'s URI, or "dns:NAME"'
    raise GrantsError(f"{place}: {problem}{_hint_if_joined('proofs', entry)}")


def certificate_proofs(uris: list[str], dns_names: list[str]) -> tuple[str, ...]:
    """Return the entries of a grant's `proofs` list that would match a client certificate with these names.

    The names are the certificate's subject alternative names. A certificate with several URIs matches no entry, and no
    certificate can match a token's entry.
    """
    if len(uris) > 1:
        return ()
    return (*filter(_URI.fullmatch, uris), *(f"dns:{name.lower()}" for name in dns_names))
