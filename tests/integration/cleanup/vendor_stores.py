"""Stand-ins for object stores that cannot run here. Each has one bucket, and answers as its vendor does."""

import hashlib
import hmac
import itertools
import re
from contextlib import asynccontextmanager

from aiohttp import web

from tests.integration.cleanup.crooked_store import NO_UPLOADS, crooked_store
from tests.integration.cleanup.s3_server import SECRET_ACCESS_KEY
from tests.integration.cleanup.stores import Bucket


def error(status, code, headers=None):
    return web.Response(status=status, text=f"<Error><Code>{code}</Code><Message>m</Message></Error>", headers=headers)


class Amazon:
    """A missing key is deleted with 204 and leaves a marker; with a condition the answer is 404."""

    def __init__(self, *keys):
        self.generations = itertools.count(1_700_000_000_000_000)
        self.objects = {key: next(self.generations) for key in keys}
        self.markers = set()
        self.intercept = lambda _request: None
        """Sees each request first, and may answer it."""

    def write(self, key):
        self.objects[key] = next(self.generations)

    @asynccontextmanager
    async def served(self):
        async with crooked_store(self.answer, listed=None) as (url, self.asked):
            yield Bucket(None, url, "bucket")

    async def answer(self, request):
        key = request.path.removeprefix("/bucket/")
        if (answer := self.intercept(request)) is not None:
            return answer
        if request.method == "DELETE":
            return self.delete(key, request)
        if request.method == "PUT":
            self.write(key)
            return web.Response(headers={"ETag": '"e"'})
        if "versioning" in request.query:
            return web.Response(text="<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
        return web.Response(text=NO_UPLOADS if "uploads" in request.query else self.listing(request.query))

    def listing(self, query):
        tag = "Version" if "versions" in query else "Contents"
        keys = [key for key in sorted(self.objects) if key.startswith(query["prefix"])]
        entries = "".join(f"<{tag}>{self.entry(key)}</{tag}>" for key in keys)
        namespace = "http://doc.s3.amazonaws.com/2006-03-01"
        return f"<ListBucketResult xmlns='{namespace}'><Name>bucket</Name>{entries}</ListBucketResult>"

    def entry(self, key):
        return f'<Key>{key}</Key><LastModified>2030-01-01T00:00:00.000Z</LastModified><ETag>"e"</ETag><Size>1</Size>'

    def delete(self, key, request):
        if key not in self.objects:
            return self.delete_missing(key, request)
        if not self.matches(key, request):
            return error(412, "PreconditionFailed")
        del self.objects[key]
        return web.Response(status=204)

    def matches(self, _key, request):
        return request.headers.get("If-Match", '"e"') == '"e"'

    def delete_missing(self, key, request):
        if "If-Match" in request.headers:
            return error(404, "NoSuchKey")
        if "versionId" in request.query:
            self.markers.remove(key)
        else:
            self.markers.add(key)
        return web.Response(status=204, headers={"x-amz-delete-marker": "true", "x-amz-version-id": "m1"})


class AmazonWithPolicy(Amazon):
    """The bucket's policy enforces conditional deletes: it denies each that has no `If-Match`."""

    def delete(self, key, request):
        return super().delete(key, request) if "If-Match" in request.headers else error(403, "AccessDenied")


class Ceph(Amazon):
    """It heeds `If-Match`, and answers 204 for a missing key whatever the condition is."""

    def delete_missing(self, _key, _request):
        return web.Response(status=204)


class Google(Amazon):
    """The XML API: 404 for every missing key, no `If-Match` on DELETE, and generations in place of version ids."""

    async def answer(self, request):
        dialects = {name.lower().split("-")[1] for name in request.headers if name.lower().startswith("x-")}
        if {"amz", "goog"} <= dialects:
            return error(400, "ExcessHeaderValues")
        if "goog" in dialects and not is_signed_for_google(request):
            return error(403, "SignatureDoesNotMatch")
        return await super().answer(request)

    def entry(self, key):
        return f"{super().entry(key)}<Generation>{self.objects[key]}</Generation><MetaGeneration>1</MetaGeneration>"

    def matches(self, key, request):
        return int(request.headers.get("x-goog-if-generation-match", self.objects[key])) == self.objects[key]

    def delete_missing(self, _key, _request):
        return error(404, "NoSuchKey")


def is_signed_for_google(request):
    """Google's V4 signing process with an HMAC key."""
    form = r"GOOG4-HMAC-SHA256 Credential=\w+/(\S+/storage/goog4_request), ?SignedHeaders=(\S+), ?Signature=(\w+)"
    scope, names, signature = re.fullmatch(form, request.headers["Authorization"]).groups()
    path, _, query = request.raw_path.partition("?")
    pairs = sorted(pair if "=" in pair else f"{pair}=" for pair in query.split("&") if pair)
    required = {name.lower() for name in request.headers if name.lower().startswith(("x-goog-", "host"))}
    headers = "".join(f"{name}:{request.headers[name]}\n" for name in sorted(required | set(names.split(";"))))
    canonical = [request.method, path, "&".join(pairs), headers, names, request.headers["x-goog-content-sha256"]]
    digest = hashlib.sha256("\n".join(canonical).encode()).hexdigest()
    key = f"GOOG4{SECRET_ACCESS_KEY}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    text = f"GOOG4-HMAC-SHA256\n{request.headers['x-goog-date']}\n{scope}\n{digest}"
    return hmac.digest(key, text.encode(), "sha256").hex() == signature
