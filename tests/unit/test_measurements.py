"""`make measurements` writes a table only from complete and sound results of this code, and repeats nothing."""

import json
import re
from dataclasses import replace

import psutil
import pytest

from tests.support.waiting import until
from tools.measurements import __main__ as program
from tools.measurements import machine, page, results, running, summary
from tools.measurements.commands import Command, Disturbed, Ended, Unusable, read_bench, read_chaos, read_figures
from tools.measurements.figures import Plan, Rounds, Table, number, time
from tools.measurements.tables import TABLES

BEFORE = "".join(f"Prose.\n<!-- generated: {name} -->\nold\n<!-- end -->\n" for name in ("machine", "one", "two"))


class Checkout:
    """A page with two tables of two commands each. A command is a shell script, which a test may replace."""

    def __init__(self, folder):
        self.folder, self.page, self.code, self.needs = folder, folder / "page.md", "first", ()
        self.page.write_text(BEFORE)
        (folder / "ran").touch()
        for name in "abcd":
            self.script(name)

    def script(self, name, before="", **fields):
        row = {"scenario": "acquire", "errors": 0, "p50_ms": 3.25} | fields
        (self.folder / name).write_text(f"cd {self.folder}; printf {name} >>ran\n{before}\necho '{json.dumps([row])}'")

    def table(self, names):
        def declare(plan):
            commands = [Command(n, (str(self.folder / n),), read_bench, 0, self.needs, python="sh") for n in names]
            rows = [(each.name, plan.take(each).time("p50_ms")) for each in commands]
            return Table(f"Of {plan.size(1_000, 1)}.", ("what", "p50"), rows)

        return declare

    def make(self, *arguments):
        tables = {"one": self.table("ab"), "two": self.table("cd")}
        return program.main([*arguments, f"--folder={self.folder}"], tables, self.page)

    @property
    def ran(self):
        return (self.folder / "ran").read_text()

    @property
    def parts(self):
        return page.parts_of(self.page.read_text())


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    made = Checkout(tmp_path)
    monkeypatch.setattr(machine, "stays_busy", lambda: False)
    monkeypatch.setattr(machine, "description", lambda: "2 cores")
    for module in (program, results):
        monkeypatch.setattr(module, "code_digest", lambda: made.code)
    return made


def first_cells(part):
    header, _, *rows = (line for line in part.splitlines() if line.startswith("|"))
    return header, [each.split("|")[1] for each in rows]


def test_page_has_the_declared_tables_and_rows():
    parts = page.parts_of(page.PAGE.read_text())
    assert list(parts) == [page.MACHINE, *TABLES]
    for name, declare in TABLES.items():
        declared = page.table_part(declare(Plan(small=False)))
        assert first_cells(parts[name]) == first_cells(declared), f"run: make measurements MEASUREMENTS={name}"


def test_table_of_blocks_has_ratios_and_says_which_rate_was_not_kept():
    def rows_of(command):
        parts = ["cpu_ms_each", *(f"{each}_cpu_ms_each" for each in ("clients", "leader", "followers"))]
        times = [f"{kind}p{share}_ms" for kind in ("", "unqueued_", "late_") for share in (50, 99)]
        names = [*parts, *times, "server_cpu_percent", "entries_each", "rate_per_s"]
        return [
            dict.fromkeys(names, value) | {"target": target, "asked_per_s": rate, "version": "1", "rate_kept": kept}
            for target, value in (("self", 10), ("postgres-standbys", 20))
            for rate, kept in ((0, True), (20, True), (200, target != "self"))
            if str(rate) in re.findall(r"\d+", command.arguments[2])
        ]

    table = page.table_part(TABLES["blocks"](Plan(small=True, rows_of=rows_of)))

    assert "| processor time for each | 10 ms | 20 ms | 0.50 |" in table
    assert "| **200 blocks a second:** the rate reached | 10, not kept | 20 | |" in table
    assert table.count("not kept") == 2


