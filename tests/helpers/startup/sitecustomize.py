"""Collect garbage less often in the commands that tests start, which spend most of their time on imports."""

import gc

gc.set_threshold(200_000)
