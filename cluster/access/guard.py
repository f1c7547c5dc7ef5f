"""One node's access: the grants and certificates in force, who a caller is, rates, and the count of refusals.

Invariants:
- The last good files stay in force while new ones cannot be used.
- Memory and log lines are bounded by grants and methods, whatever callers send.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import structlog

from garbagetruck.base.reading import read_pem
from garbagetruck.cluster.access.certificates import (
    OUT_OF_DATE,
    ApiTls,
    Certificates,
    ClientCertificate,
    follow_authorities,
    issuer_validity,
    load_certificates,
    read_client,
    signers,
    valid_signers,
    validities_of,
)
from garbagetruck.cluster.access.expiry import CallerExpiries, Urgency, Validity, most_urgent, weakest_link
from garbagetruck.cluster.access.grants import Grant, Grants, GrantsError, Mode, parse_grants, read_grants
from garbagetruck.cluster.access.history import History
from garbagetruck.cluster.access.spellings import Spellings
from garbagetruck.cluster.machine.lockouts import AUTHORITY_MISSING
from garbagetruck.cluster.machine.model import StoreRecord

REFRESH_INTERVAL_S = 1.0
LOG_INTERVAL_MS = 60_000
"""At most one line in this time for each grant and method."""
LATE_RENEWALS_MS = 86_400_000
"""How long an expired proof still renews."""
RECENT_MS = 3_600_000
"""The removal of an authority is reported for this long."""
PEER_AUTHORITY = "raft.tls_authority"
ROWS_MAX = 200
"""The status has the latest refusals and the nearest expiries."""
WARNINGS_MAX = 100
NOBODY = Grant("", "monitor", ())

_log = structlog.get_logger(__name__)


class Credentials(NamedTuple):
    """What a call came with."""

    token_proof: str = ""
    certificate: bytes = b""
    """The client's, and then those of its intermediate authorities."""
    exposed: bool = False
    """The call crossed a network in plaintext."""


class Caller(NamedTuple):
    """What credentials prove at one moment. Times are milliseconds since 1970; 0 is never."""

    grant: Grant = NOBODY
    problem: str = ""
    """Why the caller is not authenticated. If it has a grant all the same, it may only renew and keep."""
    expires_ms: int = 0
    certificate_expires_ms: int = 0


@dataclass(frozen=True, slots=True)
class AccessFacts:
    """See `AccessStatus` in access.proto."""

    mode: str
    grants_digest: str = ""
    grants_problem: str = ""
    refusals: tuple[tuple[str, str, int, int], ...] = ()
    """(grant, method, count, last_wall_ms)"""
    expiries: tuple[tuple[str, int], ...] = ()
    """(name, expires_wall_ms)"""
    tls_problem: str = ""
    certificate_invalid: bool = False
    """The API's certificate, an authority above it, or every authority of clients has expired or is not valid yet."""
    authority_removed: bool = False
    """A client authority was removed recently."""
    lifetimes: tuple[tuple[str, int], ...] = ()
    """(name, lifetime_ms) for the certificates among `expiries`. Empty before version 0.7."""

    def validities(self) -> list[tuple[str, Validity]]:
        """Each of `expiries` with its lifetime."""
        lifetimes = dict(self.lifetimes)
        return [(name, Validity(expires_ms, lifetimes.get(name, 0))) for name, expires_ms in self.expiries]


