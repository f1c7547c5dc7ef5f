"""The client's loggers. Their messages are printable, whatever the names and errors in them hold."""

import logging

from garbagetruck.base.printing import printable


def logger_of(name: str) -> logging.Logger:
    """Applications configure loggers by name, so a name stays when its module moves."""
    logger = logging.getLogger(f"garbagetruck.client.{name}")
    logger.addFilter(_escape)  # a parent's filter would not see its children's records
    return logger


def _escape(record: logging.LogRecord) -> bool:
    if not (message := record.getMessage()).isprintable():
        record.msg, record.args = printable(message), ()
    return True
