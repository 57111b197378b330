"""Exports of an FSDP2 model that the script has edited after training, compared with torch's own state dict."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.distributed.tensor.parallel import parallelize_module
from torch.nn.utils import parametrize, prune

from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.fsdp.export import export_for_framework, has_custom_state_dict
from decent_opt.integrations._internal.hugging_face.fsdp_files import gathered_from_cache
from decent_opt.integrations.fsdp import export_weights
from tests.integrations.engines import launcher
from tests.integrations.fsdp.exported_model import Model, build, train
from tests.integrations.fsdp.tensor_parallel import PLAN, Mlp


def replace(model):
    model.body[0].weight = nn.Parameter(model.body[0].weight.relu())


def replace_with_whole_tensor(model):
    model.body[0].bias = nn.Parameter(torch.ones(255))


def resize(model):
    model.body[0].bias = nn.Parameter(distribute_tensor(torch.ones(254), model.head.weight.device_mesh, [Shard(0)]))


def shard_by_columns(model):
    model.body[0].weight = nn.Parameter(model.body[0].weight.redistribute(placements=[Shard(1)]))


def remove(model):
    model.body[0].bias = None


def untie(model):
    model.head.weight = nn.Parameter(2 * model.head.weight)


def tie(model):
    model.body[2].weight = model.head.weight


def mask(model):
    prune.custom_from_mask(model.body[0], "weight", model.body[0].weight > 0)


def reparametrize(model):
    parametrize.register_parametrization(model.body[0], "weight", nn.Tanh())


def cast_submodule(model):
    model.body[0].half()


def cast_after_evaluation(model):
    model(torch.arange(11))
    model.bfloat16()


def edit_on_one_rank(model):
    if dist.get_rank() == 3:
        model.body[0].weight.to_local().data.zero_()


def filter_state(model):
    everything = model.state_dict
    model.state_dict = lambda: {name: value for name, value in everything().items() if "body" in name}


def override_saving(model):
    model.head._save_to_state_dict = lambda state, prefix, _: state.update({prefix + "weight": -model.head.weight.data})


def hook_before(model):
    model.head.register_state_dict_pre_hook(lambda module, *_: module.weight.data.clamp_(max=0))


def hook_after(model):
    model.head.register_state_dict_post_hook(lambda _, state, *__: state.update(bias=state["head.weight"].half()))


def add_extra_state(model):
    model.head.__class__ = type("Head", (nn.Linear,), {"get_extra_state": lambda _: {"n": 3, "scale": torch.ones(2)}})


PARAMETER_EDITS = [replace, replace_with_whole_tensor, resize, shard_by_columns, remove, untie, tie, mask]
PARAMETER_EDITS += [reparametrize, cast_submodule, cast_after_evaluation, edit_on_one_rank]
STATE_EDITS = [filter_state, override_saving, hook_before, hook_after, add_extra_state]


def check_exports(model, name, has_own_state=False):
    parameters = list(model.parameters())
    exports = [gathered_from_cache(model, keep=True), dict(export_for_framework(model, []))]  # the Trainer's and verl's
    if not has_own_state:
        exports.append(dict(export_weights(model)))
    for_trl = [weight for _, weight in export_for_framework(model, [], only_parameters=True)]

    assert list(map(id, model.parameters())) == list(map(id, parameters)), name
    state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    expected = [state] * len(exports), [p.full_tensor() if isinstance(p, DTensor) else p for p in parameters]
    torch.testing.assert_close((exports, for_trl), expected, rtol=0, atol=0, msg=lambda text: f"{name}: {text}")


def export_after_edits(rank):
    mesh = init_device_mesh("cpu", (4,))
    with launcher():
        for edit in PARAMETER_EDITS + STATE_EDITS:
            model = Model()
            for module in (model.body, model):
                fsdp.fully_shard(module, mesh=mesh)
            train(model)
            with torch.no_grad():
                edit(model)
            check_exports(model, edit.__name__, edit in STATE_EDITS)


def test_every_export_follows_the_scripts_edits(ranks):
    ranks.run(export_after_edits, 4)


def export_in_layout(rank, layout):
    with launcher():
        model = Mlp()
        options = {"mesh": init_device_mesh("cpu", (4,))}
        if layout == "tensor parallel":
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("shard", "tensor"))
            parallelize_module(model, mesh["tensor"], PLAN)
            options["mesh"] = mesh["shard"]
        elif layout == "columns":
            options["shard_placement_fn"] = lambda parameter: Shard(parameter.ndim - 1)
        else:
            dtype = torch.int64 if torch.__version__ >= "2.13" else torch.bfloat16  # torch 2.8 cannot shard integers.
            table = torch.arange(5, dtype=dtype)  # The last rank's shard is empty.
            model.table = nn.Parameter(table, requires_grad=False)
        fsdp.fully_shard(model, **options)
        model(torch.ones(2, 8)).sum().backward()
        weights = attachment_of(model).sharded.active[0].weights
        filled = weights.sent_bytes
        check_exports(model, layout)
        assert weights.sent_bytes == filled
        model.up.weight.data.mul_(2)
        check_exports(model, layout)
        assert weights.sent_bytes > filled


@pytest.mark.parametrize("layout", ["tensor parallel", "columns", "mixed dtypes"])
def test_exports_share_the_cache_of_training(ranks, layout):
    ranks.run(export_in_layout, 4, (layout,))


def customize_fsdp1(rank):
    for edit in STATE_EDITS:
        model = build("fsdp1")
        assert not has_custom_state_dict(model)
        edit(model)
        assert has_custom_state_dict(model), edit.__name__


def test_a_custom_state_dict_of_fsdp1_is_recognized(ranks):
    ranks.run(customize_fsdp1, 4)
