"""`garbagetruck config` and `tls`: prepare and check a node's configuration and certificates."""

import datetime as dt
import os
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.base import pods
from garbagetruck.cli.arguments.flags import format_examples
from garbagetruck.cli.arguments.lists import is_list_of_words
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import fail, print_data, print_note
lazy from garbagetruck.cluster.access import issuing
lazy from garbagetruck.cluster.config.checks import SettingsError
lazy from garbagetruck.cluster.config.loading import LoadedSettings, list_settings, load_settings
lazy from garbagetruck.cluster.node.preflight import check_configuration, check_grants

app = typer.Typer(name="config", description="Check and show a node's configuration.", no_args_is_help=True)
ConfigFile = Annotated[
    Path, typer.Option("--config", metavar="FILE", description="TOML file; see `garbagetruck docs configuration`.")
]

CHECK_S_MAX = 60.0
TAKES_SETTINGS = {"allow_extra_args": True, "ignore_unknown_options": True}
"""The click options for commands that accept every node setting as a flag. There are too many settings to declare."""

EXAMPLE = """\
# A node of a cluster of three. The members are the same in the files of all nodes; node.id and node.data_dir are not.
# `garbagetruck docs configuration` describes every other setting. Each node is started once with
#   garbagetruck serve --config n1.toml --bootstrap
# and from then on without --bootstrap.

[cluster]
id = "example"

[[cluster.members]]
id = "n1"
api = "127.0.0.1:7101"
http = "127.0.0.1:7201"
raft = "127.0.0.1:7301"
peer = "127.0.0.1:7501"

[[cluster.members]]
id = "n2"
api = "127.0.0.1:7102"
http = "127.0.0.1:7202"
raft = "127.0.0.1:7302"
peer = "127.0.0.1:7502"

[[cluster.members]]
id = "n3"
api = "127.0.0.1:7103"
http = "127.0.0.1:7203"
raft = "127.0.0.1:7303"
peer = "127.0.0.1:7503"

[node]
id = "n1"
data_dir = "n1"

# What may be cleaned, and how: `garbagetruck docs handlers`. The folder must exist.
# [handlers.file]
# roots = { uploads = "/srv/uploads" }
"""


@app.command(
    "check", context_settings=TAKES_SETTINGS, epilog=format_examples("garbagetruck config check --config n1.toml")
)
def check_config(context: typer.Context, config: ConfigFile) -> None:
    """Report every problem in a configuration. Takes the flags of `serve`."""
    watchdog = threading.Timer(CHECK_S_MAX, _exit_on_check_timeout)
    watchdog.start()
    has_faults = threading.Event()
    has_untested = threading.Event()
    has_advice = threading.Event()
    try:
        flags = _parse_setting_flags(context.args)
        problems = check_configuration(
            config,
            os.environ,
            flags,
            warn=print_note,
            on_fault=has_faults.set,
            on_untested=has_untested.set,
            on_advice=has_advice.set,
        )
    finally:
        watchdog.cancel()
    if problems:
        print_note(*(f"Error: {problem}" for problem in problems))
        raise typer.Exit(Exit.REFUSED)
    if has_faults.is_set():
        verdict = "a node would start, but not all would work as written"
    elif has_untested.is_set():
        verdict = "a node would start, but the notes name what could not be tested"
    elif has_advice.is_set():
        verdict = "a node would start, but see the warnings"
    else:
        verdict = "nothing is wrong"
    print_note(f"{config}: {verdict}")


def _exit_on_check_timeout() -> None:
    """Report that the check has timed out, and exit the process immediately.

    A system call that is blocked on an unresponsive NFS server cannot be cancelled in any other way.
    """
    print_note(f"Error: a root or another store has not answered for {CHECK_S_MAX:.0f} s; check any network mounts")
    os._exit(Exit.REFUSED)


@app.command(
    "show",
    context_settings=TAKES_SETTINGS,
    epilog=format_examples("garbagetruck config show --config n1.toml --origin"),
)
def show_config(
    context: typer.Context,
    config: ConfigFile,
    origin: Annotated[bool, typer.Option("--origin", description="Show where each value came from.")] = False,
) -> None:
    """Show every setting that a node would use. Takes the flags of `serve`."""
    for key, value, source in load_settings_or_exit(config, context.args).format_values():
        print_data(f"{key} = {value}" + (f"  # {source}" if origin else ""))


@app.command("example", epilog=format_examples("garbagetruck config example > n1.toml"))
def print_example() -> None:
    """Print an example configuration."""
    print_data(EXAMPLE.removesuffix("\n"))


