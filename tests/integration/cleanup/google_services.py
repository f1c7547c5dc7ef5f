"""Stand-ins on loopback for Google's services that issue tokens, and for a Cloud Storage that asks for them."""

import asyncio
import json

from aiohttp import web
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.integration.cleanup.vendor_stores import Amazon, Google, VersionedGoogle

TOKEN_START = "ya29.hush-"
FLAVOR = {"Metadata-Flavor": "Google"}


class Issuer:
    """A metadata server, OAuth's token endpoint and the Security Token Service, all in one."""

    def __init__(self):
        self.url = ""
        self.issued = []
        self.grants = []
        """How each token was asked for."""
        self.lifetime_s = 3_600
        self.refusal = None
        """If set, the status and JSON with which requests for a token are answered."""
        self.is_answering = asyncio.Event()
        self.is_answering.set()
        self.waiting = 0
        """How many requests have had to wait for `is_answering`."""

    async def answer(self, request):
        if not self.is_answering.is_set():
            self.waiting += 1
            await self.is_answering.wait()
        if request.path.endswith("/token"):
            return self.issue((await request.post()).get("grant_type", "metadata"))
        if request.query.get("recursive"):
            return web.json_response({"email": "cleaner@shop.iam.gserviceaccount.com", "scopes": []}, headers=FLAVOR)
        return web.Response(text="googleapis.com" if "universe" in request.path else "shop", headers=FLAVOR)

    def issue(self, grant):
        if self.refusal is not None:
            status, document = self.refusal
            return web.json_response(document, status=status)
        self.grants.append(grant)
        self.issued.append(f"{TOKEN_START}{len(self.issued)}")
        return web.json_response({"access_token": self.issued[-1], "expires_in": self.lifetime_s})


class GoogleWithTokens(Google):
    """It takes the tokens of one issuer, and no signature. Its refusal echoes the token."""

    def __init__(self, issuer, *keys):
        super().__init__(*keys)
        self.issuer = issuer
        self.revoked = set()
        self.seen = []
        """The token and the quota project of each request."""

    async def answer(self, request):
        assert not any(name.lower().startswith("x-amz-") for name in request.headers)
        token = request.headers["Authorization"].removeprefix("Bearer ")
        self.seen.append((token, request.headers.get("x-goog-user-project")))
        if token not in self.issuer.issued or token in self.revoked:
            text = f"<Error><Code>AuthenticationRequired</Code><Message>{token} is not valid</Message></Error>"
            return web.Response(status=401, text=text)
        return await Amazon.answer(self, request)


class GoogleWithSoftDelete(GoogleWithTokens, VersionedGoogle):
    """It keeps each deleted generation, and lists those in its JSON API, which takes only a token."""

    def __init__(self, issuer, *keys):
        super().__init__(issuer, *keys)
        self.has_soft_delete = True
        self.soft_deleted = []
        self.until = "2090-01-08T00:00:00.123Z"

    async def answer(self, request):
        if request.path != "/storage/v1/b/bucket/o":
            return await super().answer(request)
        assert request.headers["Authorization"].removeprefix("Bearer ") in self.issuer.issued
        if (answer := self.intercept(request)) is not None:
            return answer
        if not self.has_soft_delete:
            refusal = {"code": 400, "message": "Soft delete policy is required to list soft-deleted versions"}
            return web.json_response({"error": refusal}, status=400)
        return web.json_response(self.list_soft_deleted(request.query))

    def list_soft_deleted(self, query):
        """Google may end a page early, so each has one entry."""
        assert query["softDeleted"] == "true"
        keys = [key for key in sorted(self.soft_deleted) if key.startswith(query["prefix"])]
        keys = [key for key in keys if "endOffset" not in query or key < query["endOffset"]]
        at = int(query.get("pageToken", 0))
        page = {"kind": "storage#objects"}
        if keys:
            page["items"] = [{"name": keys[at], "hardDeleteTime": self.until}]
        if at + 1 < len(keys):
            page["nextPageToken"] = str(at + 1)
        return page

    def delete(self, key, request):
        if self.has_soft_delete:
            self.soft_deleted.append(key)
        delete = VersionedGoogle.delete if "generation" in request.query else Google.delete
        return delete(self, key, request)


def describe_service_account(url):
    key = rsa.generate_private_key(public_exponent=65_537, key_size=2_048)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    account = {"client_email": "cleaner@shop.iam.gserviceaccount.com", "project_id": "shop"}
    return json.dumps(account | {"type": "service_account", "private_key": pem.decode(), "token_uri": f"{url}/token"})


def describe_external_account(url, token_file):
    return json.dumps(
        {
            "type": "external_account",
            "audience": "//iam.googleapis.com/locations/global/workloadIdentityPools/pods/providers/cluster",
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "token_url": f"{url}/v1/token",
            "credential_source": {"file": str(token_file)},
        }
    )


def describe_login(quota_project):
    secrets = {"client_id": "gcloud", "client_secret": "hush-client", "refresh_token": "hush-refresh"}
    return json.dumps(secrets | {"type": "authorized_user", "quota_project_id": quota_project})
