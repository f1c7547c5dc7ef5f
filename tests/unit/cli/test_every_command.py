"""What holds for every command of the app: help, examples, variables, shared flags."""

import re
from pathlib import Path

import pytest
import typer.main
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.arguments.flags import COMMON
from tests.unit.cli.commands import COMMANDS

SHARED = {f"--{each}".replace("_", "-") for each in COMMON}
MUTATIONS = {
    "erase",
    "cleanup now",
    "namespace delete",
    "namespace limits",
    "lease acquire",
    "lease exec",
    "lease release",
    "lease renew",
    "session close",
    "resource hold",
    "resource unhold",
    "cleanup close-breaker",
    "handler accept",
    "handler approve",
    "cleanup discard",
    "cleanup finish",
    "cleanup fleet-brake",
    "cleanup pause",
    "resource forget",
    "resource stories",
    "cleanup resume",
    "cleanup retry",
    "namespace set",
    "member add",
    "member remove",
    "leader transfer",
    "snapshot create",
}
LISTS = {
    "lease list",
    "session list",
    "resource list",
    "cleanup list",
    "cleanup history",
    "cleanup preview",
    "namespace list",
    "snapshot list",
}
DANGEROUS = {
    "erase",
    "namespace limits",
    "cleanup now",
    "namespace delete",
    "session close",
    "resource unhold",
    "resource forget",
    "resource stories",
    "cleanup close-breaker",
    "handler accept",
    "handler approve",
    "cleanup discard",
    "cleanup finish",
    "cleanup fleet-brake",
    "cleanup resume",
    "cleanup retry",
    "namespace set",
}
OFFLINE = {"snapshot migrate", "snapshot restore", "trash list", "trash restore", "trash purge"}
"""Commands that look at this machine's own files, or at a storage."""
LOCAL = (
    OFFLINE
    | {"up", "serve", "bench", "version", "config check", "config show", "config example", "tls init", "tls renew"}
    | {"chaos list", "chaos run", "chaos simulate", "chaos mutants"}
    | {"access token", "docs", "init", "handler sql"}
)
"""Commands that are no call to a cluster, and so have none of the common flags."""
NOT_OURS = {"help", "install_completion", "show_completion"}


def options(name: str) -> dict[str, typer.core.TyperOption]:
    """A command's flags by their longest name."""
    return {
        max(each.opts, key=len): each
        for each in COMMANDS[name].params
        if isinstance(each, typer.core.TyperOption) and each.name not in NOT_OURS
    }


@pytest.mark.parametrize("group", sorted({name.rpartition(" ")[0] for name in COMMANDS}))
def test_no_summary_is_cut(group: str) -> None:
    help_text = CliRunner().invoke(app, [*group.split(), "--help"], terminal_width=78).stdout
    shown = re.split(r"[Cc]ommands:", help_text, maxsplit=1)[1]
    assert "..." not in shown
    assert max(map(len, shown.splitlines())) <= 80
    for name, command in COMMANDS.items():
        if name.rpartition(" ")[0] == group:
            assert "".join(command.help.split(". ")[0].split("\n\n")[0].split()) in "".join(shown.split())


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("le", "lease leader"),
        ("lease re", "renew release"),
        ("lease acquire --unk", "--unkeep --unkeep-all"),
        ("status -o j", "json"),
    ],
)
def test_a_shell_completes_commands_flags_and_choices(typed: str, offered: str) -> None:
    words = {"COMP_WORDS": f"garbagetruck {typed}", "COMP_CWORD": str(len(typed.split()))}
    ran = CliRunner(env={"_GARBAGETRUCK_COMPLETE": "complete_bash", **words}).invoke(app, [])
    assert ran.stdout.split() == offered.split()


def test_help_lists_every_command_in_one_group() -> None:
    groups = re.findall(r"(?m)^.*[Cc]ommands.*:\n((?:  \w.*\n)+)", CliRunner().invoke(app, ["--help"]).stdout)
    everyday, operations, testing = ([line.split()[0] for line in lines.splitlines()] for lines in groups)
    assert (everyday[:2], operations[0], testing) == (["up", "run"], "init", ["bench", "chaos"])
    assert sorted(everyday + operations + testing) == sorted({each.split()[0] for each in COMMANDS})


def test_mistyped_command_gets_a_suggestion() -> None:
    assert "Did you mean 'lease'" in CliRunner().invoke(app, ["leese"]).stderr
    assert "Did you mean 'acquire'?" in CliRunner().invoke(app, ["lease", "aquire"]).stderr


def test_command_groups_name_existing_commands() -> None:
    assert COMMANDS.keys() >= MUTATIONS | LISTS | DANGEROUS | LOCAL


