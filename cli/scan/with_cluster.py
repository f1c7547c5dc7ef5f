"""Runs a scan with --cleanup, which asks a cluster about each thing. `comparison.py` explains the order of steps."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import chain

from garbagetruck.base.hosts import HostError
from garbagetruck.base.object_stores import find_store_of_url
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import build_client_or_raise, run_with_client
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.listings.rows import BUCKET
from garbagetruck.cli.listings.template import NAME_WORDS, Pattern, Template
from garbagetruck.cli.output.render import print_note
from garbagetruck.cli.scan import guards, inputs, notes, report
from garbagetruck.cli.scan.bucket import open_bucket
from garbagetruck.cli.scan.comparison import Comparison
from garbagetruck.cli.scan.folder import Folder
from garbagetruck.cli.scan.guards import Doubt, add_doubt
from garbagetruck.cli.scan.import_file import exit_if_in_doubt, write_import_file
from garbagetruck.cli.scan.inputs import Input, Opened, Reading, References
from garbagetruck.cli.scan.inventory import Inventory
from garbagetruck.cli.scan.objects import Objects
from garbagetruck.cli.scan.only_places import OnlyPlaces, OutsidePlacesError, describe_possible_thumbnail
from garbagetruck.cli.scan.progress import Advance, show_count
from garbagetruck.cli.scan.request import Request, check_import_file
from garbagetruck.cli.scan.running import run_and_capture
from garbagetruck.cli.scan.stores import ListedStore, ScanError, Store
from garbagetruck.cli.scan.trials import Trial, keep_commands
from garbagetruck.client import Truck
from garbagetruck.client.errors import GarbageTruckError
lazy from garbagetruck.cli.scan.databases import merging
lazy from garbagetruck.cli.scan.databases.doubts import describe_unseen_originals, find_doubts
lazy from garbagetruck.cli.scan.databases.looking import DatabaseScan, open_databases
lazy from garbagetruck.cli.scan.databases.screen import print_report
lazy from garbagetruck.cli.scan.databases.summary import CLASSES_WITH_CLUSTER, build_fields, summarize


def scan_with_cluster(invocation: Invocation, request: Request) -> None:
    """Print the report, and write the files that were asked for. Raise `ScanError`, `HostError` or `SurveyError`."""
    template = Template.parse(request.cleanups[0])
    pattern = Pattern.parse_name(request.name)
    if not request.listing:
        _check_placeholders({*template.placeholders, *pattern.placeholders}, request.bucket)
    with ExitStack() as stack:
        scan = _Scan(invocation, request, stack)
        scan.open_lists()
        if request.databases:
            scan.compare_with_databases(template, pattern)
        else:
            scan.compare_with_lists(template, pattern)


def _check_placeholders(placeholders: set[str], bucket: str) -> None:
    """Raise a usage error if a template for a folder or bucket uses a placeholder that only a listing provides."""
    unknown = placeholders - NAME_WORDS
    if bucket:
        unknown -= {BUCKET}
    if store := find_store_of_url(bucket):
        unknown -= {store.bucket_word}
    if unknown:
        raise UsageError(f"only a listing has columns such as {{{min(unknown)}}}; for a folder or bucket, use {{name}}")


class _Scan:
    """One run. All that it opens is closed with `stack`."""

    def __init__(self, invocation: Invocation, request: Request, stack: ExitStack) -> None:
        self._invocation = invocation
        self._request = request
        self._stack = stack
        self._lists: list[References] = []
        self._young_after_s = request.started_s - request.older_than_ms / 1_000

    def open_lists(self) -> None:
        """Open the files of references. A thing's age counts back from the oldest of them."""
        request = self._request
        paths = list(request.references)
        columns = list(request.columns)
        self._lists = list(inputs.open_references(paths, request.argv, request.format, columns, self._stack))
        for each in self._lists:
            if each.file and each.file.modified_s is not None:
                self._young_after_s = min(self._young_after_s, each.file.modified_s - request.older_than_ms / 1_000)

    def compare_with_lists(self, template: Template, pattern: Pattern) -> None:
        request = self._request
        only_places = OnlyPlaces() if request.import_file and not request.has_lists else None
        title = request.bucket or inputs.display_name(request.listing)
        listed = Reading(title, request.listing_format, request.listing_column, "--listing-")
        with _demand_references_outside(only_places) if only_places else nullcontext():
            comparison = Comparison(self._open_store(listed), template, pattern, Inventory(self._young_after_s))
            with listed.convert_to_scan_errors():
                self._read_store(comparison, only_places)
        if only_places:
            check_import_file(request)
        trials = self._finish_comparison(comparison)
        inventory = comparison.inventory
        has_references = request.has_lists or _has_only_places(inventory)
        doubts = guards.find_reasons_to_distrust_scan(inventory) if has_references else {}
        if not request.has_lists:
            add_doubt(doubts, Doubt.UNVERIFIED, describe_possible_thumbnail(inventory))
        _add_missing_of_surveys(doubts, comparison)
        self._add_doubts_about_sources(doubts, comparison)
        fields = report.build_report_fields(inventory) | self._build_fields_of_warnings(doubts, trials)
        report.print_report(self._invocation.output, fields)
        self._print_notes(comparison, trials, doubts, has_references=has_references)
        self._write_import_file(comparison, doubts)

    def compare_with_databases(self, template: Template, pattern: Pattern) -> None:
        invocation = self._invocation
        request = self._request
        store = self._open_place()
        comparison = Comparison(store, template, pattern, Inventory(self._young_after_s))
        inventory = comparison.inventory
        scan = DatabaseScan(request, store.place, open_databases(request, self._stack))
        run_with_client(invocation, comparison.add_host_to_template)
        files = scan.list_files()
        rows = merging.list_rows(files, store.place.skipped, scan.name_start, store.fields)
        with show_count("asking the cluster") as advance:
            run_with_client(invocation, partial(comparison.read_store, rows, advance=advance))
        findings = scan.read_databases(files, self._young_after_s)
        merging.mark_needed_things(findings, inventory)
        trials = self._finish_comparison(comparison)
        merging.adopt_classes(findings, inventory)
        summary = summarize(findings)
        doubts = find_doubts(summary, scan.unreadable)
        add_doubt(doubts, Doubt.UNVERIFIED, describe_unseen_originals(summary, store.place.prefix))
        for doubt, warning in guards.find_reasons_to_distrust_scan(inventory).items():
            if doubt is not Doubt.MAJORITY:  # it has been checked for each folder
                add_doubt(doubts, doubt, warning)
        _add_missing_of_surveys(doubts, comparison, counted={each.label for each in findings.look.columns})
        self._add_doubts_about_sources(doubts, comparison)
        fields = build_fields(summary, CLASSES_WITH_CLUSTER, inventory.missing, inventory.skipped)
        fields |= report.build_fields_of_references(inventory) | self._build_fields_of_warnings(doubts, trials)
        print_report(invocation.output, fields, request.older_than_ms)
        self._print_notes(comparison, trials, doubts, has_references=True)
        self._write_import_file(comparison, doubts)
        if request.declare:  # last, so that a scan which a guard has stopped can be repeated
            scan.write_declaration(findings)

    # -- reading ---------------------------------------------------------------------------------------------------

    def _open_store(self, listed: Reading) -> Store:
        request = self._request
        if request.listing:
            return ListedStore(listed.start_parsing(Input(request.listing, self._stack).file).rows, request.prefix)
        return self._open_place()

    def _open_place(self) -> Folder | Objects:
        request = self._request
        if request.bucket:
            return Objects(self._stack.enter_context(open_bucket(request.bucket, endpoint_url=request.endpoint_url)))
        return Folder(request.folder, request.prefix)

    def _read_store(self, comparison: Comparison, only_places: OnlyPlaces | None) -> None:
        async def read(truck: Truck, advance: Advance) -> None:
            with only_places.require_place_before(GarbageTruckError) if only_places else nullcontext():
                await comparison.add_host_to_template(truck)
                await comparison.read_store(comparison.store.rows(), truck, advance, only_places)

        if only_places:
            with only_places.require_place_before(ValueError):
                _ = build_client_or_raise(self._invocation)  # it only checks the flags, and opens no connection
        with show_count("things") as advance:
            run_with_client(self._invocation, partial(read, advance=advance))

    def _finish_comparison(self, comparison: Comparison) -> list[Trial]:
        """Read the lists, and look at the store again. The store and the databases must have been read already.

        Return the resources that the cluster is going to delete although the references name them.
        """
        opened = [self._read_list(comparison, each) for each in self._lists]
        files = [each.file for each in self._lists if each.file]
        with show_count("second look"):
            comparison.finish_matching(each.folder for each in files)
        if opened:
            with show_count("mentions"):
                comparison.search_for_mentions((each.summary.title, each.text) for each in opened)
        for each in files:
            each.check_unchanged()
        if not (opened or self._request.databases):
            return []
        find_trials = partial(comparison.find_referenced_pending_deletions, invocation=self._invocation)
        return run_with_client(self._invocation, find_trials)

    def _read_list(self, comparison: Comparison, used: References) -> Opened:
        opened = used.opened
        if opened is None:
            opened = used.reading.start_parsing(self._stack.enter_context(run_and_capture(used.argv, print_note)))
        comparison.inventory.begin_reference_list(opened.summary)
        with used.reading.convert_to_scan_errors(), show_count("references") as advance:
            run_with_client(self._invocation, partial(comparison.read_references, opened.rows, advance=advance))
        return opened

    # -- the result ------------------------------------------------------------------------------------------------

    def _add_doubts_about_sources(self, doubts: dict[Doubt, str], comparison: Comparison) -> None:
        if any(each.file and each.file.modified_s is None for each in self._lists):
            warning = "references from a pipe may be incomplete if its writer failed; write the command after --"
            add_doubt(doubts, Doubt.PIPE, warning)
        add_doubt(doubts, Doubt.UNVERIFIED, comparison.describe_uncertainty())
        add_doubt(doubts, Doubt.UNVERIFIED, notes.describe_lost_keeps(comparison))

    def _build_fields_of_warnings(self, doubts: Mapping[Doubt, str], trials: list[Trial]) -> dict[str, object]:
        return {
            "doubts": {each.value: text for each, text in doubts.items()},
            "on_trial": [{key: getattr(each, key) for key in ("namespace", "resource", "command")} for each in trials],
            "keep_commands": list(keep_commands(self._invocation, trials)),
        }

    def _print_notes(
        self, comparison: Comparison, trials: list[Trial], doubts: Mapping[Doubt, str], *, has_references: bool
    ) -> None:
        keeps = list(keep_commands(self._invocation, trials))
        for line in chain(
            notes.generate_scan_result_notes(comparison, has_references=has_references),
            notes.generate_lost_keep_warnings(self._invocation, trials, keeps),
            notes.generate_import_expiry_warnings(trials),
            (f"Warning: {each}" for each in doubts.values()),
        ):
            print_note(line)

    def _write_import_file(self, comparison: Comparison, doubts: Mapping[Doubt, str]) -> None:
        if self._request.import_file:
            exit_if_in_doubt(self._request, doubts)
            write_import_file(self._invocation, comparison, self._request.import_file)


