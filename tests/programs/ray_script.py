"""Train an FSDP2 model in two Ray actors, beside one that never trains. The argument is the job's runtime_env.

As in OpenRLHF, the actors set RANK themselves, and all have LOCAL_RANK=0.
"""

import json
import os
import sys
import threading
import time
from pathlib import Path
from unittest import mock

import ray
import torch
import torch.distributed as dist
from torch.distributed import fsdp

STEPS = 5


def join(rank, ranks, port):
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_RANK="0", MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
    dist.init_process_group("gloo")


@ray.remote
class Trainer:
    def __init__(self, rank):
        join(rank, 2, "29500")
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(128, 512), torch.nn.ReLU(), torch.nn.Linear(512, 128))
        fsdp.fully_shard(self.model, mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3)
        self.batches = torch.randn(2, STEPS, 16, 128)[rank]

    def train(self):
        for x in self.batches:
            (self.model(x) - x.abs()).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()

    def train_in_thread(self):
        """Ray Train runs the user's function like this."""
        thread = threading.Thread(target=self.train)
        thread.start()
        thread.join()

    def allocate(self, nbytes, available):
        """Return whether a model of this process could cache this much more."""
        from decent_opt import DecentConfig
        from decent_opt.collectives import memory

        with mock.patch.object(memory, "available_host_bytes", return_value=available):
            self.pool = memory.MemoryPool(DecentConfig())
        return self.pool.allocate(nbytes, torch.uint8, torch.device("cpu")) is not None


@ray.remote
class InferenceEngine:
    def start(self):
        join(0, 1, "29501")

    def stop(self):
        ray.actor.exit_actor()  # Unlike a killed actor, it runs its exit handlers.


def wait_until_dead(call):
    try:
        ray.get(call)
    except ray.exceptions.RayActorError:
        time.sleep(3)  # for the process to end, and for Ray to forward its output


def main(runtime_env):
    cluster = {"num_cpus": 0, "include_dashboard": False, "object_store_memory": 10**8, "_node_ip_address": "127.0.0.1"}
    ray.init("local", runtime_env=runtime_env, **cluster)
    first, second = (Trainer.options(num_cpus=0).remote(rank) for rank in range(2))
    engine = InferenceEngine.options(num_cpus=0).remote()
    ray.get(engine.start.remote())
    wait_until_dead(engine.stop.remote())
    ray.get([first.train.remote(), second.train.remote()])
    ray.get([first.train_in_thread.remote(), second.train_in_thread.remote()])

    # Of 100 MB, the first actor takes 35. The second could take 20 on its own, but together they may take only 50.
    fits = [ray.get(first.allocate.remote(35 * 10**6, 100 * 10**6))]
    fits.append(ray.get(second.allocate.remote(20 * 10**6, 65 * 10**6)))
    ray.kill(first)
    wait_until_dead(first.train.remote())
    fits.append(ray.get(second.allocate.remote(20 * 10**6, 65 * 10**6)))
    Path("result.json").write_text(json.dumps(fits), "utf-8")


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
