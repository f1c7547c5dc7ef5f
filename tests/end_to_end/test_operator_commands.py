"""Every command on the pages for operators, and every remedy that a node advises, runs under the grants of `init`.

Both are collected from their text. A page's commands are tried one by one here; its own test checks what they do.
"""

import asyncio
import contextlib
import json
import re
import shlex
import signal
import socket
import sqlite3
import subprocess
import sys

import pytest
import typer

from garbagetruck.cli.exits import Exit
from garbagetruck.cluster.access.grants import new_token
from tests.cluster_fixtures import advised
from tests.cluster_fixtures.advised import COMMANDS, PAGES
from tests.cluster_fixtures.initialized import production
from tests.cluster_fixtures.pages import blocks
from tests.support.references import create_database, postgres_server
from tests.support.waiting import until

pytestmark = pytest.mark.long

ON_A_MACHINE = r"sudo|sh|\S*python|scp|docker|kubectl|helm|pip|rsync|mount|umount|aws"
"""These need a machine or another store, and ask for no grant of their own. tests/deploy has the machines."""
IN_THE_SHELL = r"\.|export|cat|cd|echo|printf|sed|mkdir|mv|rm|touch|ls|sleep|kill|jq|split|for|add|restore|true;"
CREDENTIALS = ("--endpoints", "--token-file", "--tls-certificate", "--tls-key")
"""A page's own give way to those of operator.env."""
STATUS = "garbagetruck --timeout 30s status"
"""A `Reader` would repeat a plain `status` until the cluster is healthy."""
STARTS = {
    "status": STATUS,
    "member add": "garbagetruck member add --no-wait",
    "watch": "garbagetruck watch --from 1 --limit 1",
}
BLANKS = {
    "$1": "1",
    "$ns": "default",
    "ip-10-0-0-1.ec2.internal": "web-" + "0" * 16,
    "$FILE": "used",
    "$DATABASE_URL": "sqlite:app.db",
    "--folder media": "--folder /srv/uploads",
    "NAME": "default",
    "/var/scratch": "/srv/uploads",
    "'…'": "--folder /srv/uploads --cleanup 'file:path={path}'",
}
TRIED = (Exit.DONE, Exit.REFUSED, Exit.NOT_FOUND, Exit.PRECONDITION)
"""Without the page's situation, the node may find nothing to do."""


class Operator:
    """Somebody with operator.env, beside a service with app.env."""

    def __init__(self, site, app):
        self.site, self.app, self.run = site, app, site.reader.run
        self.followed = []

    def outcome(self, command):
        said = self.run(f'{command}; echo "code $?"')
        return int(said.split()[-1]), said

    def until_told(self, words, asking=STATUS):
        """What a command prints, once it has these words."""
        said = ""

        def tells():
            nonlocal said
            return words in (said := self.outcome(asking)[1])

        try:
            until(tells, period_s=0.3)
        finally:
            print(said)
        return said

    def follow(self, said, words, **blanks):
        """Run the command with these words as it was printed. It must succeed."""
        printed = re.findall("`(garbagetruck .*?)`", said) + re.findall("(?m)^  (?:look|go on|keep all): +(.*)", said)
        command = next(each for each in printed if words in each)
        for blank, value in blanks.items():
            command = command.replace(blank.replace("__", ":KEY="), value)
        self.followed += advised.in_script(command)
        return self.run(command)

    def abandon(self, name, cleanup=""):
        """Make a file that is due at once. Returns its path."""
        (file := self.site.root / name).parent.mkdir(exist_ok=True)
        file.touch()
        self.app.release(self.app.acquire(name, ttl="1h", cleanup=cleanup or f"file:path={name}"))
        return file

    def refusals(self):
        status = json.loads(self.run(f"{STATUS} -o json 2> /dev/null || true"))
        return [each for each in status["nodes"][0]["access"]["refusals"] if each["grant"] == "admin"]