def test_whole_run_writes_the_marked_parts_only(checkout):
    assert checkout.make() == 0
    assert checkout.parts["one"] == "Of 1000.\n\n| what | p50 |\n|---|---|\n| a | 3.2 ms |\n| b | 3.2 ms |\n\n"
    assert "2 cores" in checkout.parts["machine"]
    assert page.with_parts(checkout.page.read_text(), dict.fromkeys(checkout.parts, "old\n")) == BEFORE


def test_chosen_table_names_its_own_machine(checkout):
    assert checkout.make("two") == 0
    assert (checkout.ran, checkout.parts["machine"], checkout.parts["one"]) == ("cd", "old\n", "old\n")
    assert "2 cores" in checkout.parts["two"]


def test_failure_stops_nothing_and_only_it_is_repeated(checkout, capsys):
    checkout.script("a", "exit 1")
    assert checkout.make() == 1
    assert (checkout.ran, checkout.parts["one"]) == ("abcd", "old\n")
    assert "| d | 3.2 ms |" in checkout.parts["two"]
    assert capsys.readouterr().err.endswith(f"MEASUREMENTS='--folder={checkout.folder} one'\n")
    checkout.script("a")
    assert checkout.make("one") == 0
    assert checkout.ran == "abcda"
    assert ["2 cores" in each for each in checkout.parts.values()] == [True, False, False]


def test_disturbed_command_gets_one_more_try(checkout):
    checkout.script("a", "[ $(cat ran) = a ] && exit 3")
    checkout.script("c", errors=1)
    assert checkout.make() == 1
    assert (checkout.ran, checkout.parts["two"]) == ("aabccd", "old\n")
    assert "| a | 3.2 ms |" in checkout.parts["one"]


def test_missing_figure_leaves_the_table(checkout):
    checkout.script("a", p50_ms=None)
    assert checkout.make("one") == 1
    assert checkout.page.read_text() == BEFORE


def test_results_count_until_the_code_changes_or_they_are_forgotten(checkout):
    checkout.make("one")
    checkout.make("one")
    assert checkout.ran == "ab"
    checkout.make("--anew", "one")
    assert checkout.ran == "abab"
    checkout.code = "second"
    checkout.make("one")
    assert checkout.ran == "ababab"


def test_change_of_code_during_the_run_ends_it(checkout, monkeypatch):
    monkeypatch.setattr(results, "code_digest", lambda: "second")
    assert checkout.make() == 1
    assert (checkout.ran, checkout.page.read_text(), list(checkout.folder.rglob("*.json"))) == ("a", BEFORE, [])


def test_digest_follows_the_code_and_not_the_manual(tmp_path):
    (tmp_path / "cluster").mkdir()
    digests = []
    for name in "requirements.txt", "cluster/README.md", "cluster/node.py":
        (tmp_path / name).write_text("new")
        digests.append(results.code_digest(tmp_path))
    assert digests[0] == digests[1] != digests[2]


def test_small_run_never_reaches_the_page(checkout):
    assert checkout.make("--small") == 0
    assert checkout.page.read_text() == BEFORE
    assert "Of 1.\n" in (checkout.folder / "small/page.md").read_text()
    checkout.make()
    assert checkout.ran == "abcdabcd"


def test_missing_program_is_named_before_anything_runs(checkout, capsys, monkeypatch):
    checkout.needs = ("etcd",)
    monkeypatch.setattr(machine, "search_path", lambda: str(checkout.folder))
    assert checkout.make() == 2
    assert checkout.ran == ""
    assert "etcd is not on the PATH" in capsys.readouterr().err


