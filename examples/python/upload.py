"""Writes two files. It keeps one, and the cluster deletes the other, even if this program is killed.

Run it beside `garbagetruck up`, or set GARBAGETRUCK_ENDPOINTS. See docs/manual/temporary.md.
"""

import garbagetruck

with garbagetruck.temp_file(suffix=".txt") as upload:
    upload.path.write_text("permanent\n")
    upload.keep()
print(f"{upload} stays")

with garbagetruck.temp_file(suffix=".txt") as draft:
    draft.path.write_text("temporary\n")
print(f"{draft} goes after its grace")
