"""examples/dagster_pipeline with the real Dagster: its README, and stages that wait, raise and are killed."""

import gzip
import os
import re
import signal
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.example_copies import copy_of, kill_with_descendants, things_in
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

RUN_S_MAX = 300
TABLE = "".join(f"{number},{number**2}\n" for number in range(1000)).encode()
STOPS = '''
"""A stage that reaches a stop named in STOPS announces that in a file, and waits for the test's order there."""
import contextlib, gzip, os, time
from pathlib import Path
from dagster._core.storage import local_compute_log_manager as capturing
from dagster._core.storage.fs_io_manager import PickledObjectFilesystemIOManager as Storage

# The tests read the log. Dagster relays it through `tail`, which it may kill before a stage's last lines have passed.
assert capturing.mirror_stream_to_file
capturing.mirror_stream_to_file = lambda *_: contextlib.nullcontext()

def stop(name):
    if name in os.environ["STOPS"].split(","):
        note = Path(os.environ["NOTES"], f"{name}-{os.getpid()}")
        note.touch()
        while not (order := note.read_text()):
            time.sleep(0.02)
        assert order == "go on"

def stop_before(owner, method, name_of):
    original = getattr(owner, method)
    def stopping(*arguments, **options):
        stop(name_of(*arguments))
        return original(*arguments, **options)
    setattr(owner, method, stopping)

stop_before(gzip, "compress", lambda *_: "within compress")
stop_before(Storage, "load_input", lambda _, context: f"before {context.step_context.step.key}")
stop_before(Storage, "handle_output", lambda _, context, value: f"after {context.step_key}")
'''


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    with copy_of("dagster_pipeline", tmp_path_factory.mktemp("dagster"), DAGSTER_DISABLE_TELEMETRY="1") as copy:
        (copy.folder / "stops.py").write_text(STOPS)
        yield copy


class Pipeline:
    """The example with stops, and with a folder of its own in the root."""

    def __init__(self, example, notes):
        self.example, self.notes, self.folder = example, notes, example.root / notes.name
        self.log, self.seen = notes / "log", set()

    @contextmanager
    def running(self, *stops, again="", ttl="7d"):
        source = (self.example.folder / "pipeline.py").read_text().replace('"7d"', f'"{ttl}"')
        (self.example.folder / "stopping.py").write_text(f"import stops\n{source}")
        variables = {"STOPS": ",".join(stops), "NOTES": str(self.notes), "GARBAGETRUCK_DIR": str(self.folder)}
        script = f"DAGSTER_HOME=$PWD exec python stopping.py {again} 2> {self.log}"
        with self.example.running(script, variables) as process:
            try:
                yield process
            finally:
                print(self.log.read_text())

    def reach(self, stop):
        """The note of the next attempt that reaches this stop."""
        (note,) = until(lambda: set(self.notes.glob(f"{stop}-*")) - self.seen, RUN_S_MAX)
        self.seen.add(note)
        return note

    def wait_for(self, stage):
        until(lambda: f" {stage} - STEP_SUCCESS" in self.log.read_text(), RUN_S_MAX)

    def files(self, suffix=""):
        return {each for each in things_in(self.folder) if each.name.endswith(suffix)}

    def result(self):
        (name,) = set(re.findall(r"kept 1000 rows in (\S+)", self.log.read_text()))
        archive = Path(name)
        assert gzip.decompress(archive.read_bytes()) == TABLE
        return archive


@pytest.fixture
def pipeline(example, tmp_path):
    return Pipeline(example, tmp_path)


def kill(note):
    os.kill(int(note.name.rpartition("-")[2]), signal.SIGKILL)


def test_readme_leaves_only_the_archive(example):
    example.run("\n".join(example.commands))
    until(lambda: not list(example.root.glob("*.csv")))
    (archive,) = example.root.glob("*.csv.gz")
    assert gzip.decompress(archive.read_bytes()) == TABLE
    assert not example.run(f"garbagetruck lease list --resource {archive} --output name")


def test_i1_retries_find_their_input_after_the_other_reader_is_done(pipeline):
    with pipeline.running("within compress") as run:
        first = pipeline.reach("within compress")
        pipeline.wait_for("end_ticket")
        first.write_text("raise")
        second = pipeline.reach("within compress")
        half_written = until(lambda: len(found := pipeline.files(".gz")) == 1 and found)
        kill(second)
        third = pipeline.reach("within compress")
        until(lambda: not half_written & pipeline.files())
        third.write_text("go on")
        assert run.wait(RUN_S_MAX) == 0
    until(lambda: pipeline.files() == {pipeline.result()})


def test_i1_stages_may_die_before_their_output_is_stored(pipeline):
    with pipeline.running("before compress", "after compress", "after publish") as run:
        pipeline.reach("before compress").write_text("go on")
        attempt = pipeline.reach("after compress")
        (unrecorded,) = pipeline.files(".gz")
        pipeline.wait_for("end_ticket")
        kill(attempt)
        retry = pipeline.reach("before compress")
        outlast_every_lease(pipeline)
        retry.write_text("go on")
        pipeline.reach("after compress").write_text("go on")
        kill(pipeline.reach("after publish"))
        pipeline.reach("after publish").write_text("go on")
        assert run.wait(RUN_S_MAX) == 0
    until(lambda: pipeline.files() == {pipeline.result(), unrecorded})


def test_i1_failed_run_is_executed_again_after_a_pause(pipeline):
    with pipeline.running("within compress") as run:
        for _ in range(3):
            pipeline.reach("within compress").write_text("raise")
        assert run.wait(RUN_S_MAX) == 1
    (run_id,) = re.findall(r"python pipeline.py (\S+)", pipeline.log.read_text())
    outlast_every_lease(pipeline)
    with pipeline.running(again=run_id) as run:
        assert run.wait(RUN_S_MAX) == 0
    assert " export - STEP_START" not in pipeline.log.read_text()
    until(lambda: pipeline.files() == {pipeline.result()})


def test_i4_killed_run_leaves_nothing_after_its_tickets(pipeline):
    with pipeline.running("within compress", ttl="2m") as run:
        pipeline.reach("within compress")
        table, half_written = pipeline.files(".csv"), pipeline.files(".gz")
        assert len(table) == len(half_written) == 1
        kill_with_descendants(run.pid)
    until(lambda: not pipeline.files(), RUN_S_MAX)


def test_ticket_may_be_ended_again_after_its_file_went(pipeline):
    def call(program):
        script = 'python -c "from pipeline import *; $PROGRAM"'
        return pipeline.example.run(script, PROGRAM=program, GARBAGETRUCK_DIR=str(pipeline.folder))

    file = call("first, second = export(); end_ticket(first); end_ticket(second); print(repr(second))")
    until(lambda: not pipeline.files())
    assert call(f"print(end_ticket({file}))") == "None\n"


def outlast_every_lease(pipeline):
    """Returns when the file of a process that dies now is gone. Whatever is left then has a ticket, or a live user."""
    program = "import garbagetruck, os\nwith garbagetruck.temp_file(suffix='.witness'): os._exit(0)"
    pipeline.example.run('python -c "$PROGRAM"', PROGRAM=program, GARBAGETRUCK_DIR=str(pipeline.folder))
    assert pipeline.files(".witness")
    until(lambda: not pipeline.files(".witness"))
