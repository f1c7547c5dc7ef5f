"""The searches that suggestions need beyond those of a first look. None reads unless it has files to look for."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, groupby

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column, Text
from garbagetruck.survey.rules.evidence import Evidence
from garbagetruck.survey.rules.needles import Needles
from garbagetruck.survey.rules.paths import ID_BYTES_MIN, strip_extension
from garbagetruck.survey.rules.search import find_mentions
from garbagetruck.survey.rules.shapes import Shapes, is_id
from garbagetruck.survey.rules.spelling import list_spellings
from garbagetruck.survey.rules.tables import is_technical_log
from garbagetruck.survey.suggestions.derived import MENTIONED, Derived
from garbagetruck.survey.suggestions.logs import list_ignorable_columns

NAMED_SAMPLES = 2_000


class Searches:
    """Searches the databases of a first look. All methods raise `SurveyError`."""

    def __init__(self, look: FirstLook, databases: Sequence[Database]) -> None:
        self._look = look
        self._needles = Needles(look.files, look.is_named)
        self._databases = {each.title: each for each in databases}
        by_database = [each.list_columns() for each in databases]
        by_name = (column for own in by_database for column in list_ignorable_columns(own, look.columns))
        self.logs = set(self._list_true_logs(by_name))
        """The columns that may be ignored."""
        self.others = [column for column in chain.from_iterable(by_database) if column not in self.logs]

    def find_mentions(self) -> list[Column | None]:
        """Return a column for each file that a survey's search would find. It is a log's only if no other has it.

        A first look also takes it as a mention if a column has the id or the folder of a file. A survey does not.
        """
        mentions: list[Column | None] = [None] * len(self._look.files)
        wanted = self._as_never_named(file for file, by in enumerate(self._look.mentions) if by)
        for file, column in find_mentions(wanted, lambda: self._read([*self.others, *sorted(self.logs)])):
            mentions[file] = column
        return mentions

    def find_originals_in_use(self, derived: Derived) -> dict[int, Column]:
        """Return the originals that no column names, but that a draft or the like has in the way that rows name files.

        That leaves out a file `image.jpg` whose row is gone, and which only the title of another upload mentions.
        """
        files = self._look.files
        originals = {derived.originals[file] for file in derived.list_needed()}
        mentioned = (file for file in originals if derived.states[file] == MENTIONED)
        shapes = {file: derived.shapes.find_for_file(files.get_raw_path(file)) for file in mentioned}
        usual = self._find_usual_claims(derived.shapes, set(shapes.values()))
        column = next(iter(self._look.columns), None)
        wanted = (
            (file, self._needles.of_file(file, Evidence(column, usual.get(shape, claims.BY_NAME))))
            for file, shape in shapes.items()
        )
        return dict(find_mentions(wanted, lambda: self._read(self.others)))

    def find_known_by_id(self, mentions: Sequence[Column | None]) -> set[int]:
        """Return the files that a first look spares for their id or folder, and that a survey's search would not.

        That leaves out a file whose name, without its extension, is merely the title of another upload.
        """
        look = self._look
        unfound = {
            file: by
            for file, by in enumerate(look.mentions)
            if by and by not in self.logs and (mentions[file] is None or mentions[file] in self.logs)
        }
        tables = {each._replace(name="") for each in look.columns}
        titles = {by for by in unfound.values() if by._replace(name="") in tables}
        wanted = (
            (file, list_spellings(stem))
            for file, by in unfound.items()
            if by in titles
            and _may_be_title(stem := strip_extension(look.files.get_raw_path(file).rpartition(b"/")[2]))
        )
        return unfound.keys() - {file for file, _ in find_mentions(wanted, lambda: self._read(sorted(titles)))}

    def _list_true_logs(self, columns: Iterable[Column]) -> Iterator[Column]:
        """Yield the columns of the tables that mention files, and seem to need none of them.

        If its name leaves a doubt, a table must mention no fewer named files than others, because a log repeats.
        """
        look = self._look
        stride = 1 + len(look.files) // NAMED_SAMPLES
        named = list(filter(look.is_named, range(0, len(look.files), stride)))
        mentions = Counter(look.mentions)
        for _, table in groupby(sorted(columns), lambda each: (each.database, each.table_label)):
            own = list(table)
            repeated = stride * sum(1 for _ in find_mentions(self._as_never_named(named), partial(self._read, own)))
            spared = sum(mentions[each] for each in own)
            if (repeated or spared) and (repeated >= spared or is_technical_log(own[0])):
                yield from own

    def _find_usual_claims(self, shapes: Shapes, wanted: Collection[bytes]) -> dict[bytes, int]:
        """Return, for each of these shapes, the least exact claim by which a column names a file in such a folder."""
        files = self._look.files
        usual: dict[bytes, int] = {}
        for file, claim in enumerate(self._look.claims if wanted else ()):
            if claims.is_naming(claim) and (shape := shapes.find_for_file(files.get_raw_path(file))) in wanted:
                usual[shape] = min(claim, usual.get(shape, claim))
        return usual

    def _as_never_named(self, files: Iterable[int]) -> Iterator[tuple[int, set[bytes]]]:
        return ((file, self._needles.of_file(file)) for file in files)

    def _read(self, columns: Iterable[Column]) -> Iterator[Text]:
        for title, own in groupby(columns, lambda each: each.database):
            yield from self._databases[title].read(list(own))


def _may_be_title(stem: bytes) -> bool:
    return len(stem) >= ID_BYTES_MIN and not is_id(stem)
