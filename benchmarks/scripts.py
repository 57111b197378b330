"""Scripts that others wrote, run unchanged by `python -m decent_opt.run`, next to DDP.

    python -m benchmarks.scripts --transformers FOLDER --accelerate FOLDER --trl FOLDER --seeds 0 1 2
    python -m benchmarks.scripts --trl FOLDER --scripts sft dpo --workers 2 4
    python -m benchmarks.scripts --transformers FOLDER --scripts run_clm --config '{"period": 8}'
    python -m benchmarks.scripts --transformers FOLDER --scripts run_glue --flags='--max_grad_norm 100'
    python -m benchmarks.scripts table

The folders are clones of these projects, at the tags of the versions that are installed: their scripts refuse older
ones. Texts and new models of 0.2 to 1 million parameters are made from what the recipes learn, and nothing is
downloaded. `torchrun` starts the workers on this machine's CPUs, a thread each. Of the last evaluation, on test data,
a row a run goes to `benchmarks/results/scripts.jsonl`, and what is there is not run again.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from benchmarks import jsonl, scripts_data

ROOT = Path(__file__).resolve().parents[1]
RESULTS = jsonl.RESULTS / "scripts.jsonl"
STAND_INS = ROOT / "benchmarks" / "stand_ins"
LIMIT = 600  # seconds for a run
DDP, OURS = "ddp", "ours"


class Script(NamedTuple):
    """One that is tried.

    `flags` are those that the table names, `more` what it needs beside them to find its data and to be evaluated.
    """

    project: str
    file: str
    score: str
    flags: str
    more: str = ""


# The Trainer would multiply DDP's evaluation losses by the number of workers without the first flag.
TRAINER = (
    "--average_tokens_across_devices false --per_device_eval_batch_size 32 --save_strategy no --report_to none "
    "--disable_tqdm true"
)
FILES = "--do_train --do_eval --train_file {0}/train.json --validation_file {0}/test.json"
TRL = f"--model_name_or_path gpt2 --eval_strategy epoch --bf16 false --gradient_checkpointing false {TRAINER}"
EXAMPLES = "examples/pytorch"
NLP = '{"lr": 0.002, "num_epochs": 4, "batch_size": 16}'  # these scripts have no such flags
SCRIPTS = {
    "run_glue": Script(
        "transformers", f"{EXAMPLES}/text-classification/run_glue.py", "accuracy",
        "--max_steps 150 --learning_rate 2e-3",
        f"--model_name_or_path {scripts_data.ENCODER} --max_seq_length 32 {FILES.format('topics')} {TRAINER}",
    ),
    "run_glue_pretrained": Script(
        "transformers", f"{EXAMPLES}/text-classification/run_glue.py", "accuracy",
        "--model_name_or_path MiniLM --max_steps 100 --learning_rate 1e-4",
        f"--max_seq_length 32 {FILES.format('topics')} {TRAINER}",
    ),
    "nlp_example": Script("accelerate", "examples/nlp_example.py", "accuracy", NLP),
    "complete_nlp_example": Script("accelerate", "examples/complete_nlp_example.py", "accuracy", NLP),
    "run_summarization": Script(
        "transformers", f"{EXAMPLES}/summarization/run_summarization.py", "loss",
        "--max_steps 120 --learning_rate 5e-3", f"--model_name_or_path t5 {FILES.format('openings')} {TRAINER}",
    ),
    "run_clm": Script(
        "transformers", f"{EXAMPLES}/language-modeling/run_clm.py", "loss",
        "--block_size 64 --max_steps 100 --learning_rate 3e-3",
        f"--model_name_or_path gpt2 {FILES.format('lines')} {TRAINER}",
    ),
    "sft": Script(
        "trl", "trl/scripts/sft.py", "loss", "--max_length 64 --max_steps 80 --learning_rate 3e-3",
        f"--dataset_name lines {TRL}",
    ),
    "dpo": Script(
        "trl", "trl/scripts/dpo.py", "loss", "--max_length 48 --max_steps 50 --learning_rate 1e-3",
        f"--dataset_name orders {TRL}",
    ),
}  # fmt: skip


class Case(NamedTuple):
    """One run; `method` is "ddp", "ours", or what decent_opt.run gets as `--config`."""

    script: str
    flags: str
    method: str
    workers: int
    seed: int


def command(case: Case, project: Path) -> list[str]:
    """What starts a run, in the folder with the data."""
    script = SCRIPTS[case.script]
    file = str(project.resolve() / script.file)
    if script.project == "accelerate":
        own = [str(STAND_INS / "nlp_example_with.py"), file, case.flags, str(case.seed)]
    else:
        own = [file, *shlex.split(f"{case.flags} {script.more}"), "--seed", str(case.seed), "--output_dir", "out"]
    if case.method != DDP:
        own = ["-m", "decent_opt.run", *([] if case.method == OURS else ["--config", case.method]), *own]
    # --standalone finds a free port.
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    return [*launcher, f"--nproc-per-node={case.workers}", *own]


def environment(folder: Path) -> dict[str, str]:
    """CPUs, a thread a worker, no network, and our stand-ins for packages that would need it."""
    path = os.pathsep.join([str(STAND_INS), str(ROOT), os.environ.get("PYTHONPATH", "")]).rstrip(os.pathsep)
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "GLOO_SOCKET_IFNAME": "lo"}
    cpu = {"CUDA_VISIBLE_DEVICES": "", "ACCELERATE_USE_CPU": "true", "OMP_NUM_THREADS": "1"}
    quiet = {"TOKENIZERS_PARALLELISM": "false", "HF_DATASETS_DISABLE_PROGRESS_BARS": "1"}
    return {**os.environ, **offline, **cpu, **quiet, "PYTHONPATH": path, "HF_HOME": str(folder / "cache")}


def score(printed: str, kind: str) -> float:
    """The last loss or accuracy on test data that a script has printed."""
    return float(re.findall(rf"'(?:eval_)?{kind}': '?([\d.]+)", printed)[-1])


def run_one(case: Case, project: Path, folder: Path) -> float | None:
    """Its score; None if it has failed, and then what it has printed is shown."""
    log = folder / "log"
    with log.open("w") as file:
        process = subprocess.Popen(
            command(case, project), cwd=folder, env=environment(folder), stdout=file, stderr=subprocess.STDOUT
        )
        try:
            process.wait(LIMIT)
        except subprocess.TimeoutExpired:
            print(f"{case}: no end after {LIMIT} s", file=sys.stderr)
        finally:
            process.terminate()  # torchrun ends its workers then; if it were killed, they would stay
            process.wait()
    printed = log.read_text("utf-8", "replace")
    if process.returncode:
        print(f"{printed[-5000:]}\n{case} has failed", file=sys.stderr, flush=True)
        return None
    return score(printed, SCRIPTS[case.script].score)


def run(cases: list[Case], projects: dict[str, Path]) -> int:
    """Run what is not in the file yet; how many have failed."""
    cases = [case for case in cases if not jsonl.has(RESULTS, case._asdict())]
    failed = 0
    with tempfile.TemporaryDirectory() as name:
        if cases:
            scripts_data.write_all(Path(name))
        for case in cases:
            began = time.perf_counter()
            found = run_one(case, projects[SCRIPTS[case.script].project], Path(name))
            if found is None:
                failed += 1
                continue
            row = {**case._asdict(), "score": found, "seconds": round(time.perf_counter() - began)}
            jsonl.append(RESULTS, row)
            print(row, flush=True)
    return failed


def table() -> list[str]:
    """Markdown: means over the seeds that both have, with DDP's standard deviation, and the difference."""
    found = defaultdict[tuple[str, str, int], dict[str, dict[int, float]]](lambda: defaultdict(dict))
    for row in jsonl.read(RESULTS):
        found[row["script"], row["flags"], row["workers"]][row["method"]][row["seed"]] = row["score"]
    head = ["script", "its flags", "workers", "score", "DDP", "here", "difference", "seeds"]
    lines = [head, ["---"] * len(head)]
    for (name, flags, workers), scores in sorted(found.items(), key=lambda item: [*SCRIPTS].index(item[0][0])):
        for method in sorted(scores.keys() - {DDP}, reverse=True):  # ours first
            seeds = sorted(scores[DDP].keys() & scores[method].keys())
            cells = compare(*([scores[m][seed] for seed in seeds] for m in (DDP, method)), SCRIPTS[name].score)
            config = "" if method == OURS else f", `--config '{method}'`"
            lines.append(
                [f"`{Path(SCRIPTS[name].file).name}`", f"`{flags}`{config}", str(workers), *cells, str(len(seeds))]
            )
    return [f"| {' | '.join(line)} |" for line in lines]


