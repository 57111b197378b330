"""verl's actor worker trains under Ray on two ranks: plainly, compressed, and with its exports from the cache."""

from __future__ import annotations

import json

import pytest

from tests.programs.loopback import Output, run_driver
from tests.programs.two_hosts import HERE, TIMEOUT

pytestmark = [pytest.mark.long, pytest.mark.timeout(3 * TIMEOUT + 100)]
each_strategy = pytest.mark.parametrize("strategy", ["fsdp", "fsdp2"])

OPTIONS = {"host_size": 1, "micro_batches": 64}


def train(folders: pytest.TempPathFactory, name: str, options: dict[str, object] | None) -> Output:
    """Run the script with the overrides of docs/programs.md, or without any."""
    overrides = [
        "+ray_kwargs.ray_init.runtime_env.worker_process_setup_hook=decent_opt.enable",
        f"+ray_kwargs.ray_init.runtime_env.env_vars.DECENT_OPT_CONFIG='{json.dumps(options)}'",
    ]
    output = run_driver(folders.mktemp(name), [str(HERE / "verl_script.py"), *(overrides if options else [])])
    for strategy in ("fsdp", "fsdp2"):
        run = output.result[strategy]
        print(
            f"{name}, {strategy}: reward {run['rewards'][0]:.4f} -> {run['rewards'][-1]:.4f}, bits per parameter and "
            f"rollout: {run['training']:.1f} for training and {run['export']:.1f} for the export"
        )
    return output


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Output:
    return train(tmp_path_factory, "plain", None)


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Output:
    return train(tmp_path_factory, "ours", OPTIONS)


@pytest.fixture(scope="module")
def cached(tmp_path_factory: pytest.TempPathFactory) -> Output:
    return train(tmp_path_factory, "cached", OPTIONS | {"cached_export": ["model.norm.*"]})


@each_strategy
def test_the_cached_export_gives_the_same_inference_copies(cached: Output, ours: Output, strategy: str) -> None:
    expected = ours.result[strategy]
    run = cached.result[strategy]
    assert len(set(run["exports"])) == len(run["exports"])
    assert run["exports"] == expected["exports"]
    assert expected["export"] > 10 * run["export"]
    assert run["training"] < expected["training"]  # The export has sent the last step's differences.


@each_strategy
def test_training_matches_the_plain_run_with_fewer_bytes(ours: Output, plain: Output, strategy: str) -> None:
    expected = plain.result[strategy]
    run = ours.result[strategy]
    assert run["exports"][0] == expected["exports"][0]
    progress = expected["rewards"][-1] - expected["rewards"][0]
    assert progress > 0.003
    # Relative to the progress, because a run that learns nothing would be close to the reward itself.
    assert run["rewards"] == pytest.approx(expected["rewards"], abs=0.1 * progress)
    assert expected["training"] > 10 * run["training"]


def test_a_rollout_in_another_dtype_gets_the_export_of_verl(plain: Output, cached: Output) -> None:
    assert cached.result["float16"] == plain.result["float16"]
    (line,) = cached.having("ignoring cached_export")
    assert line.endswith("gathered in torch.bfloat16, and the inference engine's dtype is float16")


def test_the_report_advises_the_option_only_where_it_is_off(ours: Output, cached: Output) -> None:
    advised = json.dumps(OPTIONS | {"cached_export": True})
    assert ours.having(f"DECENT_OPT_CONFIG='{advised}' in Ray's env_vars takes them"), ours.lines
    assert not cached.having("to export the weights")
    assert cached.having("steps so far"), cached.lines
