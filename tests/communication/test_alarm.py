"""Calls that are made if a block takes too long."""

import threading
import time
from unittest import mock

from decent_opt.communication.watchdog import alarm


def test_a_short_limit_is_kept_beside_a_long_one_and_a_call_that_waits():
    rung, never, end = threading.Event(), threading.Event(), threading.Event()
    with alarm(1e9, never.set), alarm(0, end.wait), alarm(0.05, rung.set):
        assert rung.wait(20) and not never.is_set()
    end.set()


def test_a_block_that_ends_in_time_makes_no_call_and_a_later_one_does():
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
