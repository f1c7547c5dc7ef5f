"""The section "Beyond one cluster": a namespace changes its cluster while blocks run and tickets wait."""

import signal
from contextlib import ExitStack

import pytest

import garbagetruck
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.pages import Reader, blocks
from tests.programs import program
from tests.support.trash import trash_command
from tests.support.waiting import until

PAGE = "docs/operations/namespaces.md"
HANDLER = '[handlers.{name}]\nkind = "file"\nroots = ["{root}"]\ndirectories = true\ntrash = "8s"\n'

pytestmark = pytest.mark.long


class Side:
    """A cluster of one node, its root, and the programs of `billing` there."""

    def __init__(self, stack, folder, root):
        self.root, self._handlers = root, folder.with_suffix(".toml")
        root.mkdir(exist_ok=True)
        self.configure(billing=root)
        self.cluster = stack.enter_context(
            LocalCluster(folder, nodes=1, handlers=self._handlers, cluster_id=folder.name)
        )
        self.line = Line(self.cluster)

    def configure(self, **roots):
        written = self._handlers.with_suffix(".next")
        written.write_text("".join(HANDLER.format(name=name, root=root) for name, root in roots.items()))
        written.replace(self._handlers)

    def connect(self):
        return garbagetruck.connect_sync(self.cluster.endpoints, namespace="billing", timeout=60)

    def usage(self):
        return {name: count for name, count in self.line.json("namespace get billing")["usage"].items() if count}

    def warnings(self):
        return " ".join(self.line.json("status", exits=None)["warnings"])


def upload(truck, root, content):
    with truck.temp_file(root) as file:
        file.path.write_text(content)
        return file.path, file.hand_over("7d")


def process(truck, ticket, result):
    with truck.use(ticket) as file:
        file.keep_as(result)
        file.end_ticket()


def assert_refused(truck, *things):
    for each in things:
        with pytest.raises(garbagetruck.InvalidArgument, match="another cluster"), truck.use(each):
            pass


def contents(root):
    return sorted(each.read_text() for each in root.glob("[!.]*"))


def test_i1_a_namespace_changes_its_cluster(tmp_path):
    program("jq")
    create, drain, trash = (each.commands for each in blocks(PAGE) if each.heading == "Beyond one cluster")
    with ExitStack() as stack:
        old, new = (Side(stack, tmp_path / name, tmp_path / f"{name}-root") for name in ("old", "new"))
        endpoints = {"OLD": old.cluster.endpoints, "NEW": new.cluster.endpoints}
        reader = Reader(tmp_path, old.cluster.endpoints, {"/srv/billing": str(old.root)}, **endpoints)
        old.line("namespace set billing")
        with old.connect() as before, new.connect() as after:
            with before.temp_file(old.root) as kept:
                kept.path.write_text("kept")
                kept.keep()
            waiting = [upload(before, old.root, f"old {number}") for number in range(3)]
            timer = old.line.name("lease acquire export -n billing --ttl 1h --cleanup billing:path=export")
            (old.root / "export").write_text("export")

            with before.temp_dir(old.root) as work:
                (work / "notes").write_text("in use")
                reader.run(*create)
                path, ticket = upload(after, new.root, "new")
                assert_refused(after, *waiting[0], work.path, kept.path)
                assert_refused(before, path, ticket)
                with pytest.raises(garbagetruck.InvalidArgument, match="another cluster"):
                    process(after, ticket, old.root / "result")
                process(after, ticket, new.root / "result")
                for number, (_, each) in enumerate(waiting):
                    process(before, each, old.root / f"result-{number}")
                until(lambda: not any(each.exists() for each, _ in waiting))
                assert ((work / "notes").read_text(), work.lease.lost.is_set()) == ("in use", False)
            until(lambda: not work.path.exists())
            assert work.path.name in reader.run(*trash)
            assert (old.root / "export").exists()
            assert reader.run(drain[0].replace("sleep 5", "break")).strip() == "false"
            old.line("lease release -n billing", timer)
            until(lambda: not old.line.name("resource list -n billing"))
        reader.run(*drain)

        assert old.usage() == {"keeps": 4}
        until(lambda: not trash_command(old.root, "list")[0]["entries"])
        assert contents(old.root) == ["kept", "old 0", "old 1", "old 2"]
        assert (new.root / "result").read_text() == "new"
        assert "keeps: 4" in old.line("namespace delete billing --yes", exits=None)[1]

        old.configure()
        new.configure(billing=new.root, former=old.root)
        until(lambda: is_permanent(new, kept.path))
        until(lambda: (old.warnings(), new.warnings()) == ("", ""))
        (used := tmp_path / "used").write_text("result-0\nresult-1\nresult-2\n")
        scan = f"scan --folder {old.root} --cleanup former:path={{path}} --references {used} --older-than 0s"
        assert new.line.json(scan)["unexplained"]["count"] == 1, "the new cluster knows no earlier keep"


def is_permanent(side, path):
    try:
        with side.connect() as truck, truck.use(path) as thing:
            return thing.lease is None
    except garbagetruck.InvalidArgument, garbagetruck.PreconditionFailed, garbagetruck.Unavailable:
        return False


def test_i14_second_cluster_on_one_root_acknowledges_no_keep(tmp_path):
    with ExitStack() as stack:
        old = Side(stack, tmp_path / "old", root := tmp_path / "root")
        old.line("namespace set billing")
        path, _ = upload(stack.enter_context(old.connect()), root, "temporary")
        until((root / ".garbagetruck-fence-cluster").exists)
        new = Side(stack, tmp_path / "new", root)
        until(lambda: "another cluster" in new.warnings())
        hasty = stack.enter_context(garbagetruck.connect_sync(new.cluster.endpoints, timeout=2))
        with pytest.raises(garbagetruck.Unavailable), hasty.use(path) as file:
            file.keep()
        assert old.warnings() == ""

        old.cluster.stop()
        new.line("namespace set billing")
        until(lambda: is_permanent(new, path))


def test_i14_cluster_that_has_lost_its_root_acknowledges_no_keep(tmp_path):
    with ExitStack() as stack:
        old = Side(stack, tmp_path / "old", root := tmp_path / "root")
        old.line("namespace set billing")
        truck = stack.enter_context(old.connect())
        leased, _ = upload(truck, root, "temporary")
        (permanent := root / "permanent").touch()
        opened_before = stack.enter_context(truck.use(permanent))
        old.cluster.signal("n1", signal.SIGSTOP)
        new = Side(stack, tmp_path / "new", root)
        until(lambda: new.warnings() == "")
        old.cluster.signal("n1", signal.SIGCONT)
        until(lambda: "another cluster" in old.warnings())

        with pytest.raises(garbagetruck.InvalidArgument, match="another cluster"), truck.use(leased) as file:
            file.keep()
        with pytest.raises(garbagetruck.PreconditionFailed, match="another cluster"), truck.use(permanent):
            pytest.fail("the block has begun, although nothing protects its file")
        with pytest.raises(garbagetruck.InvalidArgument, match="another cluster"):
            opened_before.keep()
        assert old.usage()["keeps"] == 2, "the root may come back"
