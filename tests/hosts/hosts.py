"""The table of host programs, and how each of them is started and given an order."""

import os
import select
import signal
import socket
import struct
import sys
from dataclasses import dataclass
from importlib import import_module

from redis import Redis

from tests.cluster_fixtures.ports import free_base_port
from tests.hosts.site import PATIENCE_S
from tests.programs import program
from tests.support.waiting import until

JOBS_PER_WORKER = 8
APPS = "tests.hosts.apps"


class Driver:
    """Runs a host at a site."""

    def __init__(self, host, site):
        self.host, self.site = host, site
        self.port = free_base_port(1) + 1

    def start(self, port=None):
        name, *arguments = self.host.command.format(port=self.port).split()
        self.process = self.site.start(sys.executable if name == "python" else program(name), *arguments, port=port)

    def submit(self, job):
        """Returns the order."""
        order = self.site.new_order(job)
        self.send(order)
        return order

    def until_ended(self, order, *endings):
        return self.site.until_ended(order, *endings)


class Web(Driver):
    def __init__(self, host, site):
        super().__init__(host, site)
        self._connections = {}

    def start(self):
        super().start(self.port)

    def send(self, order):
        """A worker that is recycled may close a connection that it has not read. Then the request is sent again."""
        while not self.site.ledger()[order]:
            connection = self.site.enter_context(socket.create_connection(("127.0.0.1", self.port)))
            connection.sendall(f"GET /{order} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n".encode())
            self._connections[order] = connection
            until(lambda: self.site.ledger()[order] or _is_closed(self._connections[order]), PATIENCE_S)

    def until_ended(self, order, *endings):
        with self._connections[order]:  # gunicorn waits for the reader to close
            return super().until_ended(order, *endings)

    def abort(self, order):
        """The reader leaves, and resets the connection."""
        self._connections[order].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._connections[order].close()


def _is_closed(connection):
    try:
        return bool(select.select([connection], [], [], 0)[0]) and not connection.recv(1, socket.MSG_PEEK)
    except ConnectionResetError:
        return True


class Queue(Driver):
    """Its orders go through a Redis of its own."""

    time_limit_signal = None

    def __init__(self, host, site):
        super().__init__(host, site)
        site.start(program("redis-server"), "--bind", "127.0.0.1", "--port", str(self.port), port=self.port)
        self.url = site.variables["REDIS_URL"] = site.variables["CELERY_BROKER_URL"] = f"redis://127.0.0.1:{self.port}"
        self.redis = site.enter_context(Redis.from_url(self.url))

    def send(self, order):
        self.redis.rpush("orders", order)

    def abort(self, order):
        """The job's time is up."""
        os.kill(self.site.ledger()[order]["pid"], self.time_limit_signal)


class Celery(Queue):
    time_limit_signal = signal.SIGUSR1

    def __init__(self, host, site):
        super().__init__(host, site)
        self.app = site.enter_context(import_module("celery").Celery(broker=self.url, set_as_current=False))

    def send(self, order):
        self.app.send_task("run", [order])


class Rq(Queue):
    time_limit_signal = signal.SIGALRM

    def send(self, order):
        import_module("rq").Queue(connection=self.redis).enqueue(f"{APPS}.jobs.run", order)


@dataclass(frozen=True)
class Host:
    driver: type[Driver]
    command: str
    aborts: tuple[str, ...] = ()
    """The jobs that it can abort."""
    block_at_import: bool = False
    is_one_process: bool = False
    """Then it recycles nothing, and the test starts it again after a kill."""
    forks_for_each_job: bool = False
    """Then no worker outlives its job."""

    def started_at(self, site):
        if self.block_at_import:
            site.variables["BLOCK_AT_IMPORT"] = "1"
        driver = self.driver(self, site)
        driver.start()
        return driver