@contextlib.contextmanager
def operator_at(desk):
    """Its handler `http` reaches nothing. In the end, the node must have refused the admin nothing."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        settings = f"""
            [storage]
            kind = "directory"
            folder = "{desk}/storage"
            [handlers.http]
            base_url = "http://127.0.0.1:{closed.getsockname()[1]}/"
            allow_addresses = ["127.0.0.1"]
        """
        with production(desk, settings) as site, site.connect() as app:
            made = Operator(site, app)
            made.run("garbagetruck namespace set default --grace-min 0s")
            yield made
            assert made.refusals() == []


# -- One command at a time ---------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    with operator_at(tmp_path_factory.mktemp("desk")) as made:
        made.run(
            "cp production/grants.toml . && cp grants.toml FILE && touch /srv/uploads/used && echo used > used.txt",
            """echo '{"id": "7", "path": "listed", "resource": "listed"}' > rows.jsonl""",
            "printf 'id,path\\n8,listed.jpg\\n' > listed.csv && mkdir rehearsal",
            *(f"garbagetruck namespace set {each}" for each in ("datasets", "builds", "billing")),
        )
        with contextlib.closing(sqlite3.connect(made.site.desk / "app.db")) as database:
            database.execute("CREATE TABLE uploads AS SELECT 'used' AS path")
        yield made


def calls_no_node(command):
    """It works on files or on another store, or runs as a service."""
    is_of_a_file = command.name == "snapshot verify" and command.arguments
    is_elsewhere = command.flags & {"--from", "--offline", "--bucket"}
    is_first_look = "--database" in command.flags and "--cleanup" not in command.flags
    is_service = command.name == "worker"
    return "--endpoints" not in command.options or is_service or is_of_a_file or is_elsewhere or is_first_look


def is_only_named(command):
    """A sentence has left out what would follow."""
    return command.in_sentence and (not command.arguments or command.arguments[-1].startswith("-"))


def typed(command, site):
    """The command for this node. It waits for nothing, and names no address but the node's own."""
    line = re.sub(rf"(?:{'|'.join(CREDENTIALS)}) \S+", "", shlex.join(command.arguments))
    line = re.sub(r"\S+:7(\d0\d)'?", rf"{site.host}:8\1", line)
    for shown, ours in BLANKS.items():
        line = line.replace(shown, ours)
    line += " --yes" if command.in_sentence and "--yes" in command.options else ""
    if not command.in_sentence and re.search("release -| --$", str(command)):
        line += " " + "0" * 26  # as xargs does
    start = STARTS.get(command.name, f"garbagetruck {command.name}")
    return f"{start} {line} < {'rows.jsonl' if '--cleanup' in command.flags else 'garbage.jsonl'}"


def attempt(operator, command):
    """A stranger's refusal shows that the command gets as far as the check of grants."""
    assert command.flags <= command.options, command
    if calls_no_node(command):
        if not is_only_named(command):
            COMMANDS[command.name].make_context(command.name, list(command.arguments))
        return
    line = typed(command, operator.site)
    (operator.site.desk / "garbage.jsonl").write_text('{"resource": "garbage", "cleanup": "file:path=garbage"}')
    code, said = operator.outcome(f"GARBAGETRUCK_TOKEN={new_token()} {line}")
    if code == Exit.USAGE and is_only_named(command):
        return
    assert "no grant lists this token" in said, f"{line}\n{said}"
    code, said = operator.outcome(line)
    assert code in TRIED, f"{line}\n{said}"
    assert operator.refusals() == [], line
    if command.name == "member add":
        operator.run(f"garbagetruck member remove {command.arguments[0].replace('$1', '1')}")


@pytest.fixture(scope="module")
def passed():
    """The commands that need no second try, because many stand on several pages."""
    return set()


@pytest.mark.parametrize("page", PAGES)
def test_no_command_of_a_page_is_refused(operator, passed, page):
    for line in (each for block in blocks(page) for each in block.commands if not advised.in_script(each)):
        assert re.match(rf"\(?(?:until |while )?(?:{ON_A_MACHINE}|{IN_THE_SHELL}) ", line), f"what runs {line}?"
    for command in advised.on_page(page):
        if command not in passed:
            attempt(operator, command)
            passed.add(command)


