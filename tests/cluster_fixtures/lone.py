"""One real node whose root outlasts its data folder."""

import json
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import garbagetruck
from garbagetruck.cluster.handlers.file.progress import ProgressFile
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.support.waiting import until


class Lone:
    """A cluster of one node, whose handler `shared` has a root outside its folder."""

    def __init__(self, folder, more_handlers=""):
        self.root, handlers = folder.with_name("root"), folder.with_suffix(".toml")
        self.root.mkdir(exist_ok=True)
        handlers.write_text(f'[handlers.shared]\nkind = "file"\nroots = ["{self.root}"]\ntrash = "0s"\n{more_handlers}')
        self.plan = lay_out_one_node(folder, handlers)
        self.line = Line(SimpleNamespace(endpoints=str(self.plan.api)))
        self.file = ProgressFile(str(self.root), "", "tests").path

    @contextmanager
    def running(self, *flags):
        command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", str(self.plan.config), *flags]
        with ready_node(command, self.plan.log):
            yield

    def restore(self, source):
        self.line(f"snapshot restore --config {self.plan.config} --from {source} --yes")

    def let_go(self):
        self.line("cleanup resume -A --yes")
        self.line("cleanup resume --end-wait --yes")

    def lease(self, name):
        (self.root / name).touch()
        return self.line.name(f"lease acquire {name} --ttl 1h --cleanup shared:path={name}")

    def cleans(self, name):
        self.line("lease release", self.lease(name))
        until(lambda: not (self.root / name).exists())

    def holds_back(self, name, words):
        until(lambda: self.line.json("cleanup get", name)["blocked_by"] == "handler_disabled")
        status, _ = self.line("status", exits=1)
        assert (words in status, "handler accept" in status) == (True, False)
        assert (self.root / name).exists()

    def why_disabled(self, handler):
        with garbagetruck.connect_sync(str(self.plan.api), timeout=30) as truck:
            return next(each.disabled_because for each in truck.handlers() if each.name == handler)

    def progress(self):
        return json.loads(self.file.read_text())

    def applied(self):
        return self.line.json("status", exits=None)["nodes"][0]["applied_index"]