@contextmanager
def _demand_references_outside(places: OnlyPlaces) -> Iterator[None]:
    """Raise a usage error unless the body finds that the whole store lies in places whose files rows hold."""
    try:
        with places.require_place_before(ScanError, HostError, UsageError):
            yield
    except OutsidePlacesError:
        problem = "needs references, because things that the cluster does not track may still be in use"
        otherwise = ", or scan only a place whose files rows hold" if places.has_seen_place else ""
        raise UsageError(f"{problem}; {notes.GIVE_REFERENCES}{otherwise}", flag="--import-file") from None


def _add_missing_of_surveys(doubts: dict[Doubt, str], comparison: Comparison, counted: Collection[str] = ()) -> None:
    """Count the values in which the cluster's surveys have found no file, and doubt the scan if they are too many.

    `counted` has the columns that the scan has read itself. A list may have the same rows, so the higher count is kept.
    """
    columns = [
        guards.ColumnCount(f"at the last survey of {each.place}, {each.column}", each.values, each.missing)
        for each in comparison.columns_with_missing
        if each.column not in counted
    ]
    missing = comparison.inventory.missing
    missing.count = max(missing.count, sum(each.missing for each in columns))
    add_doubt(doubts, Doubt.UNMATCHED, guards.describe_unmatched_columns(columns))


def _has_only_places(inventory: Inventory) -> bool:
    """Return True if rows decide about everything that the scan has found."""
    return bool(inventory.things) and all(each.is_in_place for each in inventory.things.values())
