"""The stand-ins of a test cluster report sizes as the real handlers do."""

from types import SimpleNamespace

from garbagetruck.cluster.cleanup.workers.assignment import convert_worker_answer
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.testing.files import PlainFiles
from garbagetruck.testing.functions import Calls
from garbagetruck.testing.messages import Call
from garbagetruck.v1.worker_pb2 import TaskAnswer


def test_function_reports_its_size():
    answer = Calls({"rows": lambda task: task.removed(7)}, None).answer(Call("rows", {"path": "p"}))
    assert convert_worker_answer(TaskAnswer.FromString(answer), "").removed_bytes == 7


async def test_plain_files_count_what_they_remove(tmp_path):
    (tmp_path / "folder/deep").mkdir(parents=True)
    (tmp_path / "folder/deep/a").write_bytes(b"123")
    (tmp_path / "b").write_bytes(b"12345")
    (tmp_path / "folder/link").symlink_to(tmp_path / "b")
    files = PlainFiles(
        HandlerSettings(name="file", kind="file", options={"roots": [str(tmp_path)], "directories": True})
    )
    for path, size in ("folder", 3), ("b", 5):
        call = SimpleNamespace(parameters={"path": path}, only_if_empty=False)
        assert (await files.clean(call)).removed_bytes == size
