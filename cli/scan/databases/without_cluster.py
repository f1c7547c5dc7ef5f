"""Runs `scan --database` without --cleanup. It contacts no cluster, and writes nothing but the file of --declare."""

from contextlib import ExitStack

from garbagetruck.base.printing import printable
from garbagetruck.cli.arguments.flags import Output
from garbagetruck.cli.output.render import print_note
from garbagetruck.cli.scan.databases.doubts import find_doubts
from garbagetruck.cli.scan.databases.findings import FileClass
from garbagetruck.cli.scan.databases.looking import DatabaseScan, open_databases
from garbagetruck.cli.scan.databases.screen import print_report
from garbagetruck.cli.scan.databases.summary import CLASSES_WITHOUT_CLUSTER, build_fields, summarize
from garbagetruck.cli.scan.guards import Doubt
from garbagetruck.cli.scan.inventory import Tally
from garbagetruck.cli.scan.request import Request
from garbagetruck.survey.places.bucket import BucketPlace
from garbagetruck.survey.places.folder import FolderPlace
lazy from garbagetruck.cli.scan.bucket import open_bucket

DOUBTS_SHOWN = (Doubt.EMPTY, Doubt.UNVERIFIED)
"""The doubts that get a warning. The others only guard an import, and the report itself shows their causes."""


def scan_without_cluster(output: Output, request: Request) -> None:
    """Print the report, and the next step. Raise `SurveyError`."""
    with ExitStack() as stack:
        place = _open_place(request, stack)
        scan = DatabaseScan(request, place, open_databases(request, stack))
        findings = scan.read_databases(scan.list_files(), request.started_s - request.older_than_ms / 1_000)
        summary = summarize(findings)
        doubts = find_doubts(summary, scan.unreadable)
        skipped = Tally()
        for each in place.skipped:
            skipped.add(printable(f"{each.name}: {each.why}"))
        fields = build_fields(summary, CLASSES_WITHOUT_CLUSTER, Tally(), skipped)
        fields["doubts"] = {each.value: text for each, text in doubts.items()}
        print_report(output, fields, request.older_than_ms)
        for doubt in DOUBTS_SHOWN:
            if doubt in doubts:
                print_note(f"Warning: {doubts[doubt]}")
        if summary.total.count(FileClass.YOUNG) and not summary.total.count(FileClass.UNEXPLAINED):
            print_note("Note: a file that was just copied or moved is young, too; see --older-than")
        if request.declare:
            scan.write_declaration(findings)
        elif findings.look.columns and not output.is_structured:
            how = "without --prefix, and with" if request.prefix else "with"
            print_note(f"Next: to save these columns, scan {how} `--declare handlers.toml`.")


def _open_place(request: Request, stack: ExitStack) -> FolderPlace | BucketPlace:
    if request.bucket:
        return stack.enter_context(open_bucket(request.bucket, endpoint_url=request.endpoint_url))
    return FolderPlace(request.folder, request.prefix)
