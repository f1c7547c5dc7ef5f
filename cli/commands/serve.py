"""`garbagetruck serve`, which runs one node, and `garbagetruck up`, which runs a whole cluster on this machine."""

import os
import secrets
import time
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.cli.arguments.flags import duration_option, format_examples
from garbagetruck.cli.arguments.lists import format_list_error, is_list_of_folders
from garbagetruck.cli.commands.config import (
    TAKES_SETTINGS,
    ConfigFile,
    check_grants_file,
    ensure_certificates,
    load_settings_or_exit,
)
from garbagetruck.cli.output.render import fail
lazy from garbagetruck.cli.commands.first_surveys import tell_of_first_surveys
lazy from garbagetruck.cluster.config.tables import MEMBERS_MAX
lazy from garbagetruck.cluster.local.layout import TLS_FOLDER, UpOptions
lazy from garbagetruck.cluster.local.ports import NoFreePorts, free_base_port
lazy from garbagetruck.cluster.local.supervisor import up
lazy from garbagetruck.cluster.node.lifecycle import serve as run_node

app = typer.Typer()


@app.command(
    "serve",
    context_settings=TAKES_SETTINGS,
    epilog=format_examples(
        "garbagetruck serve --config n1.toml --bootstrap",
        "garbagetruck serve --config n4.toml --join",
        "garbagetruck serve --config n1.toml --log-level debug",
    ),
)
def serve(
    context: typer.Context,
    config: ConfigFile,
    bootstrap: Annotated[
        bool, typer.Option("--bootstrap", description="Create a new cluster in an empty data folder.")
    ] = False,
    join: Annotated[
        bool, typer.Option("--join", description="Join an existing cluster with an empty data folder.")
    ] = False,
    init_only: Annotated[
        bool,
        typer.Option("--init-only", description="With --bootstrap or --join: only prepare the folder. Safe to repeat."),
    ] = False,
) -> None:
    """Run one node of a cluster.

    An empty data folder needs --bootstrap or --join. SIGTERM hands leadership over, and stops the node.

    Every setting of `garbagetruck docs configuration` is a flag, too: --raft-heartbeat 50ms for raft.heartbeat.
    """
    if bootstrap and join:
        raise typer.BadParameter("a node either creates a cluster or joins one; give one of --bootstrap and --join")
    if init_only and not (bootstrap or join):
        raise typer.BadParameter("--init-only goes with --bootstrap or --join")
    loaded = load_settings_or_exit(config, context.args)
    raise typer.Exit(run_node(loaded, bootstrap=bootstrap, join=join, init_only=init_only, environ=os.environ))


# -- up ----------------------------------------------------------------------------------------------------------------

Storage = Annotated[
    str,
    typer.Option(
        metavar="none|folder|postgres",
        description="Where backups and the history go: nowhere, DIR/storage, or PostgreSQL.",
    ),
]
BasePort = Annotated[
    int,
    typer.Option(
        description="Node i has its API on PORT+i, and also uses PORT+100+i, +200+i and +400+i. 0: free ports."
    ),
]
FileRoots = Annotated[
    list[Path] | None,
    typer.Option(
        metavar="DIR",
        description="Another folder to clean; may be repeated. The handler `file` then deletes files, but no folders.",
    ),
]
Postgres = Annotated[
    str,
    typer.Option(metavar="embedded|DSN", description="The server for --storage postgres. Default: an embedded one."),
]
Handlers = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", description="TOML file with more [handlers.NAME] tables. The nodes reload it on changes."
    ),
]
Access = Annotated[
    str,
    typer.Option(
        metavar="off|observe|enforce", description="Access control. Default: enforce with --grants, else off."
    ),
]
Tls = Annotated[
    bool,
    typer.Option(
        "--tls",
        description="Also listen with TLS. Each node gets two more ports, counted up from PORT+300 for tokens and from"
        " PORT+350 for client certificates.",
    ),
]
TlsClients = Annotated[
    list[str] | None, typer.Option(metavar="NAME", description="Make DIR/tls/client-NAME.pem and .key. Implies --tls.")
]

up_app = typer.Typer()


@up_app.command(
    "up",
    epilog=format_examples(
        "garbagetruck up",
        "garbagetruck up --data-dir /tmp/truck --base-port 9100 --fresh",
        "garbagetruck up --storage postgres",
        "garbagetruck up --grants grants.toml --tls",
    ),
)
def start_local_cluster(  # noqa: PLR0913, PLR0917  # typer reads flags from parameters
    data_dir: Annotated[Path, typer.Option(description="Folder of the cluster.")] = Path("garbagetruck-data"),
    nodes: Annotated[int, typer.Option(description="How many nodes.")] = 3,
    base_port: BasePort = 7_100,
    storage: Storage = "none",
    postgres: Postgres = "",
    fresh: Annotated[
        bool, typer.Option("--fresh", description="Begin with an empty cluster. DIR/files stays.")
    ] = False,
    restart: Annotated[bool, typer.Option("--restart", description="Restart a node that exits.")] = False,
    ready_timeout: Annotated[
        int, duration_option("--ready-timeout", description="How long the nodes may take to start.")
    ] = "10m",  # type: ignore[assignment]
    file_root: FileRoots = None,
    handlers: Handlers = None,
    grants: Annotated[
        Path | None, typer.Option(metavar="FILE", description="A grants file. Changes to it apply at once.")
    ] = None,
    access: Access = "",
    tls: Tls = False,
    tls_client: TlsClients = None,
) -> None:
    """Start a trial cluster on this machine.

    When all nodes are up, it prints a line that begins with `ready`, and writes DIR/cluster.json. Ctrl-C or closing
    the terminal stops the cluster, and the next `up` continues with its data.

    It has three handlers: `file` for files and folders below DIR/files, `worker` for your own function or command, and
    `host` for files on a worker's disk. If --handlers declares a place whose files rows hold, it prints what the first
    survey finds there.
    """
    for root in map(str, file_root or ()):
        if is_list_of_folders(root):
            raise typer.BadParameter(format_list_error(root, "repeat it for each folder"), param_hint="--file-root")
    options = UpOptions(
        data_dir=data_dir,
        nodes=nodes,
        base_port=base_port or _find_free_base_port(nodes),
        storage=storage,
        postgres=postgres,
        fresh=fresh,
        restart=restart,
        ready_ms_max=ready_timeout,
        file_roots=tuple(file_root or ()),
        handlers=handlers,
        grants=grants,
        access=access,
        tls=tls or bool(tls_client),
    )
    if grants is not None:
        check_grants_file(grants)
    if options.tls:
        ensure_certificates(data_dir / TLS_FOLDER, tls_client or [])
    is_open = grants is None and access in ("", "off")  # otherwise our own calls would count as refused
    reporter = partial(tell_of_first_surveys, since_s=time.time()) if handlers and is_open else None
    raise typer.Exit(up(options, new_cluster_id=f"up-{secrets.token_hex(8)}", reporter=reporter))


def _find_free_base_port(nodes: int) -> int:
    try:
        return free_base_port(min(max(nodes, 1), MEMBERS_MAX))  # an invalid --nodes is rejected later
    except NoFreePorts as error:
        fail(f"--base-port 0: {error}")