def uvicorn(application, *aborts):
    # By default uvicorn kills a worker whose GIL is held for five seconds. It may wait as long for one that has ended.
    flags = f"--workers 2 --limit-max-requests {JOBS_PER_WORKER} --timeout-worker-healthcheck 20"
    return Host(Web, f"uvicorn {APPS}.{application} --host 127.0.0.1 --port {{port}} {flags}", aborts)


def gunicorn(app, flags="", aborts=("stream",)):
    flags += f" --workers 2 --max-requests {JOBS_PER_WORKER} --timeout 120 --graceful-timeout 120 --no-control-socket"
    command = f"gunicorn {APPS}.{app}_app --bind 127.0.0.1:{{port}} {flags}"
    return Host(Web, command, aborts, block_at_import="--preload" in flags)


def uwsgi(app, flags="", *, block_at_import=True):
    flags += f" --master --processes 2 --max-requests {JOBS_PER_WORKER} --min-worker-lifetime 0"
    flags += f" --need-app --virtualenv {sys.prefix}"
    command = f"uwsgi --module {APPS}.{app}_app --http-socket 127.0.0.1:{{port}} {flags}"
    return Host(Web, command, ("stream",), block_at_import)


def celery(pool, flags="--concurrency 4", **traits):
    flags += " --without-mingle --without-gossip --without-heartbeat --prefetch-multiplier 1"
    return Host(Celery, f"celery --app {APPS}.celery_app worker --pool {pool} {flags}", **traits)


def pool(method):
    return Host(Queue, f"python -m {APPS}.pool {method} {JOBS_PER_WORKER}", block_at_import=True)


def _for_each_wsgi_app(rows):
    return {f"{app}-{name}": row for app in ("flask", "django") for name, row in rows(app).items()}


WORKING = {
    "fastapi-uvicorn": uvicorn("fastapi_app:application", "stream", "stream_async"),
    "fastapi-gunicorn": gunicorn("fastapi", "--preload -k uvicorn.workers.UvicornWorker", ("stream", "stream_async")),
    # Under ASGI, Django reads a plain generator to its end before it sends anything.
    "django-uvicorn": uvicorn("django_app:asgi", "stream_async"),
    **_for_each_wsgi_app(
        lambda app: {
            "gunicorn-sync": gunicorn(app),
            "gunicorn-threads": gunicorn(app, "--threads 4"),
            "gunicorn-preload": gunicorn(app, "--preload"),
            "uwsgi": uwsgi(app, block_at_import=False),
            "uwsgi-threads": uwsgi(app, "--threads 4", block_at_import=False),
            "uwsgi-lazy-apps": uwsgi(app, "--lazy-apps"),
            "uwsgi-fork-hooks": uwsgi(app, "--py-call-uwsgi-fork-hooks"),
        }
    ),
    "celery-prefork": celery(
        "prefork", f"--concurrency 2 --max-tasks-per-child {JOBS_PER_WORKER}", aborts=("wait",), block_at_import=True
    ),
    "celery-threads": celery("threads", is_one_process=True),
    "rq": Host(
        Rq,
        f"rq worker-pool --num-workers 2 --config {APPS}.rq_settings",
        aborts=("wait",),
        block_at_import=True,
        forks_for_each_job=True,
    ),
    **{f"multiprocessing-{method}": pool(method) for method in ("fork", "spawn", "forkserver")},
}

REFUSED = {
    **_for_each_wsgi_app(
        lambda app: {
            "gunicorn-gevent": (gunicorn(app, "-k gevent"), "gevent", f"{app}-gunicorn-threads"),
            "gunicorn-gevent-preload": (gunicorn(app, "-k gevent --preload"), "gevent", f"{app}-gunicorn-threads"),
            "uwsgi-block-at-import": (uwsgi(app), "uWSGI", f"{app}-uwsgi-lazy-apps"),
        }
    ),
    "celery-gevent": (celery("gevent"), "gevent", "celery-threads"),
    "celery-eventlet": (celery("eventlet"), "eventlet", "celery-threads"),
}
"""With the cause that the error must name, and the working host that follows its advice."""
