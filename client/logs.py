"""The client's loggers. Their messages are printable, whatever the names and errors in them hold."""

import logging

from garbagetruck.base.printing import printable


def logger_of(module: str) -> logging.Logger:
    logger = logging.getLogger(module)
    logger.addFilter(_escape)  # a parent's filter would not see its children's records
    return logger


def _escape(record: logging.LogRecord) -> bool:
    if not (message := record.getMessage()).isprintable():
        record.msg, record.args = printable(message), ()
    return True
