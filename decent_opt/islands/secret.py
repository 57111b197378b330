"""The secret with which islands authenticate each other: the one in the environment, or else one that is generated."""

from __future__ import annotations

import logging
import os
import secrets
import tempfile
from contextlib import suppress
from pathlib import Path

from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)

SECRET = "DECENT_OPT_SECRET"  # an environment variable, because other users can see command-line arguments
_MIN_LENGTH = 32
# Of the 29 sequences of four characters in the shortest secret, this many must differ. Random ones hardly ever repeat.
_MIN_SEQUENCES = 20
_HOW = "Generate one with `openssl rand -hex 32`."


def read_secret(may_generate: bool = True) -> bytes:
    """Return the secret. If the variable is not set, all of this user's islands on a machine share `secret_file`.

    Raises:
        ConfigError: If the secret is weak, or its file is missing, cannot be created or is not private.
    """
    if text := os.environ.get(SECRET, "").strip():
        return _require_strong(os.fsencode(text), SECRET)
    try:
        file = secret_file()
        if not file.exists():
            if not may_generate:
                raise ConfigError(f"{SECRET} must be set to the run's secret, because {file} does not exist.")
            _generate(file)
        status, secret = file.stat(), file.read_bytes().strip()
    except (OSError, RuntimeError) as error:  # The latter means that there is no home folder.
        raise ConfigError(f"{SECRET} must be set, because a generated secret cannot be kept: {error}. {_HOW}") from None
    if status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise ConfigError(f"{file} must be yours and closed to other users. Delete it to get a new secret.")
    return _require_strong(secret, str(file))


def secret_file() -> Path:
    """Return the file of the generated secret."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "decent_opt" / "secret"


def _generate(file: Path) -> None:
    """Create the file at once and only for this user. Of several islands that start together, the first one wins."""
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", encoding="ascii", dir=file.parent) as draft:
        print(secrets.token_hex(32), file=draft, flush=True)
        os.fsync(draft.fileno())
        with suppress(FileExistsError):
            os.link(draft.name, file)
            logger.warning("Generated a secret in %s. On other machines, set %s to its text.", file, SECRET)


def _require_strong(secret: bytes, source: str) -> bytes:
    """Return the secret unless it is short or repetitive. One recorded handshake lets anyone test guesses offline."""
    if len(secret) < _MIN_LENGTH:
        raise ConfigError(f"{source} must have at least {_MIN_LENGTH} random characters, got {len(secret)}. {_HOW}")
    if len({secret[start : start + 4] for start in range(len(secret) - 3)}) < _MIN_SEQUENCES:
        raise ConfigError(f"{source} must have at least {_MIN_LENGTH} random characters, got a repetition. {_HOW}")
    return secret
