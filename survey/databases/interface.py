"""What a survey needs of a database. All methods block, and raise `SurveyError`.

Invariants:

- A reader only reads, also when it runs the user's query.
- What it cannot read whole raises an error. A table that is forbidden, filtered or locked never looks empty.
- A row that has a value during the whole reading is seen, even if the row is updated meanwhile.
- It holds up no migration and no vacuum: its transactions are short, and it waits for a lock only briefly.
- The names of tables and columns are only ever text, and no error or `title` contains a password.
"""

from collections.abc import Iterator, Sequence
from typing import Literal, Protocol

from garbagetruck.survey.rules.columns import Column, Text

TEXT_BYTES = 1 << 20
"""About how much a `Text` should hold. A single value may be larger."""

type Kind = Literal["postgresql", "sqlite", "mysql"]


class Database(Protocol):
    """A connection to one database."""

    kind: Kind
    title: str
    """The address without its secrets. It works as an address again where the password comes from elsewhere."""

    def catch_up(self) -> None:
        """If this is a replica, wait until it has replayed what was committed before this call."""

    def identify(self) -> str:
        """Return a text that changes if this becomes another database, or is recovered to an earlier point."""

    def read_dropped_values(self, name: str) -> list[bytes] | None:
        """Return what the triggers of version 0.8 have noted for a declaration. Return None if there are none."""

    def find_schema(self, table: str) -> str | None:
        """Return the schema in which the connection looks for a table of this name, if there is one."""

    def list_columns(self) -> list[Column]:
        """Return every column that can hold text, in every table and schema, also those that the role may not read.

        The last one stands for the schema's own text (see `definitions`).
        """

    def read(self, columns: Sequence[Column]) -> Iterator[Text]:
        """Yield all values of these columns, one table after the other, in the order of each table's first column.

        It begins by checking that the role may read all of them, so that one error can name every missing right.
        """

    def run_query(self, query: str) -> Iterator[bytes]:
        """Run a user's query, and yield the values of all its columns as text, without the NULLs."""

    def quote(self, name: str) -> str:
        """Return the name of a schema, a table or a column as this database's SQL writes it."""

    def close(self) -> None: ...
