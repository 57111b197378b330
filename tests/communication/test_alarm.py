"""Callbacks that fire when a block exceeds its timeout."""

import threading
import time
from unittest import mock

from decent_opt.communication.watchdog import alarm


def test_short_timeout_fires_beside_long_one_and_blocked_callback():
    rung, never, end = threading.Event(), threading.Event(), threading.Event()
    with alarm(1e9, never.set), alarm(0, end.wait), alarm(0.05, rung.set):
        assert rung.wait(20) and not never.is_set()
    end.set()


def test_callback_fires_only_on_timeout():
    early, late = threading.Event(), threading.Event()
    with alarm(0.5, early.set):
        pass
    time.sleep(0.7)
    with alarm(0.01, late.set):
        assert late.wait(20) and not early.is_set()


def test_blocks_share_a_thread():
    with alarm(60, print), mock.patch.object(threading, "Thread") as thread:
        for _ in range(100):
            with alarm(60, print):
                pass
    assert not thread.called
