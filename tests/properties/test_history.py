"""Random histories of saves, rollbacks, and lost and returning hosts, against an observer who knows their order."""

from __future__ import annotations

import random
from collections import Counter
from itertools import combinations

import pytest

from decent_opt.checkpoint.history import Disk, Launch, Save, abandoned_steps, choose_save, next_launch
from decent_opt.checkpoint.manifest import Manifest
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.resume_plan import plan_resume


def key(save):
    return save and (save.launch.id, save.step)


def simulate(seed, keeps_a_survivor):
    """Run twelve launches on up to five hosts, and count their outcomes."""
    draw = random.Random(seed)
    hosts = dict.fromkeys("ABCDE", Disk([], [], None))
    limit = draw.randint(1, 4)
    lines = {None: []}  # for each save, those that it builds on, including itself; in the order of time
    given_up = set()  # the saves that some launch has not built on
    tip = None
    present = ["A"]
    outcomes = Counter()
    for number in range(12):
        survivors = [draw.choice(present)] if keeps_a_survivor else []
        present = list(dict.fromkeys(draw.sample(list(hosts), draw.randint(1, 2)) + survivors))
        disks = [hosts[name] for name in present]
        visible = [key(save) for disk in disks for save in disk.saves]
        action = draw.choices(["resume", "roll back", "start over"], [6, 2 * bool(visible), 1])[0]
        step = draw.choice(visible)[1] if action == "roll back" else None
        try:
            chosen = None if action == "start over" else choose_save(disks, step)
        except ConfigError:
            assert action == "roll back" or not keeps_a_survivor
            outcomes["refused"] += 1
            present = survivors or present
            continue
        line = lines[key(chosen)]
        if action == "roll back":
            assert chosen.step == step
            assert key(chosen) in lines[tip] or not (
                keeps_a_survivor and {*visible} & {s for s in lines[tip] if s[1] == step}
            )
        elif action == "resume":
            assert key(chosen) == tip or not keeps_a_survivor
            assert key(chosen) == key(choose_save(disks[::-1]))
            assert set(visible) - given_up <= set(line)
            outcomes["outvoted"] += any(other[1] > (chosen.step if chosen else 0) for other in visible)

        launch = next_launch(disks, chosen, str(number), {})
        given_up |= lines.keys() - {None, *line}
        new = [Save((chosen.step if chosen else 0) + 4 * (i + 1), launch) for i in range(draw.randint(0, 3))]
        tip = key(chosen)
        for save in new:
            lines[key(save)] = [*lines[tip], key(save)]
            tip = key(save)
        for name, disk in zip(present, disks, strict=True):
            aside = abandoned_steps(disks, disk, chosen)
            kept = [save for save in disk.saves if save.step not in aside]
            # Rotation therefore deletes only saves that a newer one builds on.
            assert kept == [save for save in disk.saves if key(save) in line]
            fetched = [chosen] if chosen and chosen not in kept else []
            saves = kept + fetched + new
            hosts[name] = Disk(saves[-limit:] if new else saves, [], launch)
    return outcomes


@pytest.mark.parametrize("keeps_a_survivor", [True, False])
def test_the_latest_save_is_resumed_and_never_deleted(keeps_a_survivor):
    outcomes = sum((simulate(seed, keeps_a_survivor) for seed in range(1500)), Counter())
    assert outcomes["outvoted"] > 100  # An abandoned save had a higher step than the right one.
    assert outcomes["refused"] > 100 or keeps_a_survivor


def test_a_checkpoint_that_was_moved_back_is_resumed():
    first = Launch(id="a", run="a")
    second = next_launch([Disk([Save(12, first)], [], first)], None, "b", {})
    disks = [Disk([Save(4, second), Save(12, first)], [], second), Disk([], [4, 12], second)]
    assert choose_save(disks) == Save(12, first)
    assert [abandoned_steps(disks, disk, Save(12, first)) for disk in disks] == [{4}, set()]


def test_a_returning_hosts_shards_of_abandoned_saves_are_set_aside():
    first = Launch(id="a", run="a")
    second = next_launch([], Save(4, first), "b", {})
    disks = [Disk([Save(4, first), Save(8, second)], [12], second), Disk([], [4, 8, 12], first)]
    assert [abandoned_steps(disks, disk, choose_save(disks)) for disk in disks] == [set(), {8, 12}]


@pytest.mark.parametrize("needs_copy", [False, True])
def test_every_set_of_lost_files_has_the_right_plan(needs_copy):
    shards = ["global_step4/0_optim_states.pt", "global_step4/1_optim_states.pt"]
    copy = "recovery/model/weights-00000.safetensors"
    common = ["trainer_state.json", "tokenizer.json", "rng_state_0.pth", copy]
    disks = [([rank], dict.fromkeys([*common, shards[rank]], 0)) for rank in range(2)]
    manifest = Manifest(run="a", time=0, options={}, disks=disks)
    for intact in (set(names) for size in range(7) for names in combinations(common + shards, size)):
        has_shards = intact >= set(shards)
        is_usable = "trainer_state.json" in intact and (copy in intact or (has_shards and not needs_copy))
        for rank in range(2):
            plan = plan_resume(manifest, intact, rank, 2, can_reshard=False, needs_copy=needs_copy)
            assert (not plan.missing) == is_usable
            if is_usable:
                assert plan.uses_copy == (not has_shards)
                assert (shards[rank] if has_shards else copy) in plan.needed <= intact


def test_a_launch_may_save_the_step_that_it_has_resumed():
    first = Save(4, next_launch([], None, "a", {}))
    away = Disk([first], [], first.launch)
    again = Save(4, next_launch([away], first, "b", {}))
    assert choose_save([away, Disk([again], [], again.launch)]) == again
    later = Save(8, again.launch)
    disks = [away, Disk([again, later], [], again.launch)]
    assert choose_save(disks) == later and not any(abandoned_steps(disks, disk, later) for disk in disks)
