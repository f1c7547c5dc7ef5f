"""`garbagetruck init`: write the files of a production cluster, and print the commands that start it."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.base.commands import shell_quote
from garbagetruck.cli.arguments.flags import format_examples
from garbagetruck.cli.commands.docs import SHARE
from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.output.render import fail, print_data, print_note
from garbagetruck.cli.setup.choices import parse_hosts, parse_root
from garbagetruck.cli.setup.folder import CLUSTER, Folder
from garbagetruck.cli.setup.kubernetes import options
from garbagetruck.cli.setup.kubernetes.commands import generate_next_step_commands
from garbagetruck.cli.setup.kubernetes.folder import RECORD_KEY, VALUES, KubernetesFolder
from garbagetruck.cli.setup.kubernetes.values import values_set_by_options
from garbagetruck.cli.setup.operator_folder import OperatorFolder, SetupError, format_path_for_shell, read_record
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.scratch_root import SCRATCH_NAME
from garbagetruck.cluster.config.values import InvalidValueError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError

app = typer.Typer()

KUBERNETES_ROOT = "/srv/uploads"
KubernetesOption = Annotated[
    str | None, typer.Option(metavar="NAMESPACE/RELEASE", description="Write the files of a Helm release instead.")
]
ImageOption = Annotated[
    str | None,
    typer.Option(metavar="NAME[:TAG]", description="For Kubernetes: the GarbageTruck image in your registry."),
]
ClaimOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME", description=f"For Kubernetes: a ReadWriteMany claim, to mount at --root or {KUBERNETES_ROOT}."
    ),
]
UserOption = Annotated[
    str | None,
    typer.Option(
        metavar="UID[:GID]", description=f"For Kubernetes: your applications' user. Default: {options.IMAGE_USER}."
    ),
]


@dataclass(frozen=True, slots=True)
class ReleaseOptions:
    """The options of `init` that apply only to a Helm release. An omitted option is None."""

    release: options.Release | None
    image: options.Image | None
    claim: str | None
    user: options.User | None


@app.command(
    "init",
    epilog=format_examples(
        "garbagetruck init production --node n1.example.com --root /srv/uploads",
        "garbagetruck init production --node n2.example.com --node n3.example.com",
        "garbagetruck init production --scratch /srv/scratch",
        "garbagetruck init truck --kubernetes apps/truck --image example.com/garbagetruck --claim uploads --user 1000",
    ),
)
def init(
    path: Annotated[
        Path, typer.Argument(metavar="FOLDER", description="The folder to write to. It will hold the cluster's keys.")
    ],
    node: Annotated[
        list[str] | None, typer.Option(metavar="HOST", description="A machine's host name or address. May be repeated.")
    ] = None,
    root: Annotated[
        list[str] | None, typer.Option(metavar="DIR", description="A folder to clean, with a trash. May be repeated.")
    ] = None,
    scratch: Annotated[
        str | None, typer.Option(metavar="DIR", description="A folder for scratch data, without a trash.")
    ] = None,
    postgres: Annotated[
        str | None, typer.Option(metavar="DSN", description="A database for the backup and the history.")
    ] = None,
    *,
    kubernetes: KubernetesOption = None,
    image: ImageOption = None,
    claim: ClaimOption = None,
    user: UserOption = None,
) -> None:
    """Write the files of a production cluster.

    Each machine gets a folder with its configuration, certificates, grants and systemd unit. With --kubernetes, it
    writes the Helm chart, its values, the Secrets and an example application instead. It prints the commands that start
    the nodes.

    Run it again after an edit, or to add machines, a root for scratch data or a database. It never overwrites a key or
    an edit, and contacts neither the machines nor Kubernetes.
    """
    hosts = parse_hosts(node or ())
    roots = list(dict.fromkeys(parse_root(each, "--root") for each in root or ()))
    trashless_root = "" if scratch is None else parse_root(scratch, "--scratch")
    given = ReleaseOptions(
        release=None if kubernetes is None else options.parse_release(kubernetes),
        image=None if image is None else options.parse_image(image),
        claim=None if claim is None else options.parse_pvc_name(claim),
        user=None if user is None else options.parse_user(user),
    )
    if _is_for_kubernetes(path, given):
        if hosts:
            raise UsageError("is for machines; in Kubernetes the nodes are pods, so leave it out", "--node")
        if trashless_root:
            raise UsageError(
                "is for machines, not for Kubernetes; see `garbagetruck docs deploy/scratch-disk`", "--scratch"
            )
        _init_helm_release(path, given, roots, postgres)
    else:
        if flags := values_set_by_options(given.image, given.claim, given.user):
            raise UsageError("is for a Helm release; add --kubernetes, or leave it out", next(iter(flags)))
        _init_machines(path, hosts, roots, trashless_root, postgres)


def _is_for_kubernetes(path: Path, given: ReleaseOptions) -> bool:
    """Return True if the folder is for a Helm release, and False if it is for machines.

    The first run of `init` decides this. Raise `UsageError` if --kubernetes contradicts that first run.
    """
    with _exit_on_setup_error(path):
        record = read_record(path)
    if record is None:
        return given.release is not None
    if given.release is not None and given.release.path != record.get(RECORD_KEY):
        purpose = f"the release {record[RECORD_KEY]}" if RECORD_KEY in record else "machines"
        raise UsageError(f"{path} already has the files for {purpose}; specify a new folder", "--kubernetes")
    return RECORD_KEY in record


@contextmanager
def _exit_on_setup_error(settings: Path) -> Iterator[None]:
    """Print a message and exit if the block raises a setup error.

    `settings` is the file that configures the handlers.
    """
    try:
        yield
    except SettingsError as error:
        print_note(*(f"Error: {problem}" for problem in error.problems))
        raise typer.Exit(Exit.REFUSED) from error
    except InvalidValueError as error:
        fail(f"{settings}: handlers{error.at}: {error.problem}; {error.remedy}")
    except (SetupError, HandlerSettingsError, OSError, ValueError) as error:
        fail(error)


def _print_result(folder: OperatorFolder, commands: Iterator[str]) -> None:
    for warning in folder.warnings:
        print_note(f"Warning: {warning}")
    print_data("\n".join(commands))


# -- A Helm release ----------------------------------------------------------------------------------------------------


def _init_helm_release(path: Path, given: ReleaseOptions, roots: Sequence[str], postgres: str | None) -> None:
    if {*str(path)} & {*',"'} or not str(path).isprintable():
        raise UsageError(
            f"helm and kubectl cannot read files in {str(path)!r}; use a path without commas or double quotes", "FOLDER"
        )
    folder = KubernetesFolder(path, SHARE / "deploy")
    with _exit_on_setup_error(path / VALUES):
        folder.load_saved_state()
        if folder.is_new:
            _create_helm_release(folder, given, roots)
        else:
            folder.require_roots(roots)
            for flag, choice in values_set_by_options(given.image, given.claim, given.user).items():
                folder.apply_option(flag, choice)
        if postgres is not None:
            folder.add_storage(options.validate_dsn(postgres))
        folder.write_files()
    for change in folder.changes:
        print_note(change)
    _print_result(folder, generate_next_step_commands(folder))


def _create_helm_release(folder: KubernetesFolder, given: ReleaseOptions, roots: Sequence[str]) -> None:
    assert given.release is not None, "--kubernetes must be given to create a Helm release"
    if given.image is None:
        raise UsageError("a new release needs the GarbageTruck image; see `garbagetruck docs deploy/image`", "--image")
    if given.claim is None:
        raise UsageError(
            "a new release needs a volume to clean; specify a ReadWriteMany claim in the release's namespace", "--claim"
        )
    if len(roots) > 1:
        raise UsageError(f"is where the claim is mounted, so give it only once; add more roots in {VALUES}", "--root")
    user = given.user or options.User(options.IMAGE_USER, options.IMAGE_USER)
    folder.prepare_new_cluster(given.release, given.image, given.claim, user, roots[0] if roots else KUBERNETES_ROOT)


# -- Machines ----------------------------------------------------------------------------------------------------------


def _init_machines(
    path: Path, hosts: Sequence[str], roots: Sequence[str], trashless_root: str, postgres: str | None
) -> None:
    folder = Folder(path, SHARE / "deploy")
    with _exit_on_setup_error(path / CLUSTER):
        folder.load_saved_state()
        if not (hosts or folder.hosts):
            raise UsageError(
                f"no machine has been added to the setup folder {path} yet; specify a host name or address", "--node"
            )
        if not folder.is_new:
            folder.require_roots(roots)
        elif roots:
            folder.prepare_new_cluster(roots, trashless_root)
        else:
            raise UsageError(
                "a new cluster needs a folder to clean; specify the folder's path on the machines", "--root"
            )
        adds_trashless = bool(trashless_root) and folder.add_trashless_root(trashless_root)
        adds_storage = postgres is not None and folder.add_storage(postgres)
        new = [each for each in hosts if each not in folder.hosts]
        for host in new:
            folder.add_machine(host)
        folder.write_files()
    _print_result(
        folder, _generate_next_step_commands(folder, new, adds_trashless=adds_trashless, adds_storage=adds_storage)
    )


def _generate_next_step_commands(
    folder: Folder, new: Sequence[str], *, adds_trashless: bool, adds_storage: bool
) -> Iterator[str]:
    """Yield the lines of a shell script with the operator's next steps.

    `new` lists the machines that were just added.
    """
    file = partial(format_path_for_shell, folder.path)
    if adds_storage:
        yield f"# If the database needs a password, first save it as {file('secrets/db.password')}."
    if adds_trashless and len(folder.hosts) > 1 and not folder.is_new:
        yield "# First mount the same storage at the new root on every machine."
    if folder.is_new:
        founder, *new = new
        yield "# Create the cluster. Each machine needs the package, and must let you in with ssh and sudo."
        yield f"sh {file('send')} --bootstrap {shell_quote(founder)}"
    if new:
        yield "# Add the other machines. Each must mount the same storage at every root."
        yield from (f"sh {file('send')} --join {shell_quote(host)}" for host in new)
    if new or not folder.is_new:
        yield "# Give all machines the current files."
        yield f"sh {file('send')}"
    if not folder.is_new and (adds_trashless or adds_storage):
        yield "# Then restart one node at a time: see `garbagetruck docs production`."
    if folder.is_new or adds_trashless:
        yield "# Load the operator's variables. Applications use /etc/garbagetruck/app.env on each machine."
        yield f". {file('operator.env')}"
    if adds_trashless:
        yield f"garbagetruck namespace set {SCRATCH_NAME} --grace-min 10s"
    if folder.is_new and not adds_storage:
        yield "# The cluster has no backup yet: see `garbagetruck docs production`."
