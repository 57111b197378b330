"""Training scripts that run with any driver of `engines.py`, and their comparison with the plain engine."""

from contextlib import contextmanager
from itertools import pairwise
from unittest import mock

import torch.distributed as dist

from decent_opt.allreduce.sharded import fast_path
from decent_opt.communication import DistributedTransport
from decent_opt.exchange.attachment import attachment_of
from tests.integrations.engines import launcher

# A letter is a micro-batch: "m" in the middle of a step, "l" the last one, and "s" a last one that skips a layer.
# "r" reads the gradients, "d" discards them, and a space steps. "(" pauses the attachment, and ")" resumes it.
TRAINING = "l ml "
WINDOWS = "mmlr lr mrmlr msr mdmlr "
PAUSES = "l (ml )l m(l m)ml m(m)s l( )m(s )l "

ROUNDING = 1e-4  # of float32 updates, if only the order of sums differs. One lost micro-batch would be over 0.1.

_plain_results = {}


@contextmanager
def launched(driver, **options):
    """Yield a new run under the launcher, and what it prints. Only its first step precedes the fast path."""
    if driver.micro_batches is not None:
        options["micro_batches"] = driver.micro_batches
    with launcher(host_size=driver.host_size, **options) as output, mock.patch.object(fast_path, "STRICT_STEPS", 1):
        yield driver.start(), output


@contextmanager
def sent_messages():
    """Yield a list that receives the size of each message that this rank sends through decent-opt."""
    sizes = []
    post = DistributedTransport.post

    def counting_post(transport, sends, *args, **kwargs):
        sizes.extend(message.nbytes for message in sends.values())
        return post(transport, sends, *args, **kwargs)

    with mock.patch.object(DistributedTransport, "post", counting_post):
        yield sizes


def play(run, script, batch=0):
    """Run a script, and return all that it observes. `batch` is the number of its first micro-batch."""
    seen = []
    for previous, action in pairwise(" " + script):
        if action in "mls":
            run.backward(batch, is_last=action != "m", optional=action != "s")
            batch += 1
        elif action == "r":
            with sent_messages() as sizes:
                seen.append(run.gradients())
            assert previous == "m" or not sizes, "gradients must be complete after the last micro-batch"
        elif action == "d":
            run.discard()
        elif action == " ":
            seen.append(run.step())
        elif action == "(":
            attachment_of(run.model).pause()
        else:
            attachment_of(run.model).resume()
    return seen


def plain(driver, script):
    """Return the first weights of the plain engine, and what a script observes, followed by its whole update."""
    key = repr(driver), script, dist.get_world_size()
    if key not in _plain_results:
        run = driver.start()
        start = run.weights()
        seen = play(run, script.replace("(", "").replace(")", ""))
        _plain_results[key] = start, [*seen, run.weights() - start]
    return _plain_results[key]


def assert_close(found, expected, tolerance=ROUNDING):
    for index, (ours, theirs) in enumerate(zip(found, expected, strict=True)):
        assert (ours - theirs).norm() <= tolerance * theirs.norm(), f"observation {index} of {len(found)}"


def matches_plain(rank, driver, script, tolerance=ROUNDING):
    """Check that a script observes with `lossless` what it does with the plain engine."""
    start, expected = plain(driver, script)
    with launched(driver, lossless=True) as (run, _), sent_messages() as sizes:
        assert_close([*play(run, script), run.weights() - start], expected, tolerance)
    assert sum(sizes) > 0


def pauses_and_resumes(rank, driver):
    """Check that `PAUSES` changes no result, and that decent-opt sends messages exactly while it is active."""
    start, expected = plain(driver, PAUSES)
    seen = []
    batch = 0
    is_paused = False
    with launched(driver, lossless=True) as (run, _):
        for position, action in enumerate(PAUSES):
            with sent_messages() as sizes:
                seen += play(run, action, batch)
            batch += action in "mls"
            if action in "()":
                is_paused = action == "("
                assert attachment_of(run.model).is_active != is_paused
            elif is_paused:
                assert not sizes, f"after {PAUSES[: position + 1]!r}"
            elif action == "l":
                assert sizes, f"after {PAUSES[: position + 1]!r}"
        assert_close([*seen, run.weights() - start], expected)