class Access:
    """`load`, `refresh`, `follow_links` and `warnings_of` block, and may run on any thread.

    The rest runs on the node's main loop.
    """

    def __init__(
        self,
        *,
        mode: Mode = Mode.OFF,
        grants: Path | None = None,
        tls: ApiTls | None = None,
        other_certificates: Mapping[str, Path] | None = None,
        last_authority: Path | None = None,
        history: Path | None = None,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        """`other_certificates`, by name, are only watched for their expiry.

        `last_authority` is where the node keeps a copy of the clients' authorities in force, and `history` where it
        remembers earlier grants and authorities.
        """
        self.mode = Mode(mode)
        self.tls = tls
        self.wall_ms = wall_ms
        self.looks_at_callers = self.mode is not Mode.OFF or tls is not None
        self.grants = Grants({}, {}, "")
        self.certificates: Certificates | None = None
        self._path = grants
        self._last_authority = last_authority
        self.history = History(history)
        self._authority_removed_ms = 0
        self._lapsed = frozenset[str]()
        """Client authorities that are valid by the last run's file, but not by this one. They count as removed."""
        self._others = other_certificates or {}
        self._lasting: dict[Credentials, Caller] = {}
        """What `identify` answers for the tokens that never expire."""
        self._spellings = Spellings()
        self._changing = threading.Lock()
        """Grants and links change on a thread, and stores on the main loop."""
        self._warned: tuple[Grants | None, Sequence[str]] = (None, ())
        self._content: bytes | None = None
        self._grants_problem = self._tls_problem = ""
        self._own_expiries: dict[str, Validity] = {}
        self._caller_expiries = CallerExpiries()
        self._logged_urgencies: dict[str, Urgency] = {}
        self._reviewed_ms = 0
        self._refusals: dict[tuple[str, str], tuple[int, int]] = {}
        self._buckets: dict[str, tuple[float, int]] = {}

    # -- Files ---------------------------------------------------------------------------------------------------------

    def load(self) -> None:
        """Raises `OSError` for unusable TLS files. Without grants a node still starts, and records signs of life."""
        before: frozenset[str] = frozenset()
        with suppress(OSError, ValueError):
            if self._last_authority and self.tls and self.tls.client_authority:
                last = self._last_authority.read_bytes()
                before, self._lapsed = frozenset(signers(last)), valid_signers(last, self.wall_ms())
        self.history.load(before)
        if self.tls is not None:
            self._use(load_certificates(self.tls))
        self.refresh()

    async def follow(
        self, run_blocking: Callable[[Callable[[], None]], Awaitable[None]], has_caught_up: Callable[[], bool]
    ) -> None:
        """Refresh until cancelled. Returns at once if there are no files.

        Grants are compared with the stores once the node has caught up, since only the log tells which have moved.
        """
        while self._path or self.tls or self._others or self.history.has_authorities:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            await run_blocking(self.refresh)
            self.review_expiries()
            if self._warned[0] is not self.grants and has_caught_up():
                self._warn()

    def refresh(self) -> None:
        """Read the files again."""
        if self._path is not None:
            self._grants_problem = _logged("grants_not_taken", self._take_grants(self._path), self._grants_problem)
            self.follow_links()
        if self.tls is not None:
            self._tls_problem = _logged("api_tls_not_taken", self._take_certificates(self.tls), self._tls_problem)
        authorities = self.certificates.client_authority if self.certificates else None
        self._lapsed -= valid_signers(authorities, self.wall_ms())
        self.history.take_authorities(frozenset(signers(authorities)) - self._lapsed)
        self.history.forget_old_grants(self.wall_ms())
        self.history.save()
        known = {name: each for name, each in self._own_expiries.items() if name in self._others}
        self._own_expiries = known | self._peer_expiries() | self._api_expiries()

    def _peer_expiries(self) -> dict[str, Validity]:
        """The validity of the readable files for TLS between nodes. A replaced CA may stay in its file for a while."""
        now_ms = self.wall_ms()
        found: dict[str, Validity] = {}
        contents: dict[str, bytes] = {}
        for name, path in self._others.items():
            with suppress(OSError, ValueError):  # the part that uses the file reports it
                content = read_pem(path)
                found[name] = weakest_link(validities_of(content), now_ms)
                contents[name] = content
        if authorities := contents.pop(PEER_AUTHORITY, None):
            issuers = [issuer_validity(chain, authorities) for chain in contents.values()]
            if in_use := [each for each in issuers if each is not None]:
                found[PEER_AUTHORITY] = most_urgent(in_use, now_ms)
        return found

    def _api_expiries(self) -> dict[str, Validity]:
        """The validity of the API's certificates in force."""
        if self.certificates is None:
            return {}
        now_ms = self.wall_ms()
        served = self.certificates.served.validities
        found = {"the API's certificate": min(served)}
        weakest = weakest_link(served, now_ms)
        if weakest != served[0]:
            found["an authority above the API's certificate"] = weakest
        if chains := signers(self.certificates.client_authority).values():
            found["the clients' authority"] = max(weakest_link(each.validities, now_ms) for each in chains)
        return found

    def _expiries(self) -> dict[str, Validity]:
        return self._own_expiries | dict(self._caller_expiries.in_use(self.wall_ms())[:ROWS_MAX])

    def review_expiries(self) -> None:
        """Log each credential whose expiry has become more urgent, and forget unused ones. It acts once a minute."""
        now_ms = self.wall_ms()
        if 0 <= now_ms - self._reviewed_ms < LOG_INTERVAL_MS:
            return
        self._reviewed_ms = now_ms
        self._caller_expiries.forget_unused(now_ms)
        expiries = self._expiries()
        urgencies = {name: each.urgency(now_ms) for name, each in expiries.items()}
        for name, urgency in urgencies.items():
            if urgency > self._logged_urgencies.get(name, Urgency.NONE):
                _log.warning("credential_expires", credential=name, left_ms=expiries[name].expires_ms - now_ms)
        self._logged_urgencies = urgencies

    def _take_grants(self, path: Path) -> str:
        try:
            content = read_grants(path)
            if content == self._content:
                return self._grants_problem
            self._content = content
            grants = parse_grants(content)
        except OSError as error:
            self._content = None
            return str(error)
        except GrantsError as error:
            return f"{path}: {error}"
        self.history.take_grants(grants, self.wall_ms())
        self.follow_links(grants)
        _log.info("grants_taken", grants=len(self.grants.by_name), digest=self.grants.digest)
        return ""

    def follow_links(self, new: Grants | None = None) -> None:
        """Look where the paths in the grants lead now. Put `new` grants in force, if given."""
        known = self._spellings
        routes = known.with_routes(new or self.grants).routes if known.stores else {}
        with self._changing:
            if new or routes != self._spellings.routes:
                self._spell(new or self.grants, replace(self._spellings, routes=routes))

    def take_stores(self, stores: Mapping[str, Sequence[StoreRecord]]) -> None:
        """The handlers' stores, as `Spellings` has them."""
        with self._changing:
            if stores != self._spellings.stores:
                self._spell(self.grants, replace(self._spellings, stores=stores))

    def _spell(self, grants: Grants, spellings: Spellings) -> None:
        grants = spellings.applied(grants)
        proofs = grants.by_proof.items()
        self._lasting = {Credentials(proof): Caller(each.grant) for proof, each in proofs if not each.expires_ms}
        self.grants = grants
        self._spellings = spellings

    def warnings_of(self, grants: Grants) -> list[str]:
        """Which entries of these grants would allow nothing here."""
        return list(islice(self._spellings.with_routes(grants).warnings(grants), WARNINGS_MAX))

    def _warn(self) -> None:
        grants = self.grants
        warnings = list(islice(self._spellings.warnings(grants), WARNINGS_MAX))
        for each in (each for each in warnings if each not in self._warned[1]):
            _log.warning("grant_allows_nothing", reason=each)
        self._warned = (grants, warnings)

    def _take_certificates(self, tls: ApiTls) -> str:
        before = self.certificates
        now_ms = self.wall_ms()
        try:
            found = load_certificates(tls)
            if problem := found.why_invalid(tls, now_ms):
                return problem
            for name in valid_signers(before.client_authority if before else None, now_ms):
                if (chain := signers(found.client_authority).get(name)) and (link := chain.invalid_at(now_ms)):
                    return f'api_tls.client_authority: "{link.name}" in {tls.client_authority} {OUT_OF_DATE}'
            self._use(found)
        except OSError as error:
            return str(error)
        if found != before:
            _log.info("api_tls_taken", certificate=str(tls.certificate))
        return ""

    def _use(self, found: Certificates) -> None:
        if found.client_authority and self._last_authority:
            follow_authorities(found.client_authority, self._last_authority)
        if found != self.certificates:
            self.certificates = found

    @property
    def certificate_valid(self) -> bool:
        """False while the dates of certificates keep all clients from connecting to one of the API's ports."""
        if self.tls is None or self.certificates is None or not self.tls.serves_api:
            return True
        return not self.certificates.why_invalid(self.tls, self.wall_ms())

    def note_removal_told(self, authorities: frozenset[str]) -> None:
        """The cluster knows now that these client authorities were removed."""
        self.history.note_told(authorities)
        self._authority_removed_ms = self.wall_ms()
        _log.warning("client_authority_removed", authorities=sorted(authorities))

    # -- Callers -------------------------------------------------------------------------------------------------------

    def identify(self, credentials: Credentials, *, is_use: bool = True) -> Caller:
        """Find out who calls. If a call has both a token and a certificate, the token decides.

        `is_use`: whether this shows that the caller still depends on these credentials.
        """
        if known := self._lasting.get(credentials):
            return known
        certificate = self._certificate(credentials)
        caller = self._identify(credentials, certificate, is_use=is_use)
        if certificate.authority_missing and (self._authority_removed_ms or self.history.removed_authorities):
            # Its connection is older than the removal, and is its last.
            return caller._replace(certificate_expires_ms=AUTHORITY_MISSING)
        return caller

    def known_grants(self, credentials: Credentials) -> list[Grant]:
        """The namespaces and holders that these credentials give, or gave lately."""
        token = credentials.token_proof
        return self.history.grants_of((token,) if token else self._certificate(credentials).proofs)

    def _certificate(self, credentials: Credentials) -> ClientCertificate:
        authorities = self.certificates.client_authority if self.certificates else None
        return read_client(credentials.certificate, authorities) if credentials.certificate else ClientCertificate()

    def _identify(self, credentials: Credentials, certificate: ClientCertificate, *, is_use: bool) -> Caller:
        kind = "certificate"
        proofs = certificate.proofs
        by_proof = self.grants.by_proof
        if credentials.token_proof:
            kind = "token"
            proofs = (credentials.token_proof,)
        found = [by_proof[each] for each in proofs if each in by_proof]
        if not credentials.token_proof and not credentials.certificate:
            problem = "the call has neither a token nor a client certificate"
        elif credentials.exposed:
            problem = "the token was sent without TLS; use the TLS port, and replace the token"
        elif not found:
            problem = f"no grant lists this {kind}; ask the operator"
        elif any(each.grant is not found[0].grant for each in found):
            problem = "the certificate's names belong to several grants; list them in one"
        else:
            if is_use:
                proof = next(each for each in proofs if each in by_proof)
                self._note_use(*found[0], proof, certificate, kind)
            return self._proven(*found[0], certificate.expires_ms, kind)
        return Caller(NOBODY, problem, 0, certificate.expires_ms)

    def _note_use(self, grant: Grant, proof_ms: int, proof: str, certificate: ClientCertificate, kind: str) -> None:
        chain = certificate.validities
        if proof_ms:
            chain += (Validity(proof_ms),)
        if not chain:
            return
        now_ms = self.wall_ms()
        weakest = weakest_link(chain, now_ms)
        if weakest in certificate.validities:
            kind = "certificate"
        self._caller_expiries.note_call(f'a {kind} of grant "{grant.name}"', proof, weakest, now_ms)

    def _proven(self, grant: Grant, proof_ms: int, certificate_ms: int, kind: str) -> Caller:
        ends_ms = min(proof_ms or certificate_ms, certificate_ms or proof_ms)
        if not ends_ms:
            return Caller(grant)
        kind = kind if ends_ms == proof_ms else "certificate"
        now_ms = self.wall_ms()
        name = f'a {kind} of grant "{grant.name}"'
        problem = f"{name} has expired; replace it" if now_ms >= ends_ms else ""
        return Caller(grant if now_ms < ends_ms + LATE_RENEWALS_MS else NOBODY, problem, ends_ms, certificate_ms)

    def take_request(self, grant: Grant) -> bool:
        """Whether the grant's rate allows one more request. It may use one second's worth at once."""
        rate = grant.requests_per_second
        now_ms = self.wall_ms()
        left, at_ms = self._buckets.get(grant.name, (rate, now_ms))
        left = min(rate, left + max(0, now_ms - at_ms) * rate / 1_000)
        self._buckets[grant.name] = (left - 1 if left >= 1 else left, now_ms)
        return left >= 1

    def count_refusal(self, grant: str, method: str, message: str) -> None:
        now_ms = self.wall_ms()
        count, last_ms = self._refusals.pop((grant, method), (0, 0))
        self._refusals[grant, method] = (count + 1, now_ms)
        if now_ms // LOG_INTERVAL_MS != last_ms // LOG_INTERVAL_MS:
            event = "call_refused" if self.mode is Mode.ENFORCE else "call_would_be_refused"
            _log.warning(event, grant=grant, method=method, reason=message, count=count + 1)

    def status(self) -> AccessFacts | None:
        """None for a node without access control and certificates."""
        if not (self.looks_at_callers or self._path or self._others):
            return None
        since_ms = self.wall_ms() - RECENT_MS
        expiries = self._expiries()
        return AccessFacts(
            self.mode.value,
            self.grants.digest,
            self._grants_problem,
            tuple((*key, *counted) for key, counted in self._refusals.items())[-ROWS_MAX:],
            tuple((name, each.expires_ms) for name, each in expiries.items()),
            self._tls_problem,
            certificate_invalid=not self.certificate_valid,
            authority_removed=self._authority_removed_ms > max(0, since_ms),
            lifetimes=tuple((name, each.lifetime_ms) for name, each in expiries.items() if each.lifetime_ms > 0),
        )


def _logged(event: str, problem: str, before: str) -> str:
    if problem and problem != before:
        _log.warning(event, reason=problem)
    return problem
