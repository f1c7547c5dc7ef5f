"""Writes the text of the searched database: prose, HTML and JSON. It is the same in every run.

Every page links to files that have rows, so the text is full of names that are almost those that are searched for.
"""

import html
import json
import random
import unicodedata
from collections.abc import Iterator
from itertools import accumulate
from urllib.parse import quote

from garbagetruck.cli.bench.survey import uploads

MENTION_EVERY = 10
"""One of so many orphans is still mentioned."""
INVENTED_WORDS = 20_000
SENTENCES_MAX = 50_000
FOREIGN_EVERY = 5
"""One of so many sentences has a word and quotation marks that are not ASCII."""
COMMON_WORDS = ("the", "of", "and", "to", "a", "in", "is", "that", "for", "it", "with", "we", "don't", "Q&A", "20%")
SYLLABLES = [consonant + vowel for consonant in "bcdfghklmnprstvw" for vowel in ("a", "e", "i", "o", "u", "er", "in")]


def list_mentioned(files: int) -> range:
    return uploads.list_orphans(files)[::MENTION_EVERY]


class Author:
    """Writes the rows of a site that has this many files. Each of its tables mentions a third of `list_mentioned`."""

    def __init__(self, files: int) -> None:
        self._files = files
        self._random = random.Random(1)
        self._sentences = list(self._write_sentences(min(files, SENTENCES_MAX)))

    def write_comments(self, rows: int) -> Iterator[str]:
        """Yield prose. Its mentions are decomposed, as a name is that was copied on a Mac."""
        mentions = self._spread_mentions(rows, third=0)
        for row in range(rows):
            prose = self._write_paragraph()
            yield f"{prose} See {unicodedata.normalize('NFD', mentions[row])}" if row in mentions else prose

    def write_pages(self, rows: int) -> Iterator[str]:
        """Yield HTML. Its mentions are percent-encoded."""
        mentions = self._spread_mentions(rows, third=1)
        for row in range(rows):
            yield self._write_html(mentions.get(row) or self._choose_used_file(), paragraphs=10)

    def write_revisions(self, rows: int) -> Iterator[str]:
        """Yield JSON that has a further JSON document in a string, as Wagtail's does. Its mentions are in there."""
        mentions = self._spread_mentions(rows, third=2)
        for row in range(rows):
            blocks = [
                {"type": "text", "value": self._write_html(self._choose_used_file(), paragraphs=6)},
                {"type": "document", "value": mentions.get(row) or self._choose_used_file()},
            ]
            yield json.dumps({"pk": row, "title": self._random.choice(self._sentences), "body": json.dumps(blocks)})

    def _spread_mentions(self, rows: int, *, third: int) -> dict[int, str]:
        """Return the path that each of some rows mentions."""
        numbers = list_mentioned(self._files)[third::3]
        return dict(zip(self._random.sample(range(rows), len(numbers)), map(uploads.make_path, numbers), strict=True))

    def _choose_used_file(self) -> str:
        number = self._random.randrange(self._files)
        return uploads.make_path(number if uploads.has_row(number) else number + 1)

    def _write_html(self, path: str, *, paragraphs: int) -> str:
        parts = [f'<p class="body-text">{html.escape(self._write_paragraph())}</p>' for _ in range(paragraphs)]
        link = f'<a href="https://example.com/media/{quote(path)}?download=1&amp;v=2">Open&nbsp;the file</a>'
        parts.insert(self._random.randrange(paragraphs), link)
        return "\n".join(parts)

    def _write_paragraph(self) -> str:
        return " ".join(self._random.choices(self._sentences, k=self._random.randint(1, 6)))

    def _write_sentences(self, count: int) -> Iterator[str]:
        """Yield sentences whose words are as frequent as Zipf's law says."""
        pick = self._random
        invented = ("".join(pick.choices(SYLLABLES, k=pick.randint(1, 4))) for _ in range(INVENTED_WORDS))
        vocabulary = [*COMMON_WORDS, *uploads.WORDS, *invented]
        weights = list(accumulate(1 / rank for rank in range(1, len(vocabulary) + 1)))
        for number in range(count):
            words = pick.choices(vocabulary, cum_weights=weights, k=pick.randint(5, 18))
            if number % FOREIGN_EVERY == 0:
                words.insert(pick.randrange(len(words)), f"“{pick.choice(uploads.FOREIGN_WORDS)}”")
            yield f"{words[0].title()} {' '.join(words[1:])}."
