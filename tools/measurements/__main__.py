"""Take the figures of docs/reference/measurements.md, and write its tables, its chart and the README's summary.

Each result is saved at once, and counts until the product's code changes. So the same command goes on after an
interruption, and repeats only what has failed. A table is written when all of its commands have succeeded.

Exit code 0: the chosen tables are written; 1: some are not; 2: wrong usage, or something is missing; 130: interrupted.
"""

import argparse
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from garbagetruck.cli.exits import Exit, treat_termination_as_interrupt
from garbagetruck.cli.output.render import print_note
from tools.measurements import ROOT, machine, page, summary
from tools.measurements.campaign import Campaign, CodeChanged
from tools.measurements.figures import Declaration, Plan
from tools.measurements.results import Results, code_digest
from tools.measurements.tables import TABLES

FOLDER = ROOT / "build/measurements"


def main(arguments: Sequence[str], tables: Mapping[str, Declaration] = TABLES, path: Path = page.PAGE) -> int:
    chosen = _parse(arguments, list(tables))
    names = [name for name in tables if name in chosen.table or not chosen.table]
    folder = chosen.folder.absolute() / ("small" if chosen.small else "full")
    results = Results(folder, code_digest(), machine.description())
    campaign = Campaign(tables, results, folder / path.name if chosen.small else path, chosen.small)
    if chosen.list:
        for name in names:
            print(
                f"{name}: {campaign.forecast([name])}",
                *(f"  {each.line}" for each in campaign.lacking([name])),
                sep="\n",
            )
        print(campaign.forecast(names))
        return Exit.DONE
    if not _has_means(campaign, names, anew=chosen.anew):
        return Exit.USAGE
    for command in campaign.commands(names) if chosen.anew else ():
        results.forget(command)
    if chosen.small and not campaign.path.exists():
        blank = {name: page.table_part(each(Plan(small=True))) for name, each in tables.items()}
        folder.mkdir(parents=True, exist_ok=True)
        campaign.path.write_text(page.with_parts(path.read_text(encoding="utf-8"), blank), encoding="utf-8")
    flags = [
        *(["--small"] if chosen.small else []),
        *([] if chosen.folder == FOLDER else [f"--folder={chosen.folder}"]),
    ]
    return _take(campaign, names, flags)


def _parse(arguments: Sequence[str], names: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "make measurements MEASUREMENTS=", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("table", nargs="*", help=f"some of {', '.join(names)}; default: all")
    parser.add_argument("--list", action="store_true", help="show the commands that are left, and run none")
    parser.add_argument("--anew", action="store_true", help="forget the saved results of these tables first")
    parser.add_argument("--small", action="store_true", help="try all at tiny sizes, and write only a copy of the page")
    parser.add_argument("--folder", type=Path, default=FOLDER, help="for results and logs; default: build/measurements")
    chosen = parser.parse_intermixed_args(arguments)
    if unknown := [name for name in chosen.table if name not in names]:
        parser.error(f"there is no table {', '.join(unknown)}; there are {', '.join(names)}")
    return chosen


def _has_means(campaign: Campaign, names: Sequence[str], *, anew: bool) -> bool:
    """Say at once what would fail later for want of a program or a right."""
    to_run = campaign.commands if anew else campaign.lacking
    lacks = {name: machine.missing(need for each in to_run([name]) for need in each.needs) for name in names}
    if not any(lacks.values()):
        return True
    print_note(*(f"The table {name} cannot be taken: {each}." for name in names for each in lacks[name]))
    if others := [name for name in names if not lacks[name]]:
        print_note(f"Nothing has run. To take the other tables: {_make(others)}")
    return False


def _take(campaign: Campaign, names: Sequence[str], flags: Sequence[str]) -> int:
    began_s = time.monotonic()
    try:
        with treat_termination_as_interrupt():
            campaign.take(names)
    except KeyboardInterrupt:
        print_note(f"Interrupted. To go on: {_make([*flags, *names])}")
        return Exit.INTERRUPTED
    except CodeChanged:
        print_note("The product's code has changed meanwhile. Undo that to go on; otherwise the next run starts anew.")
        return Exit.REFUSED
    finally:
        if campaign.path == page.PAGE:
            summary.write()
        took = f"=== {(time.monotonic() - began_s) / 60:.1f} minutes in all; the page is {campaign.path}"
        failures = [f"FAILED in {name}: {each}" for name, failed in campaign.failures.items() for each in failed]
        print_note(took, *dict.fromkeys(campaign.remarks), *failures)
    if campaign.failures:
        print_note(f"Those tables are as they were. To repeat only what failed: {_make([*flags, *campaign.failures])}")
    return Exit.REFUSED if campaign.failures else Exit.DONE


def _make(arguments: Sequence[str]) -> str:
    return f"make measurements MEASUREMENTS={shlex.quote(' '.join(arguments))}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
