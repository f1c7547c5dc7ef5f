"""Flask."""

from flask import Flask

from tests.hosts.apps import jobs

application = Flask(__name__)


@application.get("/<order>")
def serve(order):
    if order.endswith("stream"):
        return jobs.stream(jobs.Entry(order))
    jobs.run(order)
    return ""


jobs.prepare()