@pytest.mark.parametrize("name", COMMANDS)
def test_every_help_has_summary_and_example(name: str) -> None:
    result = CliRunner().invoke(app, [*name.split(), "--help"], terminal_width=200)
    assert result.exit_code == 0
    assert COMMANDS[name].help
    assert f"garbagetruck {name}" in result.stdout.split("Example")[-1]
    usage = result.stdout.partition("\n")[0].partition("[OPTIONS]")[2]
    assert re.fullmatch(r"( [A-Z_]+(\.\.\.)?| \[[A-Z_|]+(\.\.\.)?\])*", usage)
    assert not re.search(r"<(str|int|float|path|list|bool)\b|\[\[|default: (None|\(|\[|<)", result.stdout)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_parameter_has_help_text(name: str) -> None:
    silent = [each.name for each in COMMANDS[name].params if not getattr(each, "help", None)]
    assert silent == []


@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - LOCAL | OFFLINE | {"tls init", "tls renew"}))
def test_every_flag_has_a_variable_of_its_own_name(name: str) -> None:
    for flag, option in options(name).items():
        prefix = "GARBAGETRUCK" if flag in SHARED else f"GARBAGETRUCK_{name.replace(' ', '_').upper()}"
        wanted = f"{prefix}_{flag.removeprefix('--').replace('-', '_').upper()}"
        automatic = f"{prefix}_{str(option.name).upper()}"
        assert (option.envvar or automatic) == wanted


@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - LOCAL))
def test_commands_have_flags_of_their_kind(name: str) -> None:
    flags = options(name).keys()
    assert flags >= SHARED
    assert ("--request-id" in flags) == (name in MUTATIONS)
    assert ({"--limit", "--all", "--page-token"} <= flags) == (name in LISTS)
    assert ("--yes" in flags) == (name in DANGEROUS)


@pytest.mark.parametrize(
    ("arguments", "reported"),
    [
        (["lease", "acquire", "a"], "Missing option '--ttl'"),
        (["lease", "acquire", "a", "--ttl", "30"], "'30' is not a duration; write a number and a unit"),
        (["lease", "acquire", "a", "--ttl", "-5s"], "'-5s' is not a duration"),
        (["lease", "acquire", "a", "--ttl", "30s", "--timeout", "0s"], "'--timeout'"),
        (["lease", "acquire", "a", "--ttl", "30s", "--cleanup", "file"], "write HANDLER:key=value"),
        (["lease", "acquire", "a", "--ttl", "30s", "--cleanup", '{"handler":'], "--cleanup is not JSON"),
        (["lease", "acquire", "a", "--ttl", "30s", "--label", "x"], "--label 'x': write key=value"),
        (["lease", "acquire", "a", "--ttl", "30s", "--endpoints", "nonsense"], "--endpoints: bad endpoint 'nonsense'"),
        (["lease", "list", "--endpoints", "http://127.0.0.1:7101"], "--endpoints: bad endpoint 'http://"),
        (["lease", "list", "--limit", "0"], "'--limit'"),
        (["lease", "list", "-o", "xml"], "'table', 'wide', 'json', 'yaml', 'name'"),
        (["lease", "list", "-l", "team"], "--selector 'team': write key=value"),
        (["lease", "release"], "specify either lease ids or --holder"),
        (["lease", "release", "--holder", "h", "--keep-resource"], "--keep-resource can only be used with lease ids"),
        (["lease", "exec", "a", "--ttl", "5s"], "Missing argument 'COMMAND'"),
        (["resource", "list", "--state", "gone"], "'gone' is not a valid state; choose from live, orphaned"),
        (["resource", "list", "--state", "cleaned"], "choose from live, orphaned, due, claimed, dead_letter"),
        (["cleanup", "list", "--state", "live"], "choose from orphaned, due, claimed, dead_letter"),
        (["cleanup", "discard", "a"], "add --yes to confirm"),
        (["cleanup", "resume", "--release-brake"], "add --yes to confirm"),
        (["cleanup", "resume", "--all-namespaces"], "add --yes to confirm"),
        (["cleanup", "resume", "--all-namespaces", "--release-brake"], "brake of the whole cluster"),
        (["cleanup", "close-breaker", "http"], "add --yes to confirm"),
        (["cleanup", "fleet-brake", "--disabled"], "add --yes to confirm"),
        (["cleanup", "fleet-brake"], "no setting was given"),
        (["namespace", "set", "a", "--no-brake"], "add --yes to confirm"),
        (["snapshot", "restore", "--from", "a"], "Missing option '--config'"),
        (
            ["snapshot", "restore", "--config", "n1.toml", "--from", "a", "--incarnation", "8192"],
            "less than or equal to 8191",
        ),
        (
            ["snapshot", "list", "--from", "a", "--data-dir", "b"],
            "--from and --data-dir cannot be combined; give only one",
        ),
        (["snapshot", "list", "--cluster", "a"], "--config and --cluster require --from"),
        (["snapshot", "verify", "s1", "--data-dir", "a"], "on a node's disk, specify only the path of its file"),
        (["snapshot", "create", "--wait-timeout", "5"], "'5' is not a duration"),
        (["lease", "lst"], "No such command 'lst'"),
        (["resource", "forget", "a"], "Missing option '--reason'"),
        (["resource", "stories", "--keep", "30d"], "add --yes to confirm"),
        (["serve", "--config", "n1.toml", "--raft-heartbeet", "1s"], "--raft-heartbeet is not known"),
    ],
)
def test_wrong_usage_exits_2_with_hint(arguments: list[str], reported: str) -> None:
    # Some confirmations first ask for a forecast, and there is no cluster.
    result = CliRunner(env={"GARBAGETRUCK_TIMEOUT": "100ms"}).invoke(app, arguments)
    assert result.exit_code == 2
    assert reported in " ".join(result.stderr.split())
    assert result.stdout == ""