def load_settings_or_exit(config: Path, arguments: list[str]) -> LoadedSettings:
    """Load the settings from file, environment and flags. If they are invalid, print every problem and exit."""
    try:
        return load_settings(config, os.environ, _parse_setting_flags(arguments))
    except SettingsError as error:
        print_note(*(f"Error: {problem}" for problem in error.problems))
        raise typer.Exit(Exit.REFUSED) from error


def check_grants_file(path: Path) -> None:
    """Raise a usage error if the grants file given by --grants has a problem."""
    for found in check_grants(path):
        raise typer.BadParameter(f"--grants {found.problem}")


def _parse_setting_flags(arguments: list[str]) -> dict[str, str]:
    """Parse flags such as `--raft-heartbeat 50ms`, also with `=`, and return their values by setting key."""
    keys = {leaf.flag: leaf.key for leaf in list_settings()}
    flags: dict[str, str] = {}
    rest = iter(arguments)
    for argument in rest:
        flag, equals, value = argument.partition("=")
        if flag not in keys:
            raise typer.BadParameter(f"{flag} is not known; `garbagetruck docs configuration` lists every setting")
        if keys[flag] in flags:
            raise typer.BadParameter(f"{flag} is given twice")
        given = value if equals else next(rest, None)
        if given is None:
            raise typer.BadParameter(f"{flag} needs a value")
        flags[keys[flag]] = given
    return flags


# -- tls ---------------------------------------------------------------------------------------------------------------

DAYS_MAX = 3_650
_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,62}[A-Za-z0-9])?", re.ASCII)
"""The valid names of clusters, nodes and clients, as in the configuration. They become parts of file names and URIs."""
_HOST = re.compile(r"(\*\.)?[A-Za-z0-9][A-Za-z0-9.-]{0,200}|[0-9A-Fa-f]*(:[0-9A-Fa-f]*){2,7}", re.ASCII)
_AUTHORITIES = ("ca", "api-ca")

tls_app = typer.Typer(
    name="tls", description="Make and renew certificates of nodes, the API and clients.", no_args_is_help=True
)
Days = Annotated[
    int, typer.Option("--days", ge=1, le=DAYS_MAX, description="How many days the certificates are valid.")
]


@tls_app.command(
    "init",
    epilog=format_examples(
        "garbagetruck tls init production --dir tls --node n1 --node n2 --node n3",
        "garbagetruck tls init production --dir tls --node n4",
        "garbagetruck tls init production --dir tls --api truck1.example.org,10.0.0.1 --client resizer",
    ),
)
def init_certificates(
    cluster_id: Annotated[
        str, typer.Argument(metavar="CLUSTER_ID", description="The cluster's id (`cluster.id` in the configuration).")
    ],
    folder: Annotated[
        Path,
        typer.Option("--dir", envvar="GARBAGETRUCK_TLS_INIT_DIR", metavar="DIR", description="The folder to write to."),
    ] = Path("tls"),
    node: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ID",
            description="A node's id; may be repeated. Default: n1, n2 and n3, unless you give --api or --client.",
        ),
    ] = None,
    api: Annotated[
        list[str] | None,
        typer.Option(
            metavar="HOST[,HOST...]", description="A node's host names, as clients use them; may be repeated."
        ),
    ] = None,
    client: Annotated[
        list[str] | None, typer.Option(metavar="NAME", description="A client's name; may be repeated.")
    ] = None,
    days: Days = 365,
) -> None:
    """Make TLS certificates for nodes, the API and clients.

    The CA `ca` signs the nodes' certificates, and the CA `api-ca` signs the others. If the folder already has these
    CAs, they are reused. Nothing is overwritten.

    Keep ca.key and api-ca.key where no node can read them: whoever has them can impersonate any node or client.
    """
    nodes = node or []
    if not (node or api or client):
        nodes = ["n1", "n2", "n3"]
    apis = api or []
    clients = client or []
    _check_certificate_names((cluster_id, *nodes, *clients))
    for host in (host for each in apis for host in each.split(",")):
        if not _HOST.fullmatch(host) or host == "ca":
            raise typer.BadParameter(f"--api {host!r} is not a host: write a DNS name or an IP address, without a port")
    if taken := {*nodes} & {*_AUTHORITIES}:
        raise typer.BadParameter(f"{min(taken)!r} is reserved for a CA's files; choose another id for the node")
    with _exit_on_certificate_error():
        for advice in _issue_certificates(
            folder.absolute(), cluster_id, nodes=nodes, apis=apis, clients=clients, days=days
        ):
            for line in (*advice, ""):
                print_data(line)


