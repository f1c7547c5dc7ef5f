"""Puts the operator's names and texts into SQL, so that they stay names and texts."""

from garbagetruck.base.references import Column


def quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def quote_table(column: Column) -> str:
    """Return the name of a column's table, with its schema if one was declared."""
    table = quote_name(column.table)
    return f"{quote_name(column.schema)}.{table}" if column.schema else table


def quote_text(text: str) -> str:
    """Return a literal that means `text` whatever `standard_conforming_strings` is."""
    literal = "'" + text.replace("'", "''") + "'"
    return "E" + literal.replace("\\", "\\\\") if "\\" in text else literal


def quote_body(body: str, tag: str) -> str:
    """Put a body between dollar quotes that it does not contain."""
    while f"${tag}$" in body:
        tag += "_"
    return f"${tag}$\n{body}\n${tag}$"
