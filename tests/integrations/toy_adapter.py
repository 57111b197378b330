"""The adapter of `toy_engine.py`, and an example for the adapters of real engines. To add one:

1. Subclass `EngineAdapter` (`exchange/attachment.py`). An instance serves one attachment. `layout` names the model's
   shard groups and replicas, and `info` describes the engine to the run report.
2. In `install`, replace the engine's collectives through `attachment.replacements`, so that pausing and closing undo
   them. `attachment.sharded.over(group)` returns a group's all-gather and reduce-scatter, or None if it is inside one
   host, and `attachment.allreduce` averages over the replicas. Describe each gradient buffer once, as a `BufferLayout`
   (`allreduce/sharded/layout.py`).
3. In `follow_exchanges`, make the engine call `begin_exchange` and `end_exchange`. Report the passes with
   `follow_forward_passes` (`integrations/_internal/forward_passes.py`) and the attachment's `begin_backward` and
   `end_backward`, and call `end_step` after a step's last collective. All-gathers outside a reported pass are correct,
   but block the host.
4. To send gradients once per step, pass `should_hold(...)` to the reduce-scatter, and implement `complete_gradients`,
   which must have run by the end of the last backward pass. Call `on_gradient_access` wherever a script can see a
   gradient, and `drop_gradients` exactly when the engine drops its own. For `sparse`, implement `prepare_sparse`.
5. Add a row to the launcher's `ENGINES` (`install.py`). Its patch calls `attach` and `announce` inside
   `plain_if_unsupported`, as in `megatron_scripts.py`; raise `Unsupported` for settings that must train uncompressed.
   List the patches in `_patching.py`, and private APIs in `_private_api.py`.
6. Add the engine's folder to the layers in `tests/test_architecture.py`, and a driver to
   `tests/integrations/engines.py`. `test_engine_contract.py` then compares the engine with its plain run.

No fact that only one rank knows may select a collective. Whatever is cached or held must be freed with the model.
"""

from itertools import accumulate

import torch.distributed as dist

from decent_opt.allreduce.sharded.layout import BufferLayout, FlatPart
from decent_opt.exchange.attachment import EngineAdapter
from decent_opt.exchange.layout import Layout
from decent_opt.integrations._internal.forward_passes import follow_forward_passes
from decent_opt.monitoring.engine_info import EngineInfo


class ToyAdapter(EngineAdapter):
    info = EngineInfo("Toy", supports_local_steps=False)

    def __init__(self, engine):
        self._engine = engine
        self._layouts = {bucket: _gradient_layout(bucket) for bucket in engine.buckets}
        self._shards = {}  # for each parameter, its bucket's shard and its own span in it
        for bucket, layout in self._layouts.items():
            for parameter, span in zip(bucket.parameters, layout.spans(dist.get_rank()), strict=True):
                self._shards[parameter] = bucket.shard, slice(*span)

    def layout(self):
        device = self._engine.buckets[0].shard.device
        return Layout([self._engine], dist.get_world_size(), device, shard_groups=[dist.group.WORLD])

    def install(self, attachment):
        self._attachment = attachment
        self._collectives = attachment.sharded.over(dist.group.WORLD)
        if self._collectives is None:  # All ranks are on one host.
            return
        engine = self._engine
        replacements = attachment.replacements
        follow_forward_passes(engine, attachment.sharded, replacements)
        replacements.wrap(engine, "all_gather", self._all_gather)
        replacements.wrap(engine, "reduce_scatter", self._reduce_scatter)
        replacements.before(engine, "backward", attachment.begin_backward)
        replacements.after(engine, "backward", self._end_backward)
        replacements.before(engine, "gradients", attachment.on_gradient_access)
        replacements.before(engine, "clear_gradients", attachment.drop_gradients)
        replacements.before(engine, "step", attachment.end_step)

    def follow_exchanges(self, attachment):
        attachment.step_hooks.before(self._engine, "reduce_scatter", attachment.begin_exchange)
        attachment.step_hooks.after(self._engine, "backward", attachment.end_exchange)

    def prepare_sparse(self, sparse, hooks):
        rank = dist.get_rank()
        spans = {b.shard: [slice(*span) for span in layout.spans(rank)] for b, layout in self._layouts.items()}
        sparse.weights.locate = lambda tensors: spans

    def complete_gradients(self):
        for parameter, values in self._attachment.sharded.send_held():
            shard, span = self._shards[parameter]
            shard.grad[span] += values

    def _end_backward(self):
        self._attachment.end_backward()
        if self._engine.is_last_micro_batch:
            self._attachment.complete_gradients()  # This pass may have skipped some buckets.

    def _all_gather(self, plain, bucket):
        shard = bucket.shard.detach()
        bucket.whole.view(-1, len(shard))[dist.get_rank()] = shard
        self._collectives.weights.gather_(bucket.whole, [(bucket, len(shard))], {bucket: lambda: [shard]})

    def _reduce_scatter(self, plain, bucket, gradients):
        layout = self._layouts[bucket]
        shard = layout.row(gradients, dist.get_rank())
        hold = self._attachment.should_hold(self._engine.is_last_micro_batch)
        self._collectives.gradients.reduce_(layout, gradients, shard, 1 / dist.get_world_size(), hold)
        return shard


def _gradient_layout(bucket):
    """Tell the codec each parameter's shape and place."""
    offsets = accumulate((parameter.numel() for parameter in bucket.parameters), initial=0)
    parts = [FlatPart(p, offset, tuple(p.shape)) for p, offset in zip(bucket.parameters, offsets, strict=False)]
    return BufferLayout.flat(parts, dist.get_world_size(), len(bucket.shard), bucket.whole.dtype)
