"""Passes the SDK's events to the logger `quorate`."""

from __future__ import annotations

import logging
from typing import Any

from ._native import Source

_logger = logging.getLogger("quorate")
_logger.addHandler(logging.NullHandler())


def forward(source: Source[Any]) -> None:
    """Logs the queued events of the source's connection, with the times at which they occurred."""
    for level, created, message in source.take_log():
        if _logger.isEnabledFor(level):
            record = _logger.makeRecord(_logger.name, level, __file__, 0, message, (), None)
            record.relativeCreated += (created - record.created) * 1000
            record.created, record.msecs = created, created % 1 * 1000 // 1
            _logger.handle(record)
