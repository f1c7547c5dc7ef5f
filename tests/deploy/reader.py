"""A reader who follows a guide on two machines, and the database server that such a guide takes as given."""

import re
import textwrap
import time

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import COMMAND
from tests.deploy.terminal import pattern_of

LOOK_PERIOD_S = 0.5
CERTIFICATE = """
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=servers -keyout private.key -out public.crt \
    -addext subjectAltName=DNS:db.example.com,DNS:s3.example.com
"""
DATABASE = """
install -o postgres -m 0600 /opt/private.key /etc/ssl/private/ssl-cert-snakeoil.key
cp /opt/public.crt /etc/ssl/certs/ssl-cert-snakeoil.pem
cd /etc/postgresql/*/main
printf "listen_addresses = '*'\\nport = 5432\\nssl = on\\n" >> postgresql.conf
echo 'hostssl all all samenet scram-sha-256' >> pg_hba.conf
pg_ctlcluster "$(ls /etc/postgresql)" main start
"""


def start_database(site, owners):
    """Each owner has a database of its name. Its password, like that of the role `cleaner`, is `NAME-w0rd`."""
    site.type(DATABASE, "db", "root")
    for role in (*owners, "cleaner"):
        site.type(f"psql -c \"CREATE ROLE {role} LOGIN PASSWORD '{role}-w0rd'\"", "db", "postgres")
    for owner in owners:
        site.type(f"createdb --owner {owner} --encoding UTF8 --template template0 {owner}", "db", "postgres")


class Reader:
    """Takes a page's blocks in their order, and compares the output with what they show."""

    page = ""
    examples = ()
    """The files from which the page quotes its code."""
    looks = re.compile("")
    """A reader repeats these while the work that they show is under way. Every other command gets one try."""

    def __init__(self, site, desk, n1):
        self.site, self.desk, self.n1 = site, desk, n1
        self._text = (ROOT / self.page).read_text(encoding="utf-8")
        self.unread = list(re.finditer(r"(?ms)^```(\w*)\n(.*?)^```", self._text))

    def read_up_to(self, heading):
        end = self._text.index(f"# {heading}\n")
        while self.unread and self.unread[0].start() < end:
            kind, text = self.unread.pop(0).groups()
            if kind == "console":
                self._type(text)
            elif kind == "toml":
                self._edit_grant(text)
            elif kind != "mermaid":
                self._find_in_example(text)

    def _type(self, block):
        comment, *parts = COMMAND.split(block)
        shell = {"": self.desk, "# on n1\n": self.n1}[comment]
        for command, shown in zip(parts[::3], (each.strip() for each in parts[2::3]), strict=True):
            deadline_s = time.monotonic() + 60
            while not pattern_of(shown).search(output := shell.type(command, shown)):
                assert self.looks.fullmatch(command), output
                assert time.monotonic() < deadline_s, output
                time.sleep(LOOK_PERIOD_S)
            assert not re.search(r"Traceback|Error:|needs a restart", output), output

    def _find_in_example(self, code):
        sources = "".join((ROOT / each).read_text() for each in self.examples)
        assert any(textwrap.indent(code, width * " ") in sources for width in (0, 2, 8)), code

    def _edit_grant(self, line):
        (file,) = self.site.desk.glob("**/production/grants.toml")
        (old,) = re.findall(r"(?ms)^\[app\]$.*?^(cleanups = .*?\n)", file.read_text())
        assert line.startswith(old.removesuffix("]\n")), "the page only adds to what `init` writes"
        file.write_text(file.read_text().replace(old, line))
