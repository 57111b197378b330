"""Ranks with different versions of decent-opt stop at the configuration handshake."""

from types import SimpleNamespace

import pytest
import torch.distributed as dist

from decent_opt import Disagreement, __version__
from decent_opt.communication import agreement
from tests.integrations.launcher.handshake import check_as_rank_0_of_2


@pytest.mark.parametrize(("sent", "version"), [({}, "0.1.0"), ({"the version of decent-opt": "9.0.0"}, "9.0.0")])
def test_other_version_is_reported_before_other_differences(sent: dict[str, str], version: str) -> None:
    transport = SimpleNamespace(rank=0, gather=lambda own: [own, (None, {"period": "4", **sent})])
    message = f"version of decent-opt .* {__version__} on rank 0 and {version} on rank 1$"
    with pytest.raises(Disagreement, match=message), agreement(transport, ". Unrelated advice.") as fingerprint:
        fingerprint["period"] = "8"


@pytest.mark.parametrize(("suffix", "version"), [("", "0.4.0 or earlier"), (" of decent-opt 9.0.0", "9.0.0")])
def test_launcher_rejects_another_version_before_any_collective(suffix: str, version: str) -> None:
    theirs = f"the quantized all-reduce{suffix}"
    store = dist.HashStore()
    store.set("decent_opt/launcher/1", f"{theirs}\n{{}}")
    with pytest.raises(Disagreement, match=f"version of decent-opt, got {__version__} on rank 0 and {version} on"):
        check_as_rank_0_of_2(store, "gloo")
    assert store.get("decent_opt/launcher/0").decode().splitlines()[0] != theirs  # So 0.4.0 raises too.
