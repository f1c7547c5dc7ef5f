"""Finds the commands that the pages for operators show, and those that the source of the nodes advises."""

import ast
import importlib
import re
import shlex
from typing import NamedTuple

import typer

from garbagetruck.base.waits import format_keep_all_pipeline
from garbagetruck.cli.app import app
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import blocks

PAGES = (
    *sorted(str(each.relative_to(ROOT)) for each in (ROOT / "docs/operations").rglob("*.md")),
    *(f"docs/guides/{each}.md" for each in ("erasing", "retention", "scan")),
    *(f"docs/manual/{each}.md" for each in ("production", "trouble", "without-clients")),
    "docs/reference/listings.md",
)
SOURCES = (
    "cluster/**/*.py",
    "storage/**/*.py",
    "garbagetruck/base/*.py",
    "cli/commands/status.py",
    "cli/commands/resource.py",
    "cli/output/advice.py",
    "cli/output/events.py",
)
"""All that has a say in `status` and `explain`. It advises in errors and logs, too."""
BLANK = "BLANK"
"""Stands for what the source fills in."""


def _leaves(command, words=()):
    if not hasattr(command, "list_commands"):
        return {" ".join(words): command}
    below = (_leaves(command.get_command(None, each), (*words, each)) for each in command.list_commands(None))
    return {name: leaf for leaves in below for name, leaf in leaves.items()}


COMMANDS = _leaves(typer.main.get_command(app))
_NAME = rf"(?:{'|'.join(sorted(COMMANDS, key=len, reverse=True))})(?![^\s`;)])"
_GROUP = "|".join(sorted({each.split()[0] for each in COMMANDS}))
_ARGUMENTS = r"""(?:'[^'\n]*'|"[^"\n]*"|\$\([^()]*\)|(?!\s\d?>|\s\#)[^\n|;&<>()'"`])*"""
_CALL = re.compile(rf"(?<![\w.-])(?<!-u )garbagetruck +({_NAME})({_ARGUMENTS})")
_UNKNOWN = re.compile(rf"(?:^|[|;&(`] *)garbagetruck +(?!{_NAME})[a-z].*", re.MULTILINE)
_FENCED = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)


class Command(NamedTuple):
    name: str
    """`cleanup retry`."""
    arguments: tuple[str, ...]
    in_sentence: bool = False
    """A sentence may name a command, or some of its flags, and leave out the rest."""

    def __str__(self):
        return f"garbagetruck {self.name} {shlex.join(self.arguments)}".strip()

    @property
    def flags(self):
        own = self.arguments[: self.arguments.index("--")] if "--" in self.arguments else self.arguments
        return {each.partition("=")[0] for each in own if re.match("--?[A-Za-z]", each)}

    @property
    def options(self):
        """The flags that it takes."""
        return {"--help", *(flag for each in COMMANDS[self.name].params for flag in (*each.opts, *each.secondary_opts))}

    def is_like(self, other):
        """Whether the other is this command with at least these flags. A namespace is added only where it is needed."""
        return self.name == other.name and self.flags - {"-n"} <= other.flags


def in_script(text, *, in_sentence=False):
    text = text.replace("\\\n", " ")
    assert not _UNKNOWN.search(text), f"no such command: {text}"
    return [Command(name, tuple(shlex.split(rest)), in_sentence) for name, rest in _CALL.findall(text)]


def in_sentences(text):
    """The commands in backticks, which may leave out the program's name."""
    spans = (" ".join(each.split()) for each in re.findall("`([^`]+)`", _FENCED.sub("", text)))
    scripts = (f"garbagetruck {each}" if re.match(_NAME, each) else each for each in spans)
    return [command for each in scripts for command in in_script(each, in_sentence=True)]


def on_page(page):
    text = (ROOT / page).read_text(encoding="utf-8")
    scripts = [each for block in blocks(page) for each in block.commands]
    scripts += [script for language, script in _FENCED.findall(text) if language in ("", "sh", "bash")]
    return [*(command for each in scripts for command in in_script(each)), *in_sentences(text)]


def in_source():
    """Each command, with one of its places."""
    found = dict.fromkeys(in_script(format_keep_all_pipeline(BLANK)), "garbagetruck/base/waits.py")
    for path in (path.relative_to(ROOT) for pattern in SOURCES for path in sorted(ROOT.glob(pattern))):
        module = "garbagetruck." + ".".join(path.with_suffix("").parts).removeprefix("garbagetruck.")
        for line, text in _strings(ast.parse((ROOT / path).read_text(encoding="utf-8")), module):
            found |= dict.fromkeys(in_string(text), f"{path}:{line}")
    return found


def in_string(text):
    """A command is in backticks, is the whole string, or ends it. A blank subcommand is any that has the flags."""
    if re.match(rf"(?=\S+ ){_NAME}(?: -|$)", text):
        text = f"garbagetruck {text}"
    if "`" not in text:
        text = re.sub(rf"garbagetruck (?:{_GROUP})\b.*", r"`\g<0>`", text)
    if found := re.fullmatch(rf"`garbagetruck ({_GROUP}) {BLANK}( .*)`", text):
        able = (in_script(f"garbagetruck {each}{found[2]}")[0] for each in COMMANDS if each.startswith(found[1]))
        return [each for each in able if each.flags <= each.options]
    return in_sentences(text)


def _strings(node, module):
    """Without docstrings and help texts. A module's constants are filled in."""
    match node:
        case ast.Expr(ast.Constant()) | ast.keyword("help" | "description" | "examples"):
            pass
        case ast.Constant(str(text)):
            yield node.lineno, text
        case ast.Call(ast.Name("_command"), [name, *words]):
            yield node.lineno, " ".join(["garbagetruck", *_words([name], module), shlex.join(_words(words, module))])
        case ast.Call(ast.Name("format_inline"), [ast.Name("PROGRAM"), *words]):
            yield node.lineno, f"garbagetruck {shlex.join(_words(words, module))}"
        case ast.JoinedStr(parts):
            yield node.lineno, "".join(_filled(each, module) for each in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _strings(child, module)


def _words(nodes, module):
    """The words of a command that the source builds as a list."""
    for node in nodes:
        match node:
            case ast.Constant(word):
                yield word
            case ast.Starred(ast.Name(name)) if name.isupper():
                yield from getattr(importlib.import_module(module), name)
            case ast.Starred(ast.Call(ast.Name("flag_words"), words)):
                yield from _words(words, module)
            case _:
                yield _filled(ast.FormattedValue(node, conversion=-1), module)


def _filled(part, module):
    match part:
        case ast.Constant(text):
            return text
        case ast.FormattedValue(ast.Name(name)) if name.isupper():
            value = getattr(importlib.import_module(module), name, None)
            return value if isinstance(value, str) else BLANK
    return BLANK
