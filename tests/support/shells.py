"""Pastes printed commands into a real shell, and makes names that a careless message would garble."""

import random
import subprocess

HOSTILE_NAMES = [
    '$(touch RAN) `cleanup retry` it\'s "ü\u3000名\u00a0я"  60000 ms',
    "--yes `status` !1 100%s \\n",
    "a `status` b",
    "`; touch RAN; `",
    "`garbagetruck docs` | garbagetruck x; -- y",
    "-n",
    "--",
    "'; touch RAN #",
    "\u202eاسم\u2003\u200b",
]
PIECES = [
    *"'\"`\\$!%&;|<>(){}[]*?~#=- aé名я\u3000\u00a0\u2003\u202e",
    "`status`",
    "$(touch RAN)",
    "--",
    " -n ",
    "5000 ms",
]


def random_names(seed, count):
    choose = random.Random(seed)
    return ["".join(choose.choices(PIECES, k=choose.randint(2, 8))) + choose.choice("`'\\a") for _ in range(count)]


def paste(lines, folder, programs, shell="bash"):
    """Return the words with which these lines call each of the `programs`, which only record them."""
    recorders = [f"{each}() {{ printf '%s\\0' {each} \"$@\" '' >>calls; }}" for each in programs]
    (folder / "calls").write_bytes(b"")
    script = "\n".join([*recorders, *lines]).encode(errors="surrogateescape")
    ran = subprocess.run([shell, "-s"], input=script, cwd=folder, capture_output=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, b""), lines
    assert not (folder / "RAN").exists(), lines
    calls = (folder / "calls").read_bytes().decode(errors="surrogateescape").split("\0\0")[:-1]
    return [each.split("\0") for each in calls]