def compare(ddp: list[float], ours: list[float], kind: str) -> list[str]:
    """The cells of a line from `score` to `difference`."""
    if not ddp:
        return [kind, "", "", ""]
    mean, here = statistics.mean(ddp), statistics.mean(ours)
    spread = statistics.stdev(ddp) if len(ddp) > 1 else None
    if kind == "accuracy":
        noise = "" if spread is None else f" ± {100 * spread:.1f}"
        return [kind, f"{100 * mean:.1f} %{noise}", f"{100 * here:.1f} %", f"{100 * (here - mean):+.1f}"]
    noise = "" if spread is None else f" ± {spread:.3f}"
    return [kind, f"{mean:.3f}{noise}", f"{here:.3f}", f"{100 * (here / mean - 1):+.1f} %"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="?", choices=["run", "table"], default="run")
    for project in ("transformers", "accelerate", "trl"):
        parser.add_argument(f"--{project}", type=Path, metavar="FOLDER", help=f"a clone of {project}")
    parser.add_argument("--scripts", nargs="+", choices=list(SCRIPTS), default=list(SCRIPTS))
    parser.add_argument("--flags", default="", help="more of the scripts' own")
    parser.add_argument("--workers", type=int, nargs="+", default=[2])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--config", nargs="+", default=[], help="other ways to exchange, as JSON, beside the default")
    asked = parser.parse_args()
    failed = 0
    if asked.what == "run":
        for name in asked.scripts:
            project, file, *_ = SCRIPTS[name]
            if (folder := getattr(asked, project)) is None or not (folder / file).is_file():
                parser.error(f"--{project}: needed for {name} is a folder with {file}, got {folder}")
        failed = run(
            [
                Case(name, f"{SCRIPTS[name].flags} {asked.flags}".strip(), method, workers, seed)
                for seed in asked.seeds
                for workers in asked.workers
                for name in asked.scripts
                for method in (DDP, OURS, *asked.config)
            ],
            vars(asked),
        )
    print("\n".join(table()))
    if failed:
        sys.exit(f"{failed} runs have failed; the same command tries them again")


if __name__ == "__main__":
    main()
