"""Plays the customers over HTTP, and records what the services confirm."""

import asyncio
import random
import time
from enum import Enum, auto
from typing import Any

import aiohttp

from examples.upload_workflow import png
from examples.upload_workflow.harness.observations import Observations, Picture
from examples.upload_workflow.harness.processes import DemoError
from examples.upload_workflow.pictures import image, row

SIDE_PIXELS = 96
BETWEEN_UPLOADS_S = 0.1
EDITING_S = 0.4
RETRY_S = 0.2


class Plan(Enum):
    """What a customer does with a picture after the upload."""

    DRAFT = auto()
    """Nothing, so its ticket protects it to the end."""
    EDIT = auto()
    """Sends it on and leaves it open, so the processing service holds it to the end."""
    PUBLISH = auto()
    DISCARD = auto()


PLANS = (Plan.DRAFT, Plan.EDIT, Plan.PUBLISH, Plan.EDIT, Plan.DISCARD, Plan.EDIT, Plan.PUBLISH, Plan.DISCARD)


def paint(number: int) -> bytes:
    red, green, blue = random.Random(number).randbytes(3)
    side = range(SIDE_PIXELS)
    return png.encode([bytes(value % 256 for x in side for value in (red + x, green + y, blue)) for y in side])


class Customers:
    def __init__(self, http: aiohttp.ClientSession, urls: dict[str, str], seen: Observations) -> None:
        self._http = http
        self._urls = urls
        self._seen = seen
        self.left_open = 0
        """How many customers have left their picture open in a processing service."""

    async def arrive(self, numbers: range) -> None:
        """Upload these pictures one after the other, and return when every customer has finished."""
        async with asyncio.TaskGroup() as tasks:
            for number in numbers:
                uploaded = await self._post("upload", "", paint(number))
                name = uploaded["picture"]
                picture = Picture(name, [row(name), image(name)])
                self._seen.pictures.append(picture)
                if (plan := PLANS[number % len(PLANS)]) is not Plan.DRAFT:
                    tasks.create_task(self._edit(picture, plan, uploaded["ticket"].encode()))
                await asyncio.sleep(BETWEEN_UPLOADS_S)

    async def _edit(self, picture: Picture, plan: Plan, ticket: bytes) -> None:
        while (opened := await self._ask("upload", picture, "send", ticket)) is None:  # noqa: ASYNC110 - a retry
            await asyncio.sleep(RETRY_S)
        picture.holder = opened["editor"]
        picture.things.append(opened["thumbnail"])
        self.left_open += plan is Plan.EDIT
        await asyncio.sleep(EDITING_S)
        if picture.holder in self._seen.killed:
            return
        if plan is Plan.PUBLISH:
            picture.publishing = True
            picture.published = await self._ask("processing", picture, "publish") is not None
        elif plan is Plan.DISCARD:
            picture.discarded_s = time.monotonic()
            await self._ask("processing", picture, "discard")

    async def _ask(self, service: str, picture: Picture, action: str, content: bytes = b"") -> Any:
        """Return the answer, or None if the request failed because of the kill."""
        kills = len(self._seen.killed)
        try:
            return await self._post(service, f"/{picture.name}/{action}", content)
        except DemoError:
            interrupted = len(self._seen.killed) > kills
            if not interrupted and not (kills and action == "send"):  # sending fails until the replacement is up
                raise
            picture.interrupted |= interrupted
            return None

    async def _post(self, service: str, path: str, content: bytes = b"") -> Any:
        try:
            async with self._http.post(f"{self._urls[service]}/pictures{path}", data=content) as answer:
                return await answer.json()
        except aiohttp.ClientError as error:
            raise DemoError(f"a request to the {service} service failed: {error}") from error