def test_wrong_command_is_noticed(tmp_path):
    with production(tmp_path) as site:
        for line in (
            "cleanup list --for 2h",
            "cleanup list --since soon",
            "trash list --root",
            "resource import garbage.jsonl --ttl 7d --holder exports",  # last, because the node remembers its refusal
        ):
            with pytest.raises((AssertionError, typer.TyperException)):
                attempt(Operator(site, None), *advised.in_script(f"garbagetruck {line}"))


# -- Remedies, in their situations -------------------------------------------------------------------------------------

CASES = {}
UNSTAGED = [
    # They take three nodes, a full memory of keeps, a gap in the history, or a wait of minutes.
    "leader transfer --to n2",
    "member add n4 --api n4:7101 --http n4:7201 --raft n4:7301 --peer n4:7501",
    "member remove n4",
    "cleanup resume --all-namespaces --yes",
    "namespace limits --keeps-mib-max 128",
    "cleanup history -A",
    "cleanup list -n default --outcome not_yet",
    "resource explain -n default uploads/42",
    # tests/unit/cli/test_advice.py stages what follows a restore in the middle of a cleanup.
    "cleanup discard uploads/42 --yes",
    # Only errors, logs and the console advise these.
    "access check grants.toml",
    "cleanup preview -n default --within 1h",
    "erase --prefix /srv/uploads/nobody/ --reason test --dry-run",
    "member list",
    "namespace set default",
    "resource hold uploads/42 --for 1d --reason later",
    "resource import garbage.jsonl --ttl 7d",
    "resource list --search export-9.zip",
    "scan --folder /srv/uploads --cleanup 'file:path={path}'",
    "snapshot list",
    "snapshot save copy.snapshot",
    "status -o json",
]


def follows(*remedies):
    """Registers a situation, with the remedies that it must have followed."""

    def register(stage):
        CASES[stage] = [advised.in_script(f"garbagetruck {each}")[0] for each in remedies]
        return stage

    return register


def explained(operator, name, words):
    return operator.until_told(words, f"garbagetruck resource explain {name}")


def until_gone(*files):
    until(lambda: not any(each.exists() for each in files))


@follows("cleanup list -A", "cleanup resume -A", "cleanup resume")
def pauses(operator):
    for scope in ("-A", "-n default"):
        operator.run(f"garbagetruck cleanup pause {scope}")
        file = operator.abandon("waiting")
        said = operator.until_told("cleanups are paused")
        assert "waiting" in operator.follow(said, f"cleanup list {scope}")
        operator.follow(said, f"cleanup resume {scope}")
        until_gone(file)


@follows("cleanup list --state", "cleanup retry --all")
def dead_letter(operator):
    operator.run("garbagetruck namespace set default --attempts-max 1", "mkfifo /srv/uploads/pipe")
    file = operator.abandon("pipe")
    said = operator.until_told("has 1 dead letter")
    assert "pipe" in operator.follow(said, "cleanup list")
    operator.run("rm /srv/uploads/pipe && touch /srv/uploads/pipe")
    operator.follow(said, "cleanup retry")
    until_gone(file)


@follows("cleanup list --state --outcome")
def wrong_paths(operator):
    for number in range(3):
        operator.abandon(f"real-{number}", f"file:path=mistyped-{number}")
    assert "real-2" in operator.follow(operator.until_told("3 of the last 3"), "already_gone")


@follows("cleanup preview", "lease acquire --unkeep", "resource forget")
def keeps(operator):
    for name in ("erased/kept", "given-up/kept", "alone"):
        operator.run(f"mkdir -p $(dirname /srv/uploads/{name}) && touch /srv/uploads/{name}")
        operator.app.release(operator.app.acquire(name, ttl="1h", cleanup=f"file:path={name}"), keep_resource=True)
    erased, given_up = operator.abandon("erased"), operator.abandon("given-up")
    preview = operator.follow(operator.until_told("2 orphans whose target contains"), "cleanup preview")
    assert preview.count("garbagetruck lease acquire --unkeep") == 2
    operator.follow(explained(operator, "given-up", "(contains kept)"), "resource forget")
    operator.follow(explained(operator, "erased", "(contains kept)"), "--unkeep")
    operator.follow(explained(operator, "alone", "temporary again"), "--unkeep", HANDLER__VALUE="file:path=alone")
    until_gone(erased, operator.site.root / "alone")
    assert ((given_up / "kept").exists(), list(operator.app.resources.list())) == (True, [])


