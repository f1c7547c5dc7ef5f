"""`garbagetruck scan`: finds files or objects that nothing refers to, and can list them for `resource import`.

This module declares the flags. The scan itself is in `cli/scan`.
"""

import time
from typing import Annotated

import typer

from garbagetruck.base.hosts import HostError
from garbagetruck.base.object_stores import OBJECT_STORES
from garbagetruck.cli.arguments.flags import Invocation, Output, command, duration_option, filter_option
from garbagetruck.cli.exits import treat_termination_as_interrupt
from garbagetruck.cli.listings.formats import Format
from garbagetruck.cli.output.render import fail
from garbagetruck.cli.scan.guards import Doubt
from garbagetruck.cli.scan.request import Request, check_request
from garbagetruck.cli.scan.stores import ScanError
from garbagetruck.survey.errors import SurveyError
lazy from garbagetruck.cli.scan.bucket import EXITS
lazy from garbagetruck.cli.scan.databases.without_cluster import scan_without_cluster
lazy from garbagetruck.cli.scan.with_cluster import scan_with_cluster

app = typer.Typer()

CleanupTemplate = Annotated[
    list[str] | None,
    typer.Option(metavar="TEMPLATE", description="Each file's cleanup, as in 'file:path={path}'. It needs a cluster."),
]
Databases = Annotated[
    list[str] | None,
    typer.Option(
        metavar="DSN", description="Read this database: postgresql://, mysql:// or sqlite:FILE. May be repeated."
    ),
]
Declaration = Annotated[
    str, typer.Option(metavar="FILE", description="With --database: write the columns to this new file of handlers.")
]
ReferencesCommand = Annotated[
    list[str] | None, typer.Argument(metavar="[COMMAND]", description="A program that prints the references, after --.")
]
BUCKET_ADDRESSES = " or ".join(f"{each.url_start}{each.bucket_word.upper()}/PREFIX" for each in OBJECT_STORES)
BucketAddress = Annotated[
    str, filter_option(metavar="URL", description=f"Scan {BUCKET_ADDRESSES}. Names are full object keys.")
]
ReferenceFiles = Annotated[
    list[str] | None, typer.Option(metavar="FILE", description="The names in use; `-` is stdin. May be repeated.")
]
ScannedFolder = Annotated[str, filter_option(metavar="DIR", description="Scan this folder. Names are relative to it.")]
NamePrefix = Annotated[str, filter_option(description="With --folder or --listing: scan only names with this prefix.")]
ReferenceColumns = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME",
        description="The column that holds the names in a list of references. Give it once for all lists, or once"
        " for each list.",
    ),
]
ListingFormat = Annotated[Format | None, typer.Option(description="The listing's format, if it is ambiguous.")]
ListingColumn = Annotated[str | None, typer.Option(metavar="NAME", description="The listing's column of names.")]


@command(
    app,
    "scan",
    examples=[
        "garbagetruck scan --folder media --database postgresql://reader@localhost/app",
        "garbagetruck scan --folder /srv/uploads --cleanup 'file:path={path}' --references used.txt",
        "garbagetruck scan --bucket s3://media/tmp/ --cleanup 's3:key={key}' -- psql -Atc 'SELECT key FROM uploads'",
    ],
)
def scan(  # noqa: PLR0913, PLR0917  # typer reads flags from parameters
    invocation: Invocation,
    context: typer.Context,
    argv: ReferencesCommand = None,
    folder: ScannedFolder = "",
    bucket: BucketAddress = "",
    listing: Annotated[str, filter_option(metavar="FILE", description="Scan what this file lists; `-` is stdin.")] = "",
    prefix: NamePrefix = "",
    database: Databases = None,
    declare: Declaration = "",
    cleanup: CleanupTemplate = None,
    references: ReferenceFiles = None,
    older_than: Annotated[
        int, duration_option(description="Report only files that have not changed for this long.")
    ] = "3d",  # type: ignore[assignment]  # typer parses it
    import_file: Annotated[
        str, typer.Option(metavar="FILE", description="Write the findings here, for `resource import`.")
    ] = "",
    name: Annotated[
        str, typer.Option(metavar="TEMPLATE", description="A resource's name in the import file.")
    ] = "{name}",
    allow: Annotated[
        list[Doubt] | None, typer.Option(description="Write the import file despite this problem; may be repeated.")
    ] = None,
    format: Annotated[Format | None, typer.Option(description="The references' format, if it is ambiguous.")] = None,  # noqa: A002
    column: ReferenceColumns = None,
    listing_format: ListingFormat = None,
    listing_column: ListingColumn = None,
    endpoint_url: Annotated[
        str, typer.Option(metavar="URL", description="With --bucket: the S3 server, or the Azure account.")
    ] = "",
) -> None:
    """Find files or objects that nothing refers to. It deletes nothing.

    With --database, the scan finds the columns that name the files, and reports the files that no row names or
    mentions. It only reads, and needs no cluster. With --cleanup, it also asks the cluster, takes lists of references,
    and can write the unexplained files to an import file. See `garbagetruck docs scan`.
    """
    if argv and "--" not in context.meta["typed"][1]:
        # An unquoted address that has a space falls apart, and the stray word may be a part of its password.
        word = "a word" if database else repr(argv[0])
        remedy = "quote an address that has spaces, and write a command" if database else "if it is a command, write it"
        raise typer.BadParameter(f"{word} is not the value of any flag; {remedy} after --")
    request = Request(
        started_s=time.time(),
        folder=folder,
        bucket=bucket,
        listing=listing,
        prefix=prefix,
        endpoint_url=endpoint_url,
        older_than_ms=older_than,
        databases=database or (),
        declare=declare,
        cleanups=cleanup or (),
        references=references or (),
        argv=argv or (),
        import_file=import_file,
        name=name,
        allowed=allow or (),
        format=format,
        columns=column or (),
        listing_format=listing_format,
        listing_column=listing_column,
    )
    _run_scan(invocation, request)


def _run_scan(invocation: Invocation, request: Request) -> None:
    if invocation.output is Output.NAME:
        raise typer.BadParameter(
            "`name` is not supported for a scan's report; use --import-file, or -o json", param_hint="--output"
        )
    check_request(request)
    try:
        with treat_termination_as_interrupt():
            if request.cleanups:
                scan_with_cluster(invocation, request)
            else:
                scan_without_cluster(invocation.output, request)
    except (ScanError, HostError) as error:
        fail(error)
    except SurveyError as error:
        fail(error, EXITS[error.failure])
