"""Islands without `DECENT_OPT_SECRET` share a generated secret that only their user can read."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from decent_opt import ConfigError
from decent_opt.islands.connections import ask_status
from decent_opt.islands.link import Link, Refused, handshake
from decent_opt.islands.listener import Listener, open_link, read_address
from decent_opt.islands.secret import SECRET, read_secret, secret_file


@pytest.fixture(autouse=True)
def _new_user(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv(SECRET, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


def test_islands_that_start_together_generate_one_private_secret(caplog: pytest.LogCaptureFixture) -> None:
    with ThreadPoolExecutor(8) as threads:
        (secret,) = set(threads.map(lambda _: read_secret(), range(8)))
    assert len(secret) == 64
    assert secret_file().stat().st_mode & 0o777 == 0o600
    assert list(secret_file().parent.iterdir()) == [secret_file()]
    assert caplog.text.count(f"Generated a secret in {secret_file()}") == 1
    assert secret.decode() not in caplog.text


def test_asking_for_the_status_generates_no_secret(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(ConfigError, match=f"{SECRET} must be set"):
        ask_status(f"127.0.0.1:{server.getsockname()[1]}")
    assert not list(tmp_path.iterdir())


def test_only_those_who_know_the_generated_secret_connect(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with closing(Listener("127.0.0.1", 0, Link.close)) as listener:
        open_link(listener.address).close()
        with socket.create_connection(read_address(listener.address), 30) as connection, pytest.raises(Refused):
            handshake(connection, b"", calls=True)
        text = secret_file().read_text("ascii")
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "another user"))
        with pytest.raises(ConfigError, match="different secret"):
            open_link(listener.address)
        monkeypatch.setenv(SECRET, text)
        open_link(listener.address).close()


def test_a_file_that_is_weak_or_open_to_others_is_rejected() -> None:
    read_secret()
    secret_file().chmod(0o644)
    with pytest.raises(ConfigError, match="closed to other users"):
        read_secret()
    secret_file().chmod(0o600)
    secret_file().write_text("", "ascii")
    with pytest.raises(ConfigError, match="at least 32 random characters, got 0"):
        read_secret()


def test_the_variable_is_needed_where_no_file_can_be_kept(tmp_path: Path) -> None:
    (tmp_path / "decent_opt").touch()
    with pytest.raises(ConfigError, match=f"{SECRET} must be set"):
        read_secret()
