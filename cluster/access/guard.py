"""The access control state of one node.

It holds the current grants and certificates, identifies callers, applies rate limits, and counts refused calls.

Invariants:
- If a changed file is unusable, the last valid version stays in use.
- Memory use and log volume are bounded by the number of grants and methods, whatever callers send.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

import structlog

from garbagetruck.base.reading import read_pem
from garbagetruck.cluster.access.certificates import (
    OUT_OF_DATE,
    ApiTls,
    Certificates,
    ClientCertificate,
    issuer_validity,
    load_certificates,
    parse_authorities,
    parse_client_certificate,
    read_validities,
    update_saved_authorities,
    valid_authority_ids,
)
from garbagetruck.cluster.access.expiry import (
    CallerExpiries,
    Urgency,
    Validity,
    most_urgent_expiry,
    most_urgent_expiry_in_chain,
)
from garbagetruck.cluster.access.grants import (
    ALL,
    Grant,
    Grants,
    GrantsError,
    Mode,
    find_misread_entries,
    parse_grants,
    read_grants_file,
)
from garbagetruck.cluster.access.history import FORMER_MS, History
from garbagetruck.cluster.access.local_users import OWN_USER_ONLY
from garbagetruck.cluster.access.spellings import Spellings
from garbagetruck.cluster.machine.holders import AUTHORITY_MISSING
from garbagetruck.cluster.machine.records import StoreRecord

REFRESH_INTERVAL_S = 1.0
LOG_INTERVAL_MS = 60_000
"""Refused calls are logged at most once in this interval for each combination of grant and method."""
LATE_RENEWALS_MS = 86_400_000
"""How long after its expiry a token or certificate can still be used to renew leases."""
RECENT_MS = 3_600_000
"""How long the node's status reports that a client CA was removed."""
PEER_AUTHORITY = "raft.tls_authority"
ROWS_MAX = 200
"""The length limit for two lists in the node's status: counts of refused calls, and callers' expiring credentials."""
WARNINGS_MAX = 100
NOBODY = Grant("", "monitor", ())
"""The grant of a caller that is not authenticated."""
ANY_HOLDER = Grant("", "client", (ALL,), holders=(ALL,))
"""The former grant of another user, on a node that served other users not long ago. It never allows a call."""

_log = structlog.get_logger(__name__)


class Credentials(NamedTuple):
    """The token hash and client certificate that a caller sent with a call."""

    token_proof: str = ""
    certificate: bytes = b""
    """The client's certificate in PEM, followed by the certificates of its intermediate CAs."""
    exposed: bool = False
    """True if the call came over the network without TLS, so that its token may have been intercepted."""
    is_stranger: bool = False
    """True if the node serves only its own user and root, and the call came from somebody else."""


class Caller(NamedTuple):
    """The result of authenticating a caller. Expiry times are milliseconds since 1970, and 0 means never."""

    grant: Grant = NOBODY
    problem: str = ""
    """The reason why authentication failed, or "" if it succeeded.

    A caller whose credential expired recently has both a problem and a grant. It may only renew leases and keep
    resources.
    """
    expires_ms: int = 0
    certificate_expires_ms: int = 0


@dataclass(frozen=True, slots=True)
class AccessFacts:
    """A node's report on its grants and certificates. `AccessStatus` in access.proto documents the fields."""

    mode: str
    grants_digest: str = ""
    grants_problem: str = ""
    refusals: tuple[tuple[str, str, int, int], ...] = ()
    """The counters of refused calls, as (grant, method, count, time of the last refusal)."""
    expiries: tuple[tuple[str, int], ...] = ()
    """The expiry of each credential, as (name, milliseconds since 1970)."""
    tls_problem: str = ""
    certificate_invalid: bool = False
    """True if the API's certificate, a CA above it, or every client CA is expired or not yet valid."""
    authority_removed: bool = False
    """True if a client CA was removed within the last `RECENT_MS`."""
    lifetimes: tuple[tuple[str, int], ...] = ()
    """The lifetime of each certificate in `expiries`, as (name, milliseconds)."""

    def validities(self) -> list[tuple[str, Validity]]:
        """Return (name, validity period) for each credential in `expiries`."""
        lifetimes = dict(self.lifetimes)
        return [(name, Validity(expires_ms, lifetimes.get(name, 0))) for name, expires_ms in self.expiries]


