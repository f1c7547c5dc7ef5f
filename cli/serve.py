"""`garbagetruck serve` runs one node, and `garbagetruck up` a whole cluster on this machine."""

import os
import secrets
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.cli.config import TAKES_SETTINGS, ConfigFile, certificate_errors, check_names, load
from garbagetruck.cli.flags import duration, examples_text
from garbagetruck.cli.render import fail

app = typer.Typer()


@app.command(
    "serve",
    context_settings=TAKES_SETTINGS,
    epilog=examples_text(
        [
            "garbagetruck serve --config n1.toml --bootstrap",
            "garbagetruck serve --config n4.toml --join",
            "garbagetruck serve --config n1.toml --log-level debug",
        ]
    ),
)
def serve(
    context: typer.Context,
    config: ConfigFile,
    bootstrap: Annotated[
        bool, typer.Option("--bootstrap", help="Make an empty folder a node of a new cluster.")
    ] = False,
    join: Annotated[
        bool, typer.Option("--join", help="Make an empty folder a new node of an existing cluster.")
    ] = False,
    init_only: Annotated[
        bool, typer.Option("--init-only", help="With --bootstrap or --join: only prepare the folder. May be repeated.")
    ] = False,
) -> None:
    """Run one node. SIGTERM drains it and hands leadership over.

    Every setting of `garbagetruck docs configuration` is a flag, too: --raft-heartbeat 50ms for raft.heartbeat.
    """
    if bootstrap and join:
        raise typer.BadParameter("a node founds a cluster, or joins one; give one of --bootstrap and --join")
    if init_only and not (bootstrap or join):
        raise typer.BadParameter("--init-only goes with --bootstrap or --join")
    loaded = load(config, context.args)
    from garbagetruck.cluster.node.lifecycle import serve as run

    raise typer.Exit(run(loaded, bootstrap=bootstrap, join=join, init_only=init_only, environ=os.environ))


# -- up ----------------------------------------------------------------------------------------------------------------

READY_TIMEOUT_DEFAULT = "10m"

Storage = Annotated[
    str,
    typer.Option(
        help="Where nodes keep copies of everything: postgres, or folder (DIR/storage). directory, memory: no copies."
    ),
]
Handlers = Annotated[
    Path | None,
    typer.Option(help="TOML file with further [handlers.NAME] tables; running nodes take its changes."),
]
Access = Annotated[str, typer.Option(metavar="off|observe|enforce", help="Default: enforce with --grants, else off.")]
Tls = Annotated[
    bool,
    typer.Option("--tls", help="Also listen with TLS: on base+300+i, and for client certificates on base+350+i."),
]
TlsClients = Annotated[
    list[str] | None, typer.Option(metavar="NAME", help="Make DIR/tls/client-NAME.pem and .key. Implies --tls.")
]

up_app = typer.Typer()


@up_app.command(
    "up",
    epilog=examples_text(
        [
            "garbagetruck up",
            "garbagetruck up --data-dir /tmp/truck --base-port 9100 --fresh",
            "garbagetruck up --storage postgres",
            "garbagetruck up --grants grants.toml --tls",
        ]
    ),
)
def up(  # noqa: PLR0913, PLR0917  # typer reads flags from parameters
    data_dir: Annotated[Path, typer.Option(help="Folder of the cluster.")] = Path("garbagetruck-data"),
    nodes: Annotated[int, typer.Option(help="How many nodes.")] = 3,
    base_port: Annotated[
        int, typer.Option(help="Node i listens on base+i, base+100+i, base+200+i and base+400+i. 0 chooses free ports.")
    ] = 7_100,
    storage: Storage = "directory",
    postgres: Annotated[
        str, typer.Option(metavar="embedded|DSN", help="The server for --storage postgres. Default: an embedded one.")
    ] = "",
    fresh: Annotated[bool, typer.Option("--fresh", help="Begin with an empty cluster.")] = False,
    restart: Annotated[bool, typer.Option("--restart", help="Start a node again that ended by itself.")] = False,
    ready_timeout: Annotated[
        int, duration("--ready-timeout", help="How long the nodes may take until all of them serve.")
    ] = READY_TIMEOUT_DEFAULT,  # type: ignore[assignment]
    file_root: Annotated[list[Path] | None, typer.Option(help="Further root of the file handler.")] = None,
    handlers: Handlers = None,
    grants: Annotated[Path | None, typer.Option(metavar="FILE", help="Who may do what; changes apply at once.")] = None,
    access: Access = "",
    tls: Tls = False,
    tls_client: TlsClients = None,
) -> None:
    """Start a trial cluster on this machine.

    Ctrl-C or closing the terminal stops it. It prints one line that begins with `ready` when every node serves,
    and writes DIR/cluster.json.
    """
    from garbagetruck.cluster.node.local.layout import TLS_FOLDER, UpOptions
    from garbagetruck.cluster.node.local.supervisor import up as run

    options = UpOptions(
        data_dir=data_dir,
        nodes=nodes,
        base_port=base_port or _free_base_port(nodes),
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
        from garbagetruck.cluster.node.preflight import check_grants

        for found in check_grants(grants):
            raise typer.BadParameter(f"--grants {found.problem}")
    if options.tls:
        check_names(tls_client or ())
        with certificate_errors():
            from garbagetruck.cluster.access.issuing import ensure_local

            ensure_local(data_dir / TLS_FOLDER, tls_client or ())
    raise typer.Exit(run(options, new_cluster_id=f"up-{secrets.token_hex(8)}"))


def _free_base_port(nodes: int) -> int:
    from garbagetruck.cluster.node.config.tables import MEMBERS_MAX
    from garbagetruck.cluster.node.local.ports import NoFreePorts, free_base_port

    try:
        return free_base_port(min(max(nodes, 1), MEMBERS_MAX))  # `up` itself refuses a wrong --nodes
    except NoFreePorts as error:
        fail(f"--base-port 0: {error}")
