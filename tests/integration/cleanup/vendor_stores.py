"""Stand-ins for object stores that cannot run here. Each has one bucket, and answers as its vendor does."""

import base64
import hashlib
import hmac
import itertools
import re
from contextlib import asynccontextmanager
from urllib.parse import quote
from xml.etree import ElementTree as ET
from xml.sax.saxutils import escape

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
        if request.method == "POST":
            return await self.delete_batch(request)
        if request.method == "HEAD":
            return web.Response(headers={"ETag": '"e"'}) if key in self.objects else web.Response(status=404)
        if request.method == "PUT":
            self.write(key)
            return web.Response(headers={"ETag": '"e"'})
        if "versioning" in request.query:
            return web.Response(text="<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
        return web.Response(text=NO_UPLOADS if "uploads" in request.query else self.listing(request.query))

    async def delete_batch(self, _request):
        return error(501, "NotImplemented")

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


class Batching(Amazon):
    """It takes `DeleteObjects`, only with `Content-MD5`. Objects have the version `new`, and those in `older` two."""

    def __init__(self, *keys):
        super().__init__(*keys)
        self.older = set()
        self.ignored = set()
        """The conditions that a batch ignores."""
        self.batches = []
        """The keys of each batch, without probes."""
        self.refusals = {}
        """By key, the error code that a batch lists for it; with None, the answer omits it."""

    def listing(self, query):
        listed = super().listing(query)
        keys = [key for key in self.older if key.startswith(query["prefix"]) and "versions" in query]
        older = "".join(f"<Version>{Amazon.entry(self, key)}<VersionId>old</VersionId></Version>" for key in keys)
        return listed.replace("</ListBucketResult>", f"{older}<EncodingType>url</EncodingType></ListBucketResult>")

    def entry(self, key):
        return f"{super().entry(quote(key))}<VersionId>new</VersionId><IsLatest>true</IsLatest>"

    def delete(self, key, request):
        if request.query.get("versionId") == "old":
            self.older.discard(key)
            return web.Response(status=204)
        return super().delete(key, request)

    async def delete_batch(self, request):
        body = await request.read()
        digest = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        if request.headers.get("Content-MD5") != digest or any("checksum" in name for name in request.headers):
            return error(400, "InvalidRequest")
        named = [{field.tag.rpartition("}")[2]: field.text for field in each} for each in ET.fromstring(body)]
        if "-probe" not in named[0]["Key"]:
            self.batches.append([each["Key"] for each in named])
        entries = [self.delete_named({name: each[name] for name in each.keys() - self.ignored}) for each in named]
        return web.Response(text=f"<DeleteResult>{''.join(reversed(entries))}</DeleteResult>")

    def delete_named(self, named):
        key, version_id = named["Key"], named.get("VersionId")
        fields = f"<Key>{escape(key)}</Key>" + (f"<VersionId>{version_id}</VersionId>" if version_id else "")
        if key in self.refusals:
            return f"<Error>{fields}<Code>{self.refusals[key]}</Code></Error>" if self.refusals[key] else ""
        if "ETag" in named and (key not in self.objects or named["ETag"] != '"e"'):
            return f"<Error>{fields}<Code>{'PreconditionFailed' if key in self.objects else 'NoSuchKey'}</Code></Error>"
        if version_id == "old":
            self.older.discard(key)
        elif self.objects.pop(key, None) is None and not version_id:
            self.markers.add(key)
            fields += "<DeleteMarker>true</DeleteMarker><DeleteMarkerVersionId>m1</DeleteMarkerVersionId>"
        return f"<Deleted>{fields}</Deleted>"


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


class VersionedGoogle(Google):
    """It lists and deletes generations that are no longer live, too."""

    def __init__(self, *keys):
        super().__init__(*keys)
        self.older = {(key, next(self.generations)) for key in keys for _ in range(2)}

    async def answer(self, request):
        response = await super().answer(request)
        response.headers["Server"] = "UploadServer"
        return response

    def listing(self, query):
        if query.get("versions") != "true":
            return super().listing(query)
        stored = sorted(each for each in {*self.older, *self.objects.items()} if each[0].startswith(query["prefix"]))
        stored = [each for each in stored if each > (query.get("marker", ""), int(query.get("generation-marker", 0)))]
        size = int(query["max-keys"])
        entries = "".join(
            f"<Version>{Amazon.entry(self, key)}<Generation>{generation}</Generation>"
            f"<IsLatest>{str(self.objects.get(key) == generation).lower()}</IsLatest></Version>"
            for key, generation in stored[:size]
        )
        more = f"<IsTruncated>{str(len(stored) > size).lower()}</IsTruncated>"
        return f"<ListBucketResult><Name>bucket</Name>{more}{entries}</ListBucketResult>"

    def delete(self, key, request):
        generation = int(request.query["generation"])
        if self.objects.get(key) == generation:
            del self.objects[key]
        else:
            self.older.remove((key, generation))
        return web.Response(status=204)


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