@follows("resource explain", "erase --reason", "erase --cancel")
def erasures(operator):
    def start(name):
        (operator.site.root / name).touch()
        operator.app.acquire(name, ttl="30d", cleanup=f"file:path={name}")
        said = operator.run(f"garbagetruck erase {name} --reason asked --yes --timeout 2s # exits 5")
        return re.sub("(?m)^  To see how far it is: +(.*)", r"`\1`", said)

    operator.run("garbagetruck cleanup pause")
    waiting = start("erased")
    start("spared")
    operator.follow(operator.run("garbagetruck resource forget spared --reason x --yes # exits 5"), "erase --cancel")
    operator.run("garbagetruck cleanup resume --yes")
    until(lambda: operator.app.resources.explain("erased").resource.state == "cleaned")
    (operator.site.root / "erased").write_text("a new file")
    assert "asked for its erasure" in operator.follow(waiting, "resource explain")

    (link := operator.site.root / "link").symlink_to("spared")
    start("link")
    dead_letter = operator.until_told("its cleanup has failed", "garbagetruck resource explain link")
    assert "cleanup retry" not in dead_letter
    link.unlink()
    link.touch()
    operator.follow(dead_letter, "erase --reason")
    assert sorted(each.name for each in operator.site.root.glob("[!.]*")) == ["erased", "spared"]


@follows("resource list --hold", "resource unhold --hold", "lease exec --ttl --existing --keep-resource")
def refused_holders(operator):
    renewed, kept = (operator.site.root / each for each in ("renewed", "kept"))
    for file, call in ((renewed, "renew"), (kept, "release --keep-resource")):
        file.touch()
        lease = operator.app.acquire(file.name, ttl="5s", cleanup=f"file:path={file.name}")
        operator.run(f"GARBAGETRUCK_TOKEN={new_token()} garbagetruck lease {call} {lease.id} # exits 6")
    operator.until_told("hold keep-refused")
    said = operator.until_told("hold holder-refused")
    assert "renewed" in operator.follow(said, "list -n default --hold holder-refused")
    assert "kept" in operator.follow(said, "list -n default --hold keep-refused")
    operator.follow(said, "lease exec", NAME="kept")
    operator.follow(said, "resource unhold")
    until(lambda: not any(operator.app.resources.list()))
    assert (renewed.exists(), kept.exists()) == (False, True)


@contextlib.contextmanager
def stopped_program(operator):
    """A service that is stopped within its block. Gives the block's file."""
    program = "import garbagetruck\nwith garbagetruck.temp_file(ttl=2) as file: input(f'{file.path}\\n')"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", program], env=operator.site.variables("app"), **pipes) as process:
        try:
            file = operator.site.root / process.stdout.readline().strip()
            process.send_signal(signal.SIGSTOP)
            yield file
        finally:
            process.kill()


@follows("session list --holder", "session close --if-silent")
def silent_holders(operator):
    for asking in (STATUS, "garbagetruck resource explain {}"):
        with stopped_program(operator) as file:
            said = operator.until_told("has been silent", asking.format(file))
            assert asking != STATUS or "app-" in operator.follow(said, "session list")
            assert "is connected" in operator.follow(said, "session close")
        assert "released 1 lease" in operator.follow(said, "session close")
        until_gone(file)


@follows("cleanup list -A --outcome", "cleanup now --reason")
def lock(operator):
    operator.run("garbagetruck namespace set default --silence-wait 0")
    with stopped_program(operator) as file:
        assert file.name in operator.follow(operator.until_told('say "not yet"'), "cleanup list")
        operator.follow(explained(operator, file, "deletes it anyway"), "cleanup now")
        until_gone(file)


