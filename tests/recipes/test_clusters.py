"""The arguments that the Kubernetes manifest passes to torchrun. `tests/slurm/` runs the Slurm script."""

from __future__ import annotations

import yaml
from torch.distributed.run import get_args_parser

from decent_opt.recipes.support.catalogue import HERE
from tests.recipes.launching import read_flags


def test_kubernetes_starts_torchrun_in_each_pod() -> None:
    service, job = yaml.safe_load_all((HERE / "launch" / "kubernetes.yaml").read_text("utf-8"))
    pod = job["spec"]["template"]["spec"]
    (worker,) = pod["containers"]
    name = job["metadata"]["name"]
    assert service["metadata"]["name"] == pod["subdomain"]
    assert service["spec"]["selector"] == {"job-name": name}
    given = get_args_parser().parse_args([arg.replace("$(JOB_COMPLETION_INDEX)", "1") for arg in worker["args"]])
    assert (given.node_rank, given.master_addr) == (1, f"{name}-0.{pod['subdomain']}")
    assert int(given.nnodes) == job["spec"]["completions"] == job["spec"]["parallelism"]
    assert read_flags(given.training_script.removesuffix(".py"), given.training_script_args) is None
    variables = {variable["name"]: variable.get("value") for variable in worker["env"]}
    assert 30 < int(variables["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"]) < pod["terminationGracePeriodSeconds"]
