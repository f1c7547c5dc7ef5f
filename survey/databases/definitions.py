"""The definitions in a database's schema, such as defaults and views, count as one more column of text.

A default such as `avatars/nobody.png` is needed even while no row has it. So a definition can mention a file. It never
names one, because a file that leaves a definition has not lost a row.
"""

from collections.abc import Iterable, Iterator

from garbagetruck.survey.databases.batches import join_text
from garbagetruck.survey.rules.columns import Column, Text
from garbagetruck.survey.rules.naming import SPACES_MAX

_AS_PROSE = b"--" + b" " * (SPACES_MAX + 1)


def make_definitions_column(title: str) -> Column:
    return Column(title, "", "(schema)", "definitions")


def is_definitions(column: Column) -> bool:
    return column == make_definitions_column(column.database)


def spell_definitions(title: str, definitions: Iterable[bytes | bytearray | None]) -> Iterator[Text]:
    """Yield the definitions as prose, which names nothing."""
    if values := [_AS_PROSE + each for each in dict.fromkeys(map(bytes, filter(None, definitions)))]:
        yield Text(make_definitions_column(title), join_text(values))
