"""Only the table of object stores and a store's own handler decide by its spelling, and both tables agree."""

import ast
import json
import re
import subprocess
from pathlib import Path

import pytest

from garbagetruck.base.object_stores import OBJECT_STORES, advise_on_url, parse_object_url
from tests.architecture.checkout import PRODUCT_FOLDERS, ROOT, handwritten_modules, syntax_of
from tests.programs import program

TABLE = Path("garbagetruck/base/object_stores.py")
NODE_TABLE = Path("client/node/object_stores.js")
MAY_NAME_A_ROW = {
    "garbagetruck/base/roots.py": "it keeps two offered names",
    "chaos/simulator/programs/stores.py": "the simulated store poses as one of them",
    "cli/scan/declaring_stores.py": "it writes each store's handler, whose options differ",
    "cli/bench": "a benchmark starts the server of a certain store",
}

SCHEMES = "|".join(each.scheme for each in OBJECT_STORES)
SPELLING = re.compile(rf"(?<![\w-])(?:{SCHEMES}):(?:/|$)")
SENTENCE = re.compile(r"[A-Za-z]{2,},? [A-Za-z]+")
"""Two words show that a text is for people, and so may have a URL as an example."""
ROW_NAMES = {each.kind.upper() for each in OBJECT_STORES}
TEXTS = [
    "s3://b/k",
    "az://c/a/b/",
    "az://c",
    "az://",
    "s3://b//k",
    "az:/c/k",
    "s3:/b",
    "/az://c",
    "AZ://c/k",
    "ftp://b/k",
    "gs://b/k",
    "s3a://b",
    "https://b.s3.amazonaws.com/k",
    "https://storage.googleapis.com/b/k",
    "https://a.b/k",
    "abfss://c@a.dfs.core.windows.net/k",
    "wasb://c",
    "HTTPS://a.blob.core.windows.net/c/k",
    "az://a.b/c/k",
    "az://c/a.b",
]


def is_exempt(path):
    own = [Path("cluster/handlers", each.kind) for each in OBJECT_STORES]
    return path == TABLE or any(path.is_relative_to(each) for each in (*own, *MAY_NAME_A_ROW))


def spellings_in_python(syntax):
    """The texts and imported names with which a module could tell one store from another."""
    docstrings = {node.value for node in ast.walk(syntax) if isinstance(node, ast.Expr)}
    for node in ast.walk(syntax):
        match node:
            case ast.Constant(value=str(text)) if node not in docstrings:
                if SPELLING.search(text) and not SENTENCE.search(text):
                    yield text
            case ast.ImportFrom(module="garbagetruck.base.object_stores" | "garbagetruck.base.roots", names=names):
                yield from (each.name for each in names if each.name in ROW_NAMES)
            case ast.Attribute(attr=name, value=ast.Name(id="object_stores" | "roots")) if name in ROW_NAMES:
                yield name


def spellings_in_javascript(source):
    """The strings and regular expressions with which a script could tell one store from another."""
    code = re.sub(r"(?s)/\*.*?\*/|(?<![:\\/])//[^\n]*", "", source).replace("\\/", "/")
    texts = re.findall(r'"[^"\n]*"|`[^`\n]*`|\'[^\'\n]*\'|/\^?\w+:/+', code)
    return [each for each in texts if SPELLING.search(each.strip("\"`'")) and not SENTENCE.search(each)]


def test_no_python_module_decides_by_a_spelling():
    sources = [each for each in handwritten_modules() if each.parts[0] in (*PRODUCT_FOLDERS, "garbagetruck")]
    found = {str(each): [*spellings_in_python(syntax_of(each))] for each in sources if not is_exempt(each)}
    assert {name: texts for name, texts in found.items() if texts} == {}


def test_no_script_decides_by_a_spelling():
    scripts = set((ROOT / NODE_TABLE).parent.glob("*.js")) - {ROOT / NODE_TABLE}
    found = {each.name: spellings_in_javascript(each.read_text()) for each in scripts}
    assert "places.js" in found
    assert {name: texts for name, texts in found.items() if texts} == {}


@pytest.mark.parametrize(
    "source",
    [
        'url.startswith("s3://")',
        'target.startswith("az:")',
        'url = f"az://{container}"',
        're.compile(r"(?:.*/)?(s3://.*)")',
        "from garbagetruck.base.object_stores import S3",
        "object_stores.AZURE",
    ],
)
def test_decision_in_python_is_found(source):
    assert [*spellings_in_python(ast.parse(source))]


@pytest.mark.parametrize("source", ['url.startsWith("s3://")', "`az://${name}`", r"/^az:\/\//.test(url)", "is('s3:')"])
def test_decision_in_javascript_is_found(source):
    assert spellings_in_javascript(source)


@pytest.mark.parametrize("store", OBJECT_STORES, ids=lambda store: store.kind)
def test_each_row_has_a_handler(store):
    assert (ROOT / "cluster/handlers" / store.kind / "__init__.py").is_file()


def test_both_tables_agree():
    script = """
        const table = require(process.argv[1]);
        const texts = JSON.parse(process.argv[2]);
        const toRow = (each) => [each.scheme, each.bucketWord, each.rootId, each.foreignUrls?.source];
        const rows = table.OBJECT_STORES.map(toRow);
        const parts = texts.map(table.parseObjectUrl).map((url) => url && [url.root, url.bucket, url.key]);
        console.log(JSON.stringify({ rows, parts, advice: texts.map(table.adviseOnUrl) }));
    """
    said = json.loads(subprocess.check_output([program("node"), "-e", script, ROOT / NODE_TABLE, json.dumps(TEXTS)]))
    assert [[*row, pattern and pattern.replace("\\/", "/")] for *row, pattern in said["rows"]] == [
        [each.scheme, each.bucket_word, each.root_id, f"^({each.foreign_urls})" if each.foreign_urls else None]
        for each in OBJECT_STORES
    ]
    assert said["parts"] == [url and [url.root, url.bucket, url.key] for url in map(parse_object_url, TEXTS)]
    assert said["advice"] == [*map(advise_on_url, TEXTS)]