def test_a_flag_beats_its_variable() -> None:
    environment = {"GARBAGETRUCK_TIMEOUT": "nonsense"}
    assert CliRunner(env=environment).invoke(app, ["status"]).exit_code == 2
    arguments = ["status", "--timeout", "300ms"]
    assert CliRunner(env=environment).invoke(app, arguments).exit_code == 3


@pytest.mark.parametrize(
    ("line", "reported"),
    [
        (
            f"watch --from {10**20}",
            "'--from': Input should be less than or equal to",
        ),
        (f"namespace set a --leases-max -{10**20}", "--leases-max: is -100000000000000000000, more than can be sent"),
        (f"namespace set a --attempts-max {10**20}", "--attempts-max: is 100000000000000000000, more than can be sent"),
        (f"namespace set a --brake-holders-min {10**20}", "--brake-holders-min: is"),
        (f"namespace set a --revision {10**20}", "--revision: is 100000000000000000000, more than can be sent"),
        (
            f"namespace set a --grace-min {10**20}d",
            "'--grace-min': '100000000000000000000d' is longer than the maximum",
        ),
        (f"lease acquire r --ttl {10**20}s", "'--ttl': '100000000000000000000s' is longer than the maximum duration"),
        (f"lease list --limit {10**20}", "'--limit': Input should be less than or equal to 1000000"),
        (f"status --timeout {'9' * 5_000}s", "is longer than the maximum duration; write at most 104249991d"),
        (f"status --endpoints 127.0.0.1:{10**20}", "with a port from 1 to 65535"),
        (f"tls init c --node n1 --days {10**20}", "'--days': Input should be less than or equal to 3650"),
        (f"up --nodes {10**20}", "--nodes 100000000000000000000 is out of bounds; choose from 1 to 15"),
        (f"up --base-port {10**20}", "--base-port 100000000000000000000 is out of bounds; choose from 1 to"),
    ],
)
def test_huge_number_error_names_flag_and_bound(line: str, reported: str) -> None:
    result = CliRunner().invoke(app, line.split())
    assert result.exit_code in {1, 2}
    assert reported in " ".join(result.stderr.split())


def test_overflow_error_blames_flag_not_endpoints() -> None:
    result = CliRunner().invoke(app, ["namespace", "set", "a", "--leases-max", str(2**64)])
    assert result.exit_code == 1
    assert "--leases-max: is 18446744073709551616, more than can be sent; write at most" in result.stderr
    assert "--endpoints" not in result.stderr


# -- Ambiguous flags ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("cleanup finish a --done --abandoned --reason x --yes", "--done if the target was removed by hand, or"),
        ("cleanup finish a --reason x --yes", "--done if the target was removed by hand, or"),
        ("lease list --all --limit 2", "--limit: cannot be combined with --all"),
        ("cleanup preview --limit 2 --all", "--limit: cannot be combined with --all"),
        ("lease renew a --ttl 0s", "'--ttl': '0s' is zero"),
    ],
)
def test_i11_conflicting_flags_are_usage_error(line: str, problem: str) -> None:
    ran = CliRunner().invoke(app, [*line.split()])
    assert (ran.exit_code, ran.stdout) == (2, "")
    assert problem in ran.stderr


@pytest.mark.parametrize(
    ("command", "flag"),
    [
        ("lease list", "--holder"),
        ("lease list", "--resource"),
        ("lease list", "--session"),
        ("lease list", "--selector"),
        ("session list", "--holder"),
        ("resource list", "--prefix"),
        ("cleanup list", "--handler"),
        ("cleanup discard --handler file --reason x --yes", "--prefix"),
        ("cleanup retry --handler file --yes", "--error-contains"),
        ("watch", "--resource"),
    ],
)
def test_i11_empty_filter_value_is_refused(command: str, flag: str) -> None:
    """As in `lease list --holder "$HOLDER" -o name | xargs garbagetruck lease release`."""
    ran = CliRunner().invoke(app, [*command.split(), flag, ""])
    assert (ran.exit_code, ran.stdout) == (2, "")
    assert f"'{flag}'" in ran.stderr
    assert "is empty, which would select everything" in ran.stderr


def test_from_line_past_end_is_usage_error(tmp_path: Path) -> None:
    file = tmp_path / "lines.jsonl"
    file.write_text('{"resource": "a", "cleanup": "file:path=a"}\n\n')
    ran = CliRunner().invoke(app, ["resource", "import", str(file), "--from-line", "2"])
    assert (ran.exit_code, ran.stdout) == (2, "")
    assert "--from-line: is 2, and the last non-empty line is 1" in ran.stderr
