"""The product relies on no name that only some builds of Python have."""

import re

from tests.architecture.checkout import ROOT, handwritten_modules
from tests.support.python_builds import OPTIONAL_NAMES

WITH_A_FALLBACK = {
    "cluster/api/poller.py": {
        "os.SCHED_BATCH",
        "os.SCHED_OTHER",
        "os.sched_getscheduler",
        "os.sched_param",
        "os.sched_setscheduler",
    },
    "cluster/raft/disk.py": {"os.RWF_DSYNC", "os.pwritev"},
}


def test_optional_name_is_used_only_with_a_fallback():
    names = "|".join(rf"{module}\.({'|'.join(patterns)})" for module, patterns in OPTIONAL_NAMES.items())
    found = {}
    for path in handwritten_modules():
        if path.parts[0] != "tests":
            used = re.findall(rf"\b(?:{'|'.join(OPTIONAL_NAMES)})\.\w+", (ROOT / path).read_text(encoding="utf-8"))
            if optional := {each for each in used if re.fullmatch(names, each)}:
                found[str(path)] = optional
    assert found == WITH_A_FALLBACK, "put the kernel's number into base/platforms.py, or add a fallback"
