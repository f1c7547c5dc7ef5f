"""Turns the judged files of a round into its report. This module is pure."""

from bisect import insort
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import batched

from garbagetruck.base.printing import printable
from garbagetruck.base.references import Amount, Standing
from garbagetruck.survey.rounds.judging import Judging, Seen
from garbagetruck.survey.rounds.orders import Order, Verdict
from garbagetruck.survey.rounds.record import Entry
from garbagetruck.survey.rounds.windows import Windows

EXAMPLES_MAX = 5
EXAMPLE_CHARACTERS_MAX = 300
TIMES_MAX = 50
MENTIONING_MAX = 50

_WITH_EXAMPLES = (Standing.WAITING, Standing.EXCESS, Standing.DUE, Standing.WANTED_BACK)


def build_verdict(entry: Entry, windows: Windows, labels: Mapping[int, str]) -> Verdict:
    standing = Standing(entry.standing)
    if standing is Standing.NAMED:
        return Verdict(standing, column=labels.get(entry.source, ""))
    if standing in (Standing.MENTIONED, Standing.WANTED_BACK):
        return Verdict(standing, column=labels.get(entry.mention, ""))
    if standing in (Standing.WAITING, Standing.EXCESS, Standing.DUE):
        return Verdict(standing, goes_ms=windows.estimate_going_ms(entry))
    return Verdict(standing)


class Findings:
    """Counts the files of a round, and picks those that the leader has asked about, or is to delete."""

    def __init__(self, order: Order, seen: Seen, judging: Judging, labels: Mapping[int, str]) -> None:
        self._order = order
        self._seen = seen
        self._judging = judging
        self._labels = labels
        self._files: Counter[Standing] = Counter()
        self._sizes: Counter[Standing] = Counter()
        self._going: Counter[int] = Counter()
        self._coming: Counter[int] = Counter()
        self._coming_examples: list[tuple[int, str]] = []
        self._mentioning: Counter[str] = Counter()
        self._examples: dict[Standing, list[tuple[int, str]]] = defaultdict(list)
        self.verdicts: dict[str, Verdict] = {}
        self.due: list[str] = []
        self.has_more = False

    def collect(self) -> None:
        seen = self._seen
        returning = set(self._judging.returning)
        for number, file in enumerate(seen.files):
            verdict = self._judge(number)
            if verdict.standing and number < seen.listed + seen.copies and number not in returning:
                self._count(verdict.standing, verdict, file.path, file.size)
            if number < seen.listed:
                verdict = verdict._replace(sighted=(file.size, file.version))
            if file.path in self._order.ended or file.path in self._order.orphans:
                self.verdicts[file.path] = verdict
            elif verdict.standing is Standing.DUE and len(self.due) < self._order.room:
                self.verdicts[file.path] = verdict
                self.due.append(file.path)
            elif verdict.standing is Standing.DUE:
                self.has_more = True
            if number < seen.listed and file.path not in self.verdicts:
                self._count_coming(verdict, file.path)

    def list_amounts(self) -> dict[Standing, Amount]:
        return {each: Amount(files, self._sizes[each]) for each, files in sorted(self._files.items())}

    def list_going(self) -> list[tuple[int, int]]:
        return _merge_times(self._going)

    def list_coming(self) -> list[tuple[int, int]]:
        return _merge_times(self._coming)

    def list_coming_examples(self) -> list[str]:
        """The files that go first come first, so that a preview can show those of its period."""
        return [_shorten(path) for _, path in self._coming_examples]

    def list_last_due(self) -> list[str]:
        return [_shorten(path) for path in self.due[-EXAMPLES_MAX:]]

    def list_examples(self) -> dict[Standing, list[str]]:
        return {standing: [_shorten(path) for _, path in examples] for standing, examples in self._examples.items()}

    def list_mentioning(self) -> list[str]:
        return [label for label, _ in self._mentioning.most_common(MENTIONING_MAX)]

    def _judge(self, number: int) -> Verdict:
        entry = self._judging.entries[number]
        if entry.standing:
            return build_verdict(entry, self._judging.windows, self._labels)
        naming = self._judging.find_naming(number)
        return Verdict(Standing.NAMED, column=self._labels[naming[0]]) if naming else Verdict(None)

    def _count_coming(self, verdict: Verdict, path: str) -> None:
        """Count a file that has no resource, and gets none from this round."""
        if verdict.standing is not Standing.EXCESS and verdict.goes_ms is not None:
            self._coming[verdict.goes_ms] += 1
            insort(self._coming_examples, (verdict.goes_ms, path))
            del self._coming_examples[EXAMPLES_MAX:]

    def _count(self, standing: Standing, verdict: Verdict, path: str, size: int) -> None:
        self._files[standing] += 1
        self._sizes[standing] += size
        if standing in _WITH_EXAMPLES:
            insort(self._examples[standing], (verdict.goes_ms or 0, path))
            del self._examples[standing][EXAMPLES_MAX:]
        if standing is Standing.MENTIONED and verdict.column:
            self._mentioning[verdict.column] += 1
        elif standing is not Standing.EXCESS and verdict.goes_ms is not None:
            self._going[verdict.goes_ms] += 1


def _merge_times(files: Counter[int]) -> list[tuple[int, int]]:
    """Times that are merged count from the earliest of them, so that a preview shows no file too late."""
    groups: Iterable[tuple[int, ...]] = batched(sorted(files), 1 + len(files) // TIMES_MAX)
    return [(each[0], sum(map(files.__getitem__, each))) for each in groups]


def _shorten(path: str) -> str:
    return printable(path)[:EXAMPLE_CHARACTERS_MAX]