def _issue_certificates(
    folder: Path, cluster_id: str, *, nodes: list[str], apis: list[str], clients: list[str], days: int
) -> Iterator[tuple[str, ...]]:
    """Create each certificate and its key, and yield the configuration lines that refer to these files."""
    now = dt.datetime.now(dt.UTC)
    for name in dict.fromkeys(nodes):
        authority = issuing.ensure_authority(folder, "ca", cluster_id, now)
        signed = issuing.make_node(authority, cluster_id=cluster_id, node_id=name, now=now, days=days)
        issuing.write(folder, name, signed)
        yield (
            f"# in the configuration of {name}",
            "[raft]",
            f'tls_certificate = "{folder / name}.pem"',
            f'tls_key = "{folder / name}.key"',
            f'tls_authority = "{folder}/ca.pem"',
        )
    for hosts in (each.split(",") for each in dict.fromkeys(apis)):
        name = f"api-{hosts[0].removeprefix('*.')}"
        authority = issuing.ensure_authority(folder, "api-ca", cluster_id, now)
        issuing.write(folder, name, issuing.make_api(authority, hosts, now=now, days=days))
        yield (
            f"# in the configuration of the node at {hosts[0]}; clients trust {folder}/api-ca.pem",
            '# outside loopback, a node listens only with access.mode = "enforce"',
            "[api_tls]",
            'listen = "0.0.0.0:7401"  # any free port; the manual and the deployments use 7601',
            f'certificate = "{folder / name}.pem"',
            f'key = "{folder / name}.key"',
            '# certificates_listen = "0.0.0.0:7451"',
            f'# client_authority = "{folder}/api-ca.pem"',
        )
    for name in dict.fromkeys(clients):
        authority = issuing.ensure_authority(folder, "api-ca", cluster_id, now)
        issuing.write(folder, f"client-{name}", issuing.make_client_certificate(authority, name, now=now, days=days))
        yield (
            f"# in the grant for {folder}/client-{name}.pem and .key",
            f'proofs = ["{issuing.client_certificate_uri(name)}"]',
        )


@tls_app.command(
    "renew", epilog=format_examples("garbagetruck tls renew --dir tls", "garbagetruck tls renew n1 client-resizer")
)
def renew_certificates(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]...",
            description="The certificates to renew, by their file names in DIR; .pem may be omitted. Default: all"
            " except the CAs.",
        ),
    ] = None,
    folder: Annotated[
        Path,
        typer.Option(
            "--dir", envvar="GARBAGETRUCK_TLS_RENEW_DIR", metavar="DIR", description="The folder that `tls init` wrote."
        ),
    ] = Path("tls"),
    days: Days = 365,
) -> None:
    """Renew certificates, keeping their keys and names. Nodes load the new files without a restart."""
    names = names or sorted(each.stem for each in folder.glob("*.pem") if each.stem not in _AUTHORITIES)
    if not names:
        fail(
            f"{folder} holds no certificate; set --dir to the folder that `garbagetruck tls init` wrote", Exit.NOT_FOUND
        )
    with _exit_on_certificate_error():
        for name in (each.removesuffix(".pem") for each in names):
            until = issuing.renew(folder, name, now=dt.datetime.now(dt.UTC), days=days)
            print_data(f"{folder / name}.pem is valid until {until:%Y-%m-%d}")


def ensure_certificates(folder: Path, clients: list[str]) -> None:
    """Create any certificates that `garbagetruck up --tls` needs and that are missing from the folder."""
    _check_certificate_names(clients)
    with _exit_on_certificate_error():
        issuing.ensure_loopback_certificates(folder, clients)


def _check_certificate_names(names: Iterable[str]) -> None:
    for name in names:
        if not _NAME.fullmatch(name):
            problem = f"{name!r} is not a valid name: use letters, digits, dots, underscores and dashes"
            if is_list_of_words(name):
                problem += ". It looks like a list; to give several names, repeat the option"
            raise typer.BadParameter(problem)


@contextmanager
def _exit_on_certificate_error() -> Iterator[None]:
    """Print a message and exit if creating certificates fails, or if the `cryptography` package is missing."""
    try:
        yield
    except ImportError:
        remedy = pods.choose_remedy("pip install cryptography", in_pod=pods.advise_on_missing_package("it"))
        fail(f"making certificates needs the package `cryptography`: {remedy}")
    except FileExistsError as error:
        fail(
            f"{error.filename} exists, and nothing is overwritten;"
            " use `tls renew`, or move the file away to create a new key"
        )
    except (OSError, ValueError) as error:
        fail(error)
