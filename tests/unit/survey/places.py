"""A place and a database in memory."""

from garbagetruck.survey.rules.columns import SEPARATOR, Column, Text
from garbagetruck.survey.rules.files import File, Files


def list_files(*paths, version=1):
    return Files(File(path, 10, 0.0, 0.0, version) for path in paths)


def encode(text):
    return text if isinstance(text, bytes) else text.encode(errors="surrogateescape")


class Rows:
    """A database with the values of each `table.column`, and the paths that any query returns."""

    def __init__(self, values, *, by_query=(), title="app"):
        self.title = title
        self.values = {Column(title, "", *label.split(".")): each for label, each in values.items()}
        self.by_query = by_query
        self.readings = 0

    def catch_up(self):
        pass

    def list_columns(self):
        return list(self.values)

    def read(self, columns):
        self.readings += 1
        return iter([Text(each, SEPARATOR.join(map(encode, self.values[each]))) for each in columns])

    def run_query(self, query):
        return map(encode, self.by_query)