class Access:
    """Holds a node's grants and certificates, reloads them when their files change, and authenticates callers.

    `load`, `refresh`, `resolve_grant_paths` and `find_ineffective_cleanup_entries` do blocking I/O, and may run on any
    thread. All other methods run on the node's main loop.
    """

    def __init__(
        self,
        *,
        mode: Mode = Mode.OFF,
        own_user_only: bool = False,
        grants: Path | None = None,
        tls: ApiTls | None = None,
        other_certificates: Mapping[str, Path] | None = None,
        last_authority: Path | None = None,
        history: Path | None = None,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        """Set up the state without reading any file. Call `load` next.

        With `own_user_only`, the API and the HTTP port serve only the node's user and root. `other_certificates` maps
        names to certificate files that are only monitored for expiry. `last_authority` is the file in which the node
        saves a copy of the current client CAs. `history` is the file in which it records earlier grants and CAs.
        """
        self.mode = Mode(mode)
        self.own_user_only = own_user_only
        self.others_served_until_ms = 0
        """When this node ceased to serve other users, or 0 if it never served them."""
        self.tls = tls
        self.wall_ms = wall_ms
        self.identifies_callers = self.mode is not Mode.OFF or tls is not None
        self.grants = Grants({}, {}, "")
        self.certificates: Certificates | None = None
        self._path = grants
        self._last_authority = last_authority
        self.history = History(history)
        self._authority_removed_ms = 0
        self._lapsed = frozenset[str]()
        """The client CAs that were valid in the previous run's CA file, but are not valid in the current file.

        They are treated as removed.
        """
        self._other_certificates = other_certificates or {}
        self._callers_by_permanent_token: dict[Credentials, Caller] = {}
        """The precomputed results of `identify` for the tokens that never expire."""
        self._spellings = Spellings()
        self._update_lock = threading.Lock()
        """Serializes updates of the grants: a thread reloads files and symlinks, while the main loop updates stores."""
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
        """Read all files for the first time. Raise `OSError` if the TLS files are unusable.

        An unusable grants file does not raise, so that the node still starts. The node can then record that holders are
        alive, even though it refuses their calls.
        """
        before: frozenset[str] = frozenset()
        with suppress(OSError, ValueError):
            if self._last_authority and self.tls and self.tls.client_authority:
                last = self._last_authority.read_bytes()
                before, self._lapsed = frozenset(parse_authorities(last)), valid_authority_ids(last, self.wall_ms())
        self.history.load(before)
        if self.tls is not None:
            self._install_certificates(load_certificates(self.tls))
        self.refresh()

    async def reload_periodically(
        self, run_blocking: Callable[[Callable[[], None]], Awaitable[None]], has_caught_up: Callable[[], bool]
    ) -> None:
        """Reload the grants and certificates periodically until cancelled. Return at once if there are no such files.

        Warnings about useless entries in a grant's `cleanups` list are delayed until the node has caught up with the
        Raft log. An entry may refer to a store that has moved, and only the log records such moves.
        """
        while self._path or self.tls or self._other_certificates or self.history.has_authorities:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            await run_blocking(self.refresh)
            self.log_urgent_expiries()
            if self._warned[0] is not self.grants and has_caught_up():
                self._log_grant_warnings()

    def refresh(self) -> None:
        """Reload the grants and certificates from their files.

        Also update the expiry times, and the history of earlier grants and client CAs.
        """
        if self._path is not None:
            self._grants_problem = _log_new_problem(
                "grants_not_taken", self._reload_grants(self._path), self._grants_problem
            )
            self.resolve_grant_paths()
        if self.tls is not None:
            self._tls_problem = _log_new_problem(
                "api_tls_not_taken", self._reload_certificates(self.tls), self._tls_problem
            )
        authorities = self.certificates.client_authority if self.certificates else None
        self._lapsed -= valid_authority_ids(authorities, self.wall_ms())
        self.history.record_authorities(frozenset(parse_authorities(authorities)) - self._lapsed)
        self.history.forget_old_grants(self.wall_ms())
        self.history.save()
        known = {name: each for name, each in self._own_expiries.items() if name in self._other_certificates}
        self._own_expiries = known | self._read_peer_certificate_expiries() | self._api_certificate_expiries()

    def _read_peer_certificate_expiries(self) -> dict[str, Validity]:
        """Return the validity period of each readable certificate file for TLS between nodes, by name.

        For the CA file, the CAs that issued this node's certificates take precedence over the others, because a
        replaced CA may stay in the file for a while.
        """
        now_ms = self.wall_ms()
        found: dict[str, Validity] = {}
        contents: dict[str, bytes] = {}
        for name, path in self._other_certificates.items():
            with suppress(OSError, ValueError):  # The component that uses the file reports such errors.
                content = read_pem(path)
                found[name] = most_urgent_expiry_in_chain(read_validities(content), now_ms)
                contents[name] = content
        if authorities := contents.pop(PEER_AUTHORITY, None):
            issuers = [issuer_validity(chain, authorities) for chain in contents.values()]
            if in_use := [each for each in issuers if each is not None]:
                found[PEER_AUTHORITY] = most_urgent_expiry(in_use, now_ms)
        return found

    def _api_certificate_expiries(self) -> dict[str, Validity]:
        """Return the validity periods of the API's current certificate and of the relevant CAs, by display name."""
        if self.certificates is None:
            return {}
        now_ms = self.wall_ms()
        served = self.certificates.served.validities
        found = {"the API's certificate": min(served)}
        weakest = most_urgent_expiry_in_chain(served, now_ms)
        if weakest != served[0]:
            found["an authority above the API's certificate"] = weakest
        if chains := parse_authorities(self.certificates.client_authority).values():
            found["the clients' authority"] = max(
                most_urgent_expiry_in_chain(each.validities, now_ms) for each in chains
            )
        return found

    def _all_credential_expiries(self) -> dict[str, Validity]:
        return self._own_expiries | dict(self._caller_expiries.credentials_in_use(self.wall_ms())[:ROWS_MAX])

    def log_urgent_expiries(self) -> None:
        """Log each token or certificate whose expiry has become more urgent, and stop tracking those no longer in use.

        This does nothing if it already ran within the last minute.
        """
        now_ms = self.wall_ms()
        if 0 <= now_ms - self._reviewed_ms < LOG_INTERVAL_MS:
            return
        self._reviewed_ms = now_ms
        self._caller_expiries.forget_unused(now_ms)
        expiries = self._all_credential_expiries()
        urgencies = {name: each.urgency(now_ms) for name, each in expiries.items()}
        for name, urgency in urgencies.items():
            if urgency > self._logged_urgencies.get(name, Urgency.NONE):
                _log.warning("credential_expires", credential=name, left_ms=expiries[name].expires_ms - now_ms)
        self._logged_urgencies = urgencies

    def _reload_grants(self, path: Path) -> str:
        """Load the grants file if it has changed. Return an error message if it is unusable, or else ""."""
        try:
            content = read_grants_file(path)
            if content == self._content:
                return self._grants_problem
            self._content = content
            grants = parse_grants(content)
        except OSError as error:
            self._content = None
            return str(error)
        except GrantsError as error:
            return f"{path}: {error}"
        self.history.record_grants(grants, self.wall_ms())
        self.resolve_grant_paths(grants)
        _log.info("grants_taken", grants=len(self.grants.by_name), digest=self.grants.digest)
        return ""

    def resolve_grant_paths(self, new: Grants | None = None) -> None:
        """Resolve the symlinks in the grants' paths again. If `new` is given, make it the current grants."""
        known = self._spellings
        routes = known.with_resolved_symlinks(new or self.grants).routes if known.stores else {}
        with self._update_lock:
            if new or routes != self._spellings.routes:
                self._install_grants(new or self.grants, replace(self._spellings, routes=routes))

    def update_stores(self, stores: Mapping[str, Sequence[StoreRecord]]) -> None:
        """Update the known stores of each handler, and recompute the grants' targets if the stores have changed."""
        with self._update_lock:
            if stores != self._spellings.stores:
                self._install_grants(self.grants, replace(self._spellings, stores=stores))

    def _install_grants(self, grants: Grants, spellings: Spellings) -> None:
        """Resolve the `cleanups` entries of `grants` to canonical targets, and make the result the current grants."""
        grants = spellings.apply_to(grants)
        proofs = grants.by_proof.items()
        self._callers_by_permanent_token = {
            Credentials(proof): Caller(each.grant) for proof, each in proofs if not each.expires_ms
        }
        self.grants = grants
        self._spellings = spellings

    def find_ineffective_cleanup_entries(self, grants: Grants) -> list[str]:
        """Return a warning for each `cleanups` entry of these grants that would allow nothing on this node."""
        return list(islice(self._spellings.with_resolved_symlinks(grants).warnings(grants), WARNINGS_MAX))

    @property
    def grant_warnings(self) -> Sequence[str]:
        """The warnings about entries of the grants that allow nothing, as they were last logged."""
        return self._warned[1]

    def _log_grant_warnings(self) -> None:
        """Log each entry in a grant's lists that allows nothing, unless the previous check reported it."""
        grants = self.grants
        found = chain(find_misread_entries(grants), self._spellings.warnings(grants))
        warnings = list(islice(found, WARNINGS_MAX))
        for each in (each for each in warnings if each not in self._warned[1]):
            _log.warning("grant_allows_nothing", reason=each)
        self._warned = (grants, warnings)

    def _reload_certificates(self, tls: ApiTls) -> str:
        """Reload the API's TLS files. Return an error message if they are unusable, or else ""."""
        before = self.certificates
        now_ms = self.wall_ms()
        try:
            found = load_certificates(tls)
            if problem := found.explain_invalid_dates(tls, now_ms):
                return problem
            for name in valid_authority_ids(before.client_authority if before else None, now_ms):
                if (chain := parse_authorities(found.client_authority).get(name)) and (
                    link := chain.first_invalid_certificate(now_ms)
                ):
                    return f'api_tls.client_authority: "{link.name}" in {tls.client_authority} {OUT_OF_DATE}'
            self._install_certificates(found)
        except OSError as error:
            return str(error)
        if found != before:
            _log.info("api_tls_taken", certificate=str(tls.certificate))
        return ""

    def _install_certificates(self, found: Certificates) -> None:
        """Make these certificates the current ones. Raise `OSError` if they include none of the previous client CAs."""
        if found.client_authority and self._last_authority:
            update_saved_authorities(found.client_authority, self._last_authority)
        if found != self.certificates:
            self.certificates = found

    @property
    def certificate_valid(self) -> bool:
        """False if an expired or not yet valid certificate prevents all clients from connecting to an API port."""
        if self.tls is None or self.certificates is None or not self.tls.serves_api:
            return True
        return not self.certificates.explain_invalid_dates(self.tls, self.wall_ms())

    def mark_removal_reported(self, authorities: frozenset[str]) -> None:
        """Record that the removal of these client CAs has been committed to the cluster's state."""
        self.history.mark_removals_reported(authorities)
        self._authority_removed_ms = self.wall_ms()
        _log.warning("client_authority_removed", authorities=sorted(authorities))

    # -- Callers -------------------------------------------------------------------------------------------------------

    def identify(self, credentials: Credentials, *, is_use: bool = True) -> Caller:
        """Authenticate a caller. If it has both a token and a certificate, the token selects the grant.

        If `is_use` is True, also record that the credentials are still in use, for the expiry warnings.
        """
        if known := self._callers_by_permanent_token.get(credentials):
            return known
        if credentials.is_stranger:
            return Caller(NOBODY, OWN_USER_ONLY)
        certificate = self._parse_client_certificate(credentials)
        caller = self._look_up_caller(credentials, certificate, is_use=is_use)
        if certificate.authority_missing and (
            self._authority_removed_ms or self.history.unreported_removed_authorities
        ):
            # The client connected before its CA was removed, and will not be able to reconnect.
            return caller._replace(certificate_expires_ms=AUTHORITY_MISSING)
        return caller

    def current_and_former_grants(self, credentials: Credentials) -> list[Grant]:
        """Return the grants that allow these credentials to take leases, now or in the recent past.

        Each returned grant has only its namespaces and holder names.
        """
        if credentials.is_stranger:
            until_ms = self.others_served_until_ms
            return [ANY_HOLDER] if until_ms and self.wall_ms() < until_ms + FORMER_MS else []
        token = credentials.token_proof
        return self.history.find_grants_for_proofs(
            (token,) if token else self._parse_client_certificate(credentials).proofs
        )

    def _parse_client_certificate(self, credentials: Credentials) -> ClientCertificate:
        authorities = self.certificates.client_authority if self.certificates else None
        return (
            parse_client_certificate(credentials.certificate, authorities)
            if credentials.certificate
            else ClientCertificate()
        )

    def _look_up_caller(self, credentials: Credentials, certificate: ClientCertificate, *, is_use: bool) -> Caller:
        """Look up the grant of the token or certificate. On failure, return a `Caller` with the reason."""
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
            problem = "the certificate's names belong to several grants; list them in one grant only"
        else:
            if is_use:
                proof = next(each for each in proofs if each in by_proof)
                self._record_credential_use(*found[0], proof, certificate, kind)
            return self._build_caller_checking_expiry(*found[0], certificate.expires_ms, kind)
        return Caller(NOBODY, problem, 0, certificate.expires_ms)

    def _record_credential_use(
        self, grant: Grant, proof_ms: int, proof: str, certificate: ClientCertificate, kind: str
    ) -> None:
        """Record that a token or certificate which can expire was used.

        `proof_ms` is the expiry time that the grants file gives for the credential, or 0 for never.
        """
        chain = certificate.validities
        if proof_ms:
            chain += (Validity(proof_ms),)
        if not chain:
            return
        now_ms = self.wall_ms()
        weakest = most_urgent_expiry_in_chain(chain, now_ms)
        if weakest in certificate.validities:
            kind = "certificate"
        self._caller_expiries.record_call(f'a {kind} of grant "{grant.name}"', proof, weakest, now_ms)

    def _build_caller_checking_expiry(self, grant: Grant, proof_ms: int, certificate_ms: int, kind: str) -> Caller:
        """Return the `Caller` for a recognized token or certificate, with a `problem` if the credential has expired.

        `proof_ms` is the expiry time that the grants file gives, and `certificate_ms` is the certificate's own. 0 means
        never.
        """
        ends_ms = min(proof_ms or certificate_ms, certificate_ms or proof_ms)
        if not ends_ms:
            return Caller(grant)
        if ends_ms != proof_ms:
            kind = "certificate"
        now_ms = self.wall_ms()
        name = f'a {kind} of grant "{grant.name}"'
        problem = f"{name} has expired; replace it" if now_ms >= ends_ms else ""
        if now_ms >= ends_ms + LATE_RENEWALS_MS:
            grant = NOBODY
        return Caller(grant, problem, ends_ms, certificate_ms)

    def allow_request(self, grant: Grant) -> bool:
        """Count one request against the grant's rate limit, and return False if the limit is exceeded.

        The limit is a token bucket that allows a burst of one second's worth of requests.
        """
        rate = grant.requests_per_second
        now_ms = self.wall_ms()
        left, at_ms = self._buckets.get(grant.name, (rate, now_ms))
        left = min(rate, left + max(0, now_ms - at_ms) * rate / 1_000)
        self._buckets[grant.name] = (left - 1 if left >= 1 else left, now_ms)
        return left >= 1

    def count_refusal(self, grant: str, method: str, message: str, *, is_enforced: bool) -> None:
        now_ms = self.wall_ms()
        count, last_ms = self._refusals.pop((grant, method), (0, 0))
        self._refusals[grant, method] = (count + 1, now_ms)
        if now_ms // LOG_INTERVAL_MS != last_ms // LOG_INTERVAL_MS:
            event = "call_refused" if is_enforced else "call_would_be_refused"
            _log.warning(event, grant=grant, method=method, reason=message, count=count + 1)

    def status(self) -> AccessFacts | None:
        """Return the access control part of the node's status, or None if the node has no grants or certificates."""
        if not (self.identifies_callers or self._path or self._other_certificates):
            return None
        since_ms = self.wall_ms() - RECENT_MS
        expiries = self._all_credential_expiries()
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


def _log_new_problem(event: str, problem: str, before: str) -> str:
    """Log `problem` as a warning unless it is empty or equals the previous problem, `before`. Return `problem`."""
    if problem and problem != before:
        _log.warning(event, reason=problem)
    return problem
