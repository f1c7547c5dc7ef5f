"""`garbagetruck access`: make a token, check a grants file, and show your own grant."""

import datetime as dt
from itertools import chain, islice
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.base.files import PRIVATE, create_file
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.base.reading import FileError
from garbagetruck.cli.arguments.flags import LOCAL, Invocation, Output, command
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.render import fail, format_local_time, print_data, print_note, print_record
from garbagetruck.cluster.access import grants

WARNINGS_MAX = 100

app = typer.Typer(
    name="access", description="Make tokens, check a grants file, and show your own grant.", no_args_is_help=True
)


@command(
    app,
    "token",
    common=LOCAL,
    examples=["garbagetruck access token", "garbagetruck access token --save resizer.token --expires 2040-06-30"],
)
def create_token(
    invocation: Invocation,
    save: Annotated[
        Path | None,
        typer.Option(metavar="FILE", description="Write the token to this new file, and print only its hash."),
    ] = None,
    expires: Annotated[
        str, typer.Option(metavar="DATE", description="Add this expiry to the line for the grants file.")
    ] = "",
) -> None:
    """Make a token. Prints it, and then the line to put into the grants file."""
    try:
        date = dt.date.fromisoformat(expires) if expires else None
    except ValueError as error:
        raise typer.BadParameter(f"{expires!r} is not a date; write YYYY-MM-DD", param_hint="--expires") from error
    secret = grants.new_token()
    fields = {"token": secret, "proof": grants.token_proof(secret)}
    if save is not None:
        try:
            create_file(save, fields.pop("token") + "\n", mode=PRIVATE)
        except OSError as error:
            fail(f"--save: {save}: {error.strerror}; specify a new file in a writable folder")
    if invocation.output.is_structured:
        print_record(invocation.output, fields, (), "")
    else:
        print_data("\n".join(fields.values()))
    if date or invocation.output in {Output.TABLE, Output.WIDE}:
        print_note(
            "Keep the token secret. Its grant in the grants file needs this line:",
            grants.format_proof_line(secret, date),
        )


@command(
    app, "check", examples=["garbagetruck access check grants.toml", "garbagetruck access check new.toml --offline"]
)
def check_grants(
    invocation: Invocation,
    file: Annotated[Path, typer.Argument(metavar="FILE", description="A grants file.")],
    offline: Annotated[
        bool, typer.Option("--offline", description="Only check the file, without contacting a cluster.")
    ] = False,
) -> None:
    """Check a grants file, and show how it would affect existing leases.

    It changes nothing, and warns about `cleanups` entries that match no store. Exit code 1: the file is invalid; 5:
    some leases could no longer be renewed.
    """
    try:
        content = grants.read_grants_file(file)
        parsed = grants.parse_grants(content)
    except FileError as error:
        if error.is_content_error:
            fail(error)
        raise typer.BadParameter(str(error), param_hint="FILE") from error
    except grants.GrantsError as error:
        fail(f"{file}: {error}")
    found = chain(grants.find_misread_entries(parsed), grants.find_holder_overlaps(parsed))
    warnings = list(islice(found, WARNINGS_MAX))
    for warning in warnings:
        print_note(f"Warning: {warning}")
    fields: shapes.Fields = {"grants": list(parsed.by_name), "digest": parsed.digest, "warnings": warnings}
    valid = f"{file} is valid: {counted(len(parsed.by_name), 'grant')}, digest {parsed.digest}"
    if not offline:
        try:
            fields |= shapes.to_json(run_with_client(invocation, lambda truck: truck.access.check(content)))
        except typer.Exit:
            print_note(
                f"{valid}. The cluster could not check its effect on leases. To check only the file, without the"
                " cluster, use --offline."
            )
            raise
        for warning in fields["warnings"]:
            print_note(f"Warning: {warning}")
        fields["warnings"] = [*warnings, *fields["warnings"]]
    if invocation.output in {Output.TABLE, Output.WIDE}:
        changes: list[str] = []
        if not offline:
            changes = fields["changes"] or ["It changes nothing."]
        print_data("\n".join(map(printable, [valid, *changes])))
    else:
        print_record(invocation.output, fields, (), "digest")
    if refused := fields.get("leases_refused"):
        fail(
            f"with this file, no grant could renew {counted(refused, 'lease')}; add the holders to a grant",
            Exit.PRECONDITION,
        )


@command(app, "who", examples=["garbagetruck access who --token-file resizer.token"])
def show_own_grant(invocation: Invocation) -> None:
    """Show the grant of your token or certificate, and what it allows."""
    identity = run_with_client(invocation, lambda truck: truck.access.who())
    grant = identity.grant
    fields = shapes.to_json(identity)
    if invocation.output.is_structured:
        print_record(invocation.output, fields, (), "")
        return
    if invocation.output is Output.NAME:
        print_data(grant.name if grant else "")
        return
    lines = {
        "access": identity.mode + ("" if identity.mode == "enforce" else ": whoever is served may do everything"),
        "grant": grant.name if grant else "none",
    }
    if grant is not None:
        lines["role"] = f"{grant.role} ({', '.join(grant.verbs) or 'status only'})"
        lines["namespaces"] = ", ".join(grant.namespaces)
        lines["resources"] = ", ".join(grant.resources) or "*"
        if {"lease", "work"}.intersection(grant.verbs):
            lines["cleanups"] = ", ".join(grant.cleanups) or "none"
        if "lease" in grant.verbs:
            lines["holders"] = ", ".join(grant.holders)
        lines["expires"] = format_local_time(fields["expires_at"]) or "never"
    print_data("\n".join(printable(f"{name:<12}{value}") for name, value in lines.items()))
