"""A stand-in for one container of Azure Blob Storage, with what Azurite lacks. It follows Microsoft's REST reference.

It has versions, soft delete, immutability, a hierarchical namespace and roles, and checks no signature.
"""

import itertools
import re
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from email.utils import formatdate
from xml.sax.saxutils import escape

from aiohttp import web
from yarl import URL

from tests.integration.cleanup.azure_server import ACCOUNT

NEWEST_API_VERSION = "2021-12-02"
"""The stand-in is a service that is older than the library, and as old as the manual allows."""
CONTAINER = "media"
RETENTION_DAYS = 6
WRITTEN_S = 1_700_000_000
DATA_OWNER = frozenset({"read", "list", "write", "delete", "version", "purge"})
DATA_CONTRIBUTOR = frozenset({"read", "list", "write", "delete"})


@dataclass(eq=False)
class Copy:
    key: str
    etag: str
    version: str = ""
    snapshot: str = ""
    is_current: bool = True
    is_deleted: bool = False
    is_held: bool = False
    retained_until_s: float = 0.0
    content: bytes = b"bytes"


def refusal(status, code):
    return status, {"x-ms-error-code": code}


class StandIn:
    def __init__(self):
        self.url = ""
        self.copies = []
        self.has_versioning = False
        self.has_soft_delete = False
        self.allows_purge = False
        self.is_hierarchical = False
        self.container_lock = ""
        """The error code of a policy or hold on the whole container, which no blob shows."""
        self.rights = DATA_OWNER | {"account"}
        self.empty_pages = 0
        """How many pages without entries each listing begins with."""
        self.requests = []
        self.deletions = []
        """The path, query and headers of each deletion, alone or in a batch."""
        self.intercept = None
        """An async function that may answer a request first, or returns None."""
        self._numbers = itertools.count(1)

    def put(self, key, **fields):
        number = next(self._numbers)
        if old := next((each for each in self.copies if each.key == key and each.is_current), None):
            self._retire(old, is_overwritten=True)
        version = f"2027-01-01T00:00:00.{number:07}Z" if self.has_versioning else ""
        self.copies.append(Copy(key, f"0x{number:X}", version, **fields))
        return self.copies[-1]

    def find(self, key):
        return next((x for x in self.copies if x.key == key and x.is_current and not x.is_deleted), None)

    def count(self, method):
        return sum(each.method == method for each in self.requests)

    @asynccontextmanager
    async def serving(self, tls=None):
        runner = web.ServerRunner(web.Server(self._answer, handler_cancellation=True), shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
            self.url = f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
            yield self
        finally:
            await runner.cleanup()

    async def _answer(self, request):
        self.requests.append(request)
        if request.headers.get("x-ms-version", "") > NEWEST_API_VERSION:
            status, headers = refusal(400, "InvalidHeaderValue")
            return web.Response(status=status, headers=headers)
        if self.intercept and (answer := await self.intercept(request)) is not None:
            return answer
        if request.query.get("comp") == "batch":
            return self.answer_batch(await request.text())
        if request.query.get("comp") == "list" and "list" in self.rights:
            return web.Response(text=self._list(request.query), content_type="application/xml")
        if request.query.get("restype") == "account" and "account" in self.rights:
            status, headers = 200, {"x-ms-is-hns-enabled": str(self.is_hierarchical).lower()}
        elif request.method == "DELETE":
            status, headers = self._delete(request.rel_url, {k.lower(): v for k, v in request.headers.items()})
        elif request.method == "PUT" and "write" in self.rights:
            status, headers = self._write(request, await request.read())
        elif request.method == "GET" and not request.query.get("restype") and "read" in self.rights:
            return self._read(_key_of(request.rel_url))
        elif request.method == "HEAD" and "read" in self.rights:
            status, headers = self._describe(_key_of(request.rel_url))
        else:
            status, headers = refusal(403, "AuthorizationPermissionMismatch")
        return web.Response(status=status, headers=headers)

    def answer_batch(self, body, *, lost_parts=0):
        """Answer the parts in reverse order, which Azure may do."""
        parts = []
        for content_id, url, lines in re.findall(
            r"Content-ID: (\d+).*?DELETE (\S+) HTTP/1.1(.*?)\r\n--", body, re.DOTALL
        ):
            sent = {name.lower(): value for name, value in re.findall(r"([\w-]+): ([^\r]*)", lines)}
            status, headers = self._delete(URL(url, encoded=True), sent)
            shown = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            start = f"--b\r\nContent-Type: application/http\r\nContent-ID: {content_id}\r\n\r\n"
            parts.insert(0, f"{start}HTTP/1.1 {status} Words\r\n{shown}\r\n")
        text = "".join(parts[lost_parts:]) + "--b--"
        return web.Response(status=202, body=text.encode(), headers={"Content-Type": "multipart/mixed; boundary=b"})

    def _read(self, key):
        status, headers = self._describe(key)
        if status != 200:
            return web.Response(status=status, headers=headers)
        content = self.find(key).content
        whole = {"Content-Range": f"bytes 0-{len(content) - 1}/{len(content)}"}
        return web.Response(status=206, headers=headers | whole, body=content)

    def _write(self, request, content):
        key = _key_of(request.rel_url)
        if request.query.get("comp") == "undelete":
            own = [each for each in self.copies if each.key == key]
            for each in own:
                each.is_deleted = False
            return (200, {}) if own else refusal(404, "BlobNotFound")
        if request.headers.get("If-None-Match") == "*" and self.find(key):
            return refusal(409, "BlobAlreadyExists")
        if "x-ms-copy-source" not in request.headers:
            blob = self.put(key, content=content)
            return 201, {"ETag": f'"{blob.etag}"'} | ({"x-ms-version-id": blob.version} if blob.version else {})
        url = URL(request.headers["x-ms-copy-source"], encoded=True)
        wanted = (_key_of(url), url.query["versionid"], False)
        source = next((each for each in self.copies if (each.key, each.version, each.is_deleted) == wanted), None)
        if source is None:
            return refusal(404, "CannotVerifyCopySource")
        self.put(key, content=source.content)
        return 202, {"x-ms-copy-status": "success"}

    def _describe(self, key):
        blob = self.find(key)
        if blob is None:
            return refusal(404, "BlobNotFound")
        headers = {
            "ETag": f'"{blob.etag}"',
            "Content-Length": str(len(blob.content)),
            "Last-Modified": _format_date(WRITTEN_S),
            "x-ms-blob-type": "BlockBlob",
            "x-ms-version-id": blob.version,
            "x-ms-legal-hold": blob.is_held and "true",
            "x-ms-immutability-policy-until-date": _format_date(blob.retained_until_s),
            "x-ms-resource-type": self.is_hierarchical and "file",
        }
        return 200, {name: value for name, value in headers.items() if value}

    def _list(self, query):
        include = query.get("include", "").split(",")
        shown = [
            each
            for each in sorted(self.copies, key=lambda each: each.key)
            if each.key.startswith(query.get("prefix", ""))
            and (each.is_current or ("snapshots" if each.snapshot else "versions") in include)
            and (not each.is_deleted or "deleted" in include)
        ]
        start = int(query.get("marker", -self.empty_pages))
        end = start + 1 if start < 0 else start + int(query["maxresults"])
        page = "".join(map(self._format_entry, shown[start:end] if start >= 0 else []))
        marker = end if start < 0 or end < len(shown) else ""
        return (
            f'<EnumerationResults ServiceEndpoint="x" ContainerName="{CONTAINER}">'
            f"<Prefix>{escape(query.get('prefix', ''))}</Prefix><MaxResults>{query['maxresults']}</MaxResults>"
            f"<Blobs>{page}</Blobs><NextMarker>{marker}</NextMarker></EnumerationResults>"
        )

    def _format_entry(self, copy):
        properties = {
            "Etag": copy.etag,
            "ResourceType": self.is_hierarchical and "file",
            "Content-Length": str(len(copy.content)),
            "Last-Modified": _format_date(WRITTEN_S),
            "BlobType": "BlockBlob",
            "RemainingRetentionDays": copy.is_deleted and RETENTION_DAYS,
            "LegalHold": copy.is_held and "true",
            "ImmutabilityPolicyUntilDate": _format_date(copy.retained_until_s),
        }
        fields = {
            "Name": escape(copy.key),
            "Snapshot": copy.snapshot,
            "VersionId": copy.version,
            "IsCurrentVersion": copy.version and copy.is_current and "true",
            "Deleted": copy.is_deleted and "true",
            "Properties": _format_elements(properties),
        }
        return f"<Blob>{_format_elements(fields)}</Blob>"

    def _delete(self, url, headers):
        key, query = _key_of(url), url.query
        self.deletions.append((key, dict(query), headers))
        is_purge = query.get("deletetype", "").lower() == "permanent"
        if ("purge" if is_purge else "version" if "versionid" in query else "delete") not in self.rights:
            return refusal(403, "AuthorizationPermissionMismatch")
        wanted = (key, query.get("versionid", ""), query.get("snapshot", ""), is_purge)
        by_id = [x for x in self.copies if (x.key, x.version, x.snapshot, x.is_deleted) == wanted]
        copy = next(iter(by_id), None) if "versionid" in query or "snapshot" in query else self.find(key)
        if problem := self._find_refusal(copy, query, headers, is_purge=is_purge):
            return problem
        if is_purge:
            self.copies.remove(copy)
        else:
            self._retire(copy, is_overwritten=False)
        return 202, {"x-ms-delete-type-permanent": str(is_purge or not self.has_soft_delete).lower()}

    def _find_refusal(self, copy, query, headers, *, is_purge):
        if copy is None:
            return refusal(404, "BlobNotFound")
        reasons = [
            (headers.get("if-match", f'"{copy.etag}"') != f'"{copy.etag}"', 412, "ConditionNotMet"),
            ("versionid" in query and copy.is_current, 403, "OperationNotAllowedOnRootBlob"),
            (is_purge and not self.allows_purge, 409, "PermanentDeleteNotAllowed"),  # the manual names no code
            (self.container_lock, 409, self.container_lock),
            (copy.is_held, 409, "BlobImmutableDueToLegalHold"),
            (copy.retained_until_s, 409, "BlobImmutableDueToPolicy"),
        ]
        return next((refusal(status, code) for applies, status, code in reasons if applies), None)

    def _retire(self, copy, *, is_overwritten):
        if copy.is_current and copy.version:
            copy.is_current = False
            return
        self.copies.remove(copy)
        if self.has_soft_delete and is_overwritten:
            self.copies.append(replace(copy, snapshot=f"at-{copy.etag}", is_current=False, is_deleted=True))
        elif self.has_soft_delete:
            self.copies.append(replace(copy, is_deleted=True))


def _key_of(url):
    return url.path.removeprefix(f"/{ACCOUNT}/{CONTAINER}/")


def _format_date(seconds):
    return seconds and formatdate(seconds, usegmt=True)


def _format_elements(fields):
    return "".join(f"<{name}>{value}</{name}>" for name, value in fields.items() if value)
