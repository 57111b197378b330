"""Show the package's warnings like its other messages, in programs that do not configure `logging`."""

from __future__ import annotations

import logging

from decent_opt._debug import own_rank

_PREFIX = "decent-opt"


class _LastResort(logging.Handler):
    """Prints what Python's handler of last resort would, after the package's name."""

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if any(handler is not self for handler in logger.handlers):
                return
            logger = logger.parent if logger.propagate else None
        text = self.format(record)
        if logging.lastResort is not None:
            line = text if text.startswith(_PREFIX) else f"{_PREFIX}: {text}"
            logging.lastResort.handle(logging.makeLogRecord({"msg": line, "levelno": record.levelno}))


def name_package_in_warnings() -> None:
    """Install the handler. The package calls this once, on import."""
    logging.getLogger("decent_opt").addHandler(_LastResort(logging.WARNING))


def warn_for_job(logger: logging.Logger, message: str, *arguments: object) -> None:
    """Log a warning that is the same on every rank, only on rank 0."""
    if str(own_rank()) in ("0", "unknown"):
        logger.warning(message, *arguments, stacklevel=2)
