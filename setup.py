"""Build in a temporary folder. All other packaging configuration is in pyproject.toml.

By default setuptools reuses build/ and copies everything in it into the wheel, including modules that have been moved
or deleted since the previous build.
"""

from tempfile import TemporaryDirectory

from setuptools import setup

with TemporaryDirectory() as build_base:
    setup(options={"build": {"build_base": build_base}})
