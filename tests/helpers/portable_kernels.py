"""The C kernels as they are compiled for Arm."""

from unittest import mock

from decent_opt.native import build


def portable_library():
    """Without AVX2, vectors have four lanes. The package's cache keeps the library for other tests."""
    with mock.patch.object(build, "_instructions", return_value=()):
        return build.load()