def test_table_says_that_the_machine_was_busy(checkout, monkeypatch):
    monkeypatch.setattr(machine, "stays_busy", lambda: checkout.ran == "a")
    assert checkout.make() == 0
    assert ["busy" in checkout.parts[each] for each in ("one", "two")] == [True, False]


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_interruption_leaves_no_process_and_loses_no_result(checkout, monkeypatch):
    monkeypatch.setattr(running, "ENDING_S_MAX", 0.05)
    checkout.script("b", "trap '' INT; setsid sleep 60 & echo $$ $! >pids; kill -TERM $PPID; wait")
    assert checkout.make() == 130
    until(lambda: all(has_ended(int(each)) for each in (checkout.folder / "pids").read_text().split()))
    checkout.script("b")
    assert checkout.make() == 0
    assert checkout.ran == "abbcd"


def test_command_that_hangs_is_a_failure(tmp_path, monkeypatch):
    monkeypatch.setattr(running, "SPARE_S", 0.01)
    with pytest.raises(Unusable, match="not done after"):
        running.run(Command("sleep", ("60",), read_figures, 0, python="sleep"), tmp_path / "log")


@pytest.mark.parametrize(
    ("fields", "notes"),
    [
        ({"errors": 2}, ""),
        ({"renewal_errors": 1}, ""),
        ({"leader_changed": True}, ""),
        ({}, "Warning: the leader changed from n1 to n2: discard these figures"),
    ],
)
def test_bench_with_errors_or_a_new_leader_is_refused(fields, notes):
    with pytest.raises(Disturbed):
        read_bench(Ended(0, json.dumps([{"scenario": "acquire", "errors": 0} | fields]), notes))


def test_failover_may_have_errors_and_the_notes_name_the_versions():
    row = {"scenario": "failover", "errors": 80}
    assert read_bench(Ended(0, json.dumps([row]), "measuring etcd 3.4.16")) == [row, {"etcd_version": "3.4.16"}]


def test_violation_is_final_and_an_undecided_load_is_not():
    undecided = Ended(3, json.dumps([{"violations": [], "doubts": ["a stall"]}]), "")
    with pytest.raises(Disturbed):
        read_chaos(undecided)
    with pytest.raises(Unusable) as raised:
        read_chaos(replace(undecided, code=1, output=json.dumps([{"violations": ["a session was lost"]}])))
    assert raised.type is Unusable


def test_refusal_is_read_from_the_load_that_filled_the_nodes():
    timeline = ["healed: a (5000 leases were granted)", "healed: b (4000 leases were granted; MEMORY_LOW: 1)"]
    (row,) = read_chaos(Ended(0, json.dumps([{"violations": [], "timeline": timeline}]), ""))
    assert row["refused_after"] == 4_000


def test_rounds_give_the_median_the_range_and_ratios_within_each():
    rounds = Rounds(
        "", [[{"of": "a", "rate": a}, {"of": "b", "rate": b}] for a, b in ((1421, 100), (1704, 200), (1660, 50))]
    )
    first, second = (rounds.where(of=each).number("rate") for each in "ab")
    assert (first.ranged, str(first / second), str(first.greatest)) == ("1,660 (1,420 to 1,700)", "14.21", "1,700")
    with pytest.raises(Unusable):
        rounds.number("rate")


def test_figures_are_rounded():
    assert [*map(number, (0, 0.864, 3.31, 57.4, 844, 14_412))] == ["0", "0.86", "3.3", "57", "844", "14,400"]
    assert [*map(time, (0.7, 209.4, 999.7, 125_000))] == ["0.70 ms", "209 ms", "1.0 s", "125 s"]


def test_readme_leads_with_the_survey_and_names_each_rival():
    rows = page.parts_of(summary.README.read_text(encoding="utf-8"))["summary"].partition("---|\n")[2].split("\n")[:-2]
    assert "survey" in rows[0]
    assert all(re.search(r"\| ((etcd|PostgreSQL) \d+\.[\d.]+|django-unused-media): ", each) for each in rows)


def test_readme_quotes_the_current_figures():
    readme, measurements = (each.read_text(encoding="utf-8") for each in (summary.README, page.PAGE))
    assert summary.with_summary(readme, measurements) == readme
    assert summary.with_summary(readme, re.sub(r"(64 in flight \| )[\d,]+", r"\g<1>7", measurements)) != readme