@follows("cleanup resume --release-brake --reason", "cleanup resume -A --release-brake --reason")
def brakes(operator):
    for namespaces, words, scope in (
        (["default"] * 3, "namespace default", "-n"),
        ("abcde", "the whole cluster", "-A"),
    ):
        operator.run("garbagetruck cleanup pause -A")
        for number, name in enumerate(namespaces):
            terms = f"-n {name} --holder admin-{name}{number} --ttl 10s --cleanup file:path={name}{number} -o name"
            renew = f"garbagetruck lease renew -n {name} $(garbagetruck lease acquire r{number} {terms})"
            operator.run(f"garbagetruck namespace set {name} --grace-min 1s", renew)
        said = operator.until_told(f"the brake of {words} is engaged")
        operator.run("garbagetruck cleanup resume -A --yes")
        operator.follow(said, f"resume {scope} {'default ' * (scope == '-n')}--release-brake")
        until(lambda: not operator.run("garbagetruck resource list -A -o name 2> /dev/null"))


@follows("cleanup list -A --handler", "cleanup close-breaker")
def breaker(operator):
    for number in range(20):
        operator.run(f"garbagetruck lease acquire s{number} --ttl 1s --cleanup http:path=s{number}")
    said = operator.until_told("the breaker of handler http is open")
    assert "s0" in operator.follow(said, "--handler http")
    assert "cleanups of http are resumed" in operator.follow(said, "close-breaker")


@follows("handler list")
def absent_worker(operator):
    with (operator.site.folder / "cluster.toml").open("a") as file:
        file.write('[handlers.carts]\nkind = "worker"\n')
    operator.site.send()
    operator.until_told("carts", "garbagetruck handler list")
    operator.run("garbagetruck lease acquire cart --ttl 1s --cleanup carts:path=7")
    assert "carts" in operator.follow(operator.until_told("has no worker"), "handler list")


@follows("handler accept", "cleanup retry --retarget")
def moved_root(operator):
    root = operator.site.root
    operator.run("garbagetruck cleanup pause")
    operator.abandon("first")
    operator.run("mv /srv/uploads moved", f"sed -i 's|{root}|{root.with_name('moved')}|' production/cluster.toml")
    operator.site.send()
    operator.follow(operator.until_told("go on: garbagetruck handler accept"), "handler accept")
    operator.run("garbagetruck cleanup resume")
    until_gone(root.with_name("moved") / "first")

    with (operator.site.folder / "cluster.toml").open("a") as file:
        file.write(f'[handlers.app]\nkind = "file"\nroots = ["{root.with_name("current")}"]\n')
    operator.run("mkdir old new && ln -s old current")
    operator.site.send()
    until(lambda: operator.outcome("garbagetruck lease acquire second --ttl 1h --cleanup app:path=second")[0] == 0)
    operator.run("touch new/second && ln -sfn new current")
    until(lambda: "file_root_changed" in (operator.site.desk / "node.log").read_text())
    operator.run("garbagetruck lease list --resource second -o name | xargs garbagetruck lease release")
    operator.follow(operator.until_told("a target has moved"), "--retarget")
    until_gone(root.with_name("new") / "second")


