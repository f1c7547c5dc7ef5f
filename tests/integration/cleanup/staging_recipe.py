"""The recipe for a staging table, as the page of the `sql` handler prints it."""

import re
import tomllib

from tests.integration.cleanup.manual import ROOT, blocks

PAGE = ROOT / "docs/reference/handlers/sql.md"
SCHEMA, _ = blocks(PAGE, "sql")
FIRST_EXAMPLE, HANDLER, _ = blocks(PAGE, "toml")
(ACQUIRE,) = re.findall(r"\$ (garbagetruck lease acquire imports/.*)", PAGE.read_text())
(WITHOUT_PARENT,) = re.findall(r"(?s)```\n(observe = .*?)```", PAGE.read_text())
STATEMENT = tomllib.loads(HANDLER)["handlers"]["staging"]["statements"]["job"]
