"""A place in a bucket, reached as a survey and the executor reach it."""

import asyncio
import pickle
from contextlib import closing
from dataclasses import fields

from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.references import PlaceCall
from tests.integration.cleanup.calls import call_of

ODD_NAMES = ["a b+c.jpg", "100% %41%2F.jpg", "Ünï/写真 😀.jpg", "e\u0301.jpg", "q?x=1&y#z", "<a>'\"~*.jpg", " lead "]


class Place:
    def __init__(self, handler, folder="up/"):
        self.handler = handler
        self.folder = folder

    async def ask(self, question):
        """Call a function with a store that has come through pickle."""
        root = self.handler.list_temporary_roots()[0].parameters
        opener = pickle.loads(pickle.dumps(self.handler.describe_place(root, self.folder)))

        def connect_and_ask():
            with closing(opener()) as store:
                return question(store)

        return await asyncio.to_thread(connect_and_ask)

    async def files(self):
        return await self.ask(lambda store: {each.path: (each.size, each.version) for each in store.list_files()})

    async def copies(self):
        return await self.ask(lambda store: list(store.list_copies()))

    async def undo_problem(self):
        return await self.ask(lambda store: store.find_undo_problem())

    async def marks(self):
        def list_and_read(store):
            list(store.list_files())
            return store.read_marks()

        return await self.ask(list_and_read)

    async def observe(self, path):
        call = ObserveCall(parameters={"key": self.folder + path}, witness=None, is_in_place=True)
        return await self.handler.inspect_target(call)

    async def claim(self, path, *, needs_undo=True):
        call = call_of(self.handler, {"key": self.folder + path}, identity=(await self.observe(path)).identity)
        given = {each.name: getattr(call, each.name) for each in fields(call)}
        return PlaceCall(**given, folders_removable=0, is_in_place=True, needs_undo=needs_undo)

    async def delete(self, path, **how):
        return await self.handler.clean(await self.claim(path, **how))

    async def bring_back(self, copy, may_proceed=lambda: True):
        return await self.handler.bring_back({"key": self.folder + copy.file.path}, copy.handle, may_proceed)
