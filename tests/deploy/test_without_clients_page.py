"""The page on production without clients works as printed, under a real systemd, for an application of the user bob."""

from contextlib import closing

import pytest

from tests.deploy.machines import Machines
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

PAGE = "docs/manual/without-clients.md"
CHECK = "config check --config /etc/garbagetruck/node.toml"
SHORT_WINDOW = """echo 'undo_window = "4s"' | sudo tee -a /etc/garbagetruck/node.toml"""


class Shop:
    """The application. It has the usual umask, and knows nothing of the node."""

    def __init__(self, site):
        self.site = site
        site.boot("desk")
        site.type("sudo systemctl start postgresql && sudo install -d -o bob -g bob /srv/media")
        site.type("sudo -u postgres psql -c 'CREATE ROLE bob LOGIN' -c 'CREATE DATABASE shop OWNER bob'")
        self.sql("CREATE TABLE photos (path text)")

    def run(self, command):
        return self.site.type(command, user="bob")

    def sql(self, statement):
        self.run(f'psql shop -c "{statement}"')

    def upload(self, folder):
        path = f"{folder}/a-picture-with-a-long-name-from-{folder}.jpg"
        self.run(f"umask 022; mkdir /srv/media/{folder}; echo a picture > /srv/media/{path}")
        self.sql(f"INSERT INTO photos VALUES ('{path}')")
        return path

    def has(self, path):
        return self.site.path("desk", f"/srv/media/{path}").exists()

    def until_told(self, words, command="status", user="root"):
        until(lambda: words in self.site.type(f"sudo -u {user} garbagetruck {command} || true"), 90, period_s=1)

    def delete(self, path):
        self.until_told("photos.path", f"resource explain /srv/media/{path}")
        self.sql(f"DELETE FROM photos WHERE path = '{path}'")
        until(lambda: not self.has(path), 90)

    def restore(self, path):
        self.sql(f"INSERT INTO photos VALUES ('{path}')")
        until(lambda: self.has(path), 90)
        assert self.run(f"cat /srv/media/{path}") == "a picture\n"


@pytest.fixture
def shop(machine_root, tmp_path):
    with closing(Machines(machine_root, tmp_path, shared=())) as site:
        yield Shop(site)


def set_up(site):
    """Follow the page, but with a short undo window, and without waiting for the grace."""
    site.follow("Install", page=PAGE)
    site.follow("Give the node its rights", page=PAGE)
    site.follow("Start the node", page=PAGE, part=slice(1))
    site.type(SHORT_WINDOW)
    site.follow("Start the node", page=PAGE, part=slice(1, None))
    site.type("sudo garbagetruck namespace set default --grace-min 0s --yes")


def test_i19_files_follow_their_rows_also_after_the_loss_of_the_nodes_disk(shop):
    site = shop.site
    before, staying = shop.upload("before"), shop.upload("staying")
    set_up(site)
    shop.delete(before)
    shop.delete(later := shop.upload("later"))
    shop.restore(later)
    assert "healthy" in site.follow("Watch it", page=PAGE)
    assert before in site.type("sudo garbagetruck cleanup history -o json")
    for command in ("garbagetruck status", "ls /srv/media/.garbagetruck-trash", "cat /etc/garbagetruck/app.dsn"):
        site.refusal(command, user="bob")

    site.type("sudo systemctl stop garbagetruck && sudo find /var/lib/garbagetruck -mindepth 1 -delete")
    site.type("sudo sed -i s/production/production-2/ /etc/garbagetruck/node.toml")
    shop.until_told("a node would start", CHECK, "garbagetruck")  # the root counts as in use for ten more seconds
    site.follow("Start the node", page=PAGE, part=slice(1, None))
    site.type("sudo garbagetruck namespace set default --grace-min 0s --yes")
    shop.until_told("handler accept")
    site.follow("If another cluster has had the place", page=PAGE)
    shop.delete(later)
    assert shop.has(staying)

    site.type("sudo systemctl stop postgresql")
    until(lambda: "fails" in site.type("sudo garbagetruck status --strict || echo it fails"), 90, period_s=1)
    assert site.unread(PAGE) == set()


def test_node_takes_the_place_over_from_a_trial(shop):
    site = shop.site
    first, second = shop.upload("first"), shop.upload("second")
    shop.run("""
        export DATABASE_URL='postgresql://bob@/shop?host=/run/postgresql'
        garbagetruck scan --folder /srv/media --database "$DATABASE_URL" --declare handlers.toml
        echo 'undo_window = "4s"' >> handlers.toml
        garbagetruck up --nodes 1 --handlers handlers.toml > up.log 2>&1 &
        echo $! > up.pid
    """)
    site.type("sudo ln -s /opt/garbagetruck/bin/garbagetruck /usr/local/bin")
    shop.delete(first)
    shop.run("kill $(cat up.pid); while kill -0 $(cat up.pid); do sleep 1; done")

    set_up(site)
    shop.until_told("handler accept")
    site.follow("If another cluster has had the place", page=PAGE)
    shop.delete(second)
    site.follow("Watch it", page=PAGE)
