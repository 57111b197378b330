"""Ranks with different versions of decent-opt stop at the configuration handshake."""

from types import SimpleNamespace

import pytest

from decent_opt import Disagreement, __version__
from decent_opt.communication import agreement


@pytest.mark.parametrize(("sent", "version"), [({}, "0.1.0"), ({"the version of decent-opt": "9.0.0"}, "9.0.0")])
def test_other_version_is_reported_before_other_differences(sent: dict[str, str], version: str) -> None:
    transport = SimpleNamespace(rank=0, gather=lambda own: [own, (None, {"period": "4", **sent})])
    message = f"version of decent-opt .* {__version__} on rank 0 and {version} on rank 1$"
    with pytest.raises(Disagreement, match=message), agreement(transport, ". Unrelated advice.") as fingerprint:
        fingerprint["period"] = "8"
