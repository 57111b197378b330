"""`export_weights` and TRL's export on two hosts of two ranks, compared with the frameworks' own exports."""

from contextlib import nullcontext
from importlib.metadata import version
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

from decent_opt.errors import ConfigError
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations.fsdp import export_weights
from tests.integrations.engines import launcher
from tests.integrations.fsdp.exported_model import KEPT, Model, build, check_export, train

ENGINES = ["fsdp2", "fsdp1", "fsdp1 with flat parameters"]


def export_in_every_state(rank, engine, is_launched):
    with launcher() if is_launched else nullcontext():
        model = build(engine)
        with torch.inference_mode():  # as the first use of the model
            list(export_weights(model))
        check_export(model)
        train(model)
        check_export(model, KEPT)

        shards = [getattr(p, "_local_tensor", p.data) for p in model.parameters()]
        with torch.no_grad():
            model(torch.arange(11))  # This leaves the root gathered.
            for shard in shards:
                shard.mul_(1.5)
        check_export(model)
        if is_launched:
            attachment_of(model).pause()
            train(model)
            check_export(model, KEPT)
            attachment_of(model).resume()
        train(model)
        check_export(model)


@pytest.mark.parametrize("is_launched", [False, True])
@pytest.mark.parametrize("engine", [*ENGINES, "fsdp1 unsharded"])
def test_the_export_is_the_rounded_state_dict(ranks, engine, is_launched):
    ranks.run(export_in_every_state, 4, (engine, is_launched))


def export_with_float32_vectors(rank):
    torch.manual_seed(0)
    with launcher():
        policy = fsdp.MixedPrecisionPolicy(
            torch.bfloat16, param_dtype_override_fn=lambda p: p.dtype if p.ndim == 1 else None
        )
        model = nn.Sequential(nn.Linear(127, 255, bias=False), nn.LayerNorm(255))
        fsdp.fully_shard(model, mesh=init_device_mesh("cpu", (4,)), mp_policy=policy)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
        for _ in range(2):
            model(torch.ones(2, 127)).exp().mean().backward()
            optimizer.step()
            masters = {name: value.full_tensor() for name, value in model.state_dict().items()}
            expected = masters | {"0.weight": masters["0.weight"].bfloat16()}
            torch.testing.assert_close(dict(export_weights(model)), expected, rtol=0, atol=0)
        assert attachment_of(model).sharded.active


def test_each_weight_is_exported_in_its_own_dtype(ranks):
    if not hasattr(fsdp.MixedPrecisionPolicy(), "param_dtype_override_fn"):
        pytest.skip("needs a newer torch")
    ranks.run(export_with_float32_vectors, 4)


def bytes_of_exports(rank, engine):
    with launcher():
        model = build(engine)
        train(model)
        weights = attachment_of(model).sharded.active[0].weights
        sent = [weights.sent_bytes]
        for _ in range(2):
            list(export_weights(model))
            sent.append(weights.sent_bytes)
    return sent


@pytest.mark.parametrize("engine", ENGINES[:2])
def test_only_changes_cross_the_network(ranks, engine):
    for filled, changed, unchanged in ranks.run(bytes_of_exports, 4, (engine,)):
        assert 0 < changed - filled < filled / 2
        assert unchanged == changed


def export_with_bad_patterns(rank):
    model = build("fsdp2")
    with pytest.raises(ConfigError, match=r"keep_float32 must have only patterns that match .* got '\*\.gate'"):
        export_weights(model, ["*.gate"])
    with pytest.raises(ConfigError, match=r"keep_float32 must be a list of name patterns, got 'head\.\*'"):
        export_weights(model, "head.*")
    for engine in ENGINES[1:]:
        with pytest.raises(ConfigError, match="model must be the outermost FullyShardedDataParallel"):
            export_weights(build(engine).module)


def test_bad_arguments_raise_at_the_call(ranks):
    ranks.run(export_with_bad_patterns, 4)
    with pytest.raises(ConfigError, match="model must be sharded by fully_shard or FullyShardedDataParallel, got"):
        export_weights(Model())


def trl_export(model, engine, dtype=torch.bfloat16, quantization=None):
    """Return what TRL would send to a colocated vLLM with these settings."""
    from trl.generation.vllm_generation import VLLMGeneration

    generation = object.__new__(VLLMGeneration)  # The constructor starts vLLM.
    generation.model = model
    generation.accelerator = SimpleNamespace(device="cpu")
    generation._dist = SimpleNamespace(is_fsdp=True, fsdp_version=int(engine[4]))
    settings = SimpleNamespace(dtype=dtype, quantization=quantization)
    generation.llm = SimpleNamespace(llm_engine=SimpleNamespace(model_config=settings))
    # TRL 1.14 exports FSDP2's state dict, so it fails on a persistent buffer, and sends a tied weight twice.
    exports_state_dict = engine == "fsdp2" and version("trl").startswith("1.14.")
    if exports_state_dict:
        model.register_buffer("bias", model.bias, persistent=False)
    weights = {name: weight.detach().clone() for name, weight in generation._iter_named_params()}
    if exports_state_dict and "head.weight" in weights:
        assert torch.equal(weights.pop("head.weight"), weights["embedding.weight"])
    return weights


def export_with_trl(rank, engine):
    with launcher() as advised:
        model = build(engine)
        for _ in range(4):
            train(model)
            expected = trl_export(model, engine)
    with launcher(cached_export=["body.2.*"]) as said:
        model = build(engine)
        for _ in range(4):
            train(model)
            weights = trl_export(model, engine)
        unrounded = ("body.2.", "bias")  # TRL 1.21 adds the buffers itself.
        rounded = {name: value if name.startswith(unrounded) else value.bfloat16() for name, value in expected.items()}
        torch.testing.assert_close(weights, rounded, rtol=0, atol=0)

        adapted = build(engine)
        adapted.body.peft_config = {}
        for model, settings in [
            (adapted, {}),
            (build(engine), {"dtype": torch.float16}),
            (build(engine), {"quantization": "fp8"}),
        ]:
            for _ in range(2):
                train(model)
                assert {weight.dtype for weight in trl_export(model, engine, **settings).values()} == {torch.float32}
    return advised.getvalue(), said.getvalue()


@pytest.mark.parametrize("engine", ENGINES[:2])
def test_trl_uses_the_export_where_it_is_exact(ranks, engine):
    module = pytest.importorskip("trl.generation.vllm_generation")
    if not hasattr(module.VLLMGeneration, "_iter_fsdp_params"):
        pytest.skip("needs a newer TRL")
    advised, said = ranks.run(export_with_trl, 4, (engine,), timeout=280)[0]
    assert advised.count("""--config '{"cached_export": true}' takes them from the cache""") == 1
    assert "to export the weights" not in said
    for reason in ("has PEFT adapters", "dtype is torch.float16", "quantizes the weights to fp8"):
        assert said.count(reason) == 1
