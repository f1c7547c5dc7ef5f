"""Celery. The variable CELERY_BROKER_URL names its Redis."""

from celery import Celery

from tests.hosts.apps import jobs

app = Celery()
app.task(name="run")(jobs.run)
jobs.prepare()