@follows("handler list", "handler approve", "namespace set default --resources-max 100", "handler accept")
def deleted_rows(operator):
    site = operator.site
    (place := site.root / "photos").mkdir()
    photos = {"place": f"{place}/", "columns": ["photos.key"], "undo_window": "1s", "rows_max": 2}
    with postgres_server() as server:
        database = asyncio.run(create_database(server, {"photos": photos}))
        *deleted, saved, leased = files = [place / f"{number}.jpg" for number in range(7)]
        for each in files:
            each.touch()
            database.run("INSERT INTO photos (key) VALUES ($1)", each.name)
        without_rows = (site.folder / "cluster.toml").read_text()
        (site.folder / "cluster.toml").write_text(without_rows + database.handler_toml(site.desk))
        site.send()
        explained(operator, saved, "photos.key")
        database.run("DELETE FROM photos WHERE key < $1", saved.name)
        said = operator.until_told("handler approve")
        assert "approval" in operator.follow(said, "handler list")
        assert all(each.exists() for each in files)
        lease = operator.app.acquire("leased", ttl="1h", cleanup=f"file:path={leased}")
        operator.run("garbagetruck namespace set default --resources-max 1")
        assert "5 files" in operator.follow(said, "handler approve")
        said = operator.until_told("as many resources as its quota allows")
        assert all(each.exists() for each in files)
        operator.follow(said, "--resources-max", NUMBER="100")
        until_gone(*deleted)

        (site.folder / "cluster.toml").write_text(without_rows)
        site.send()
        assert "and kept 1 resource" in operator.follow(operator.until_told("no node has that"), "handler accept")
    operator.app.release(lease)
    until(lambda: not any(operator.app.resources.list()))
    assert (saved.exists(), leased.exists(), operator.outcome(f"{STATUS} --strict")[0]) == (True, True, 0)
    assert '"method": "CleanupService.Approve", "grant": "admin"' in (site.desk / "node.log").read_text()


@follows(
    "status",
    "resource list --state",
    "resource list --state -o",
    "namespace list -o",
    "cleanup resume --end-wait --reason",
    "lease acquire --existing --ttl -o",
    "lease release --own --keep-resource",
)
def restore(operator):
    def restored():
        site.running.close()
        restoring = f"garbagetruck snapshot restore --config {site.config} --from backup --yes"
        operator.run(f"rm -r {site.data} {site.desk}/storage", restoring)
        site.start()
        operator.run("garbagetruck cleanup resume -A --yes")
        return operator.follow(explained(operator, "thing", "in doubt"), "garbagetruck status")

    def root_knows_the_founding():
        """Until then, a restored cluster takes the root's progress file for that of an earlier cluster."""
        return any(json.loads(each.read_text())["founded_ms"] for each in site.root.glob("*-fence-progress-*"))

    site, file = operator.site, operator.site.root / "thing"
    operator.run("garbagetruck cleanup pause -A")
    until(root_knows_the_founding)
    operator.run("touch /srv/uploads/thing && garbagetruck lease acquire thing --ttl 3s --cleanup file:path=thing")
    operator.run("garbagetruck namespace set other")
    operator.run("garbagetruck lease acquire second -n other --ttl 3s --cleanup file:path=second")
    operator.run("garbagetruck snapshot save backup")
    said = restored()
    assert "thing" in operator.follow(said, "-n default --state in_doubt")
    assert "second" in operator.follow(said, "-A --state in_doubt")
    operator.follow(said, "xargs")
    assert operator.app.resources.explain("thing").kept
    restored()
    operator.follow(said := operator.until_told("-A --end-wait"), "-n other --end-wait")
    assert file.exists()
    operator.follow(said, "-A --end-wait")
    until_gone(file)


@pytest.mark.parametrize("stage", CASES, ids=lambda each: each.__name__)
def test_remedy_works_as_printed(tmp_path, stage):
    with operator_at(tmp_path) as operator:
        stage(operator)
    assert [str(each) for each in CASES[stage] if not any(map(each.is_like, operator.followed))] == []


@pytest.mark.parametrize("line", UNSTAGED)
def test_remedy_without_its_situation_is_not_refused(operator, line):
    attempt(operator, *advised.in_script(f"garbagetruck {line}"))


def test_every_remedy_has_a_case():
    tried = [
        *(each for case in CASES.values() for each in case),
        *advised.in_script("\ngarbagetruck ".join(["", *UNSTAGED])),
    ]
    remedies = advised.in_source()
    assert {"cleanup close-breaker", "resource unhold", "trash list"} <= {each.name for each in remedies}
    assert {str(each): place for each, place in remedies.items() if not each.flags <= each.options} == {}
    left = (each for each in remedies if not calls_no_node(each) and not any(map(each.is_like, tried)))
    assert {str(each): remedies[each] for each in left} == {}
