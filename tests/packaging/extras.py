"""The manual's example for the bare package and for each extra, run in a given virtual environment."""

import json
from dataclasses import dataclass
from pathlib import Path

from tests.docs import quickstart
from tests.docs.blocks import BLOCKS, COMMANDS
from tests.docs.examples import printed_losses
from tests.helpers.ports import reserve_port
from tests.recipes.launching import STARTUP, run


@dataclass
class Shell:
    """A shell that has activated an environment, and cannot import from the checkout."""

    environment: Path
    folder: Path

    def __call__(self, line, timeout=280):
        variables = [f"PATH={self.environment / 'bin'}:/usr/bin:/bin", f"PYTHONPATH={STARTUP}"]
        variables += ["PYTHONDONTWRITEBYTECODE=", "GLOO_SOCKET_IFNAME=lo", f"PET_MASTER_PORT={reserve_port()}"]
        return run(["env", *variables, "sh", "-c", f"{line} 2>&1"], self.folder, timeout)

    def save(self, page, name):
        """Write the code block whose first line names a file."""
        (text,) = (block.text for block in BLOCKS if block.page == page and block.text.startswith(f"# {name}\n"))
        (self.folder / name).write_text(text, "utf-8")


def command(page, part):
    return next(line for place, line in COMMANDS if place.startswith(page) and part in line)


def readme_block(language):
    (text,) = (block.text for block in BLOCKS if (block.page, block.language) == ("README.md", language))
    return text


def run_example(shell, name, line=None):
    shell.save(f"{name}.md", f"{name}_example.py")
    printed = shell(line or command(f"{name}.md", "_example.py"))
    assert max(printed_losses(printed)) < 0.5, printed  # All start at 1 or more.
    assert "steps in total: sent" in printed
    return printed


def bare(shell):
    quickstart.check_command(quickstart.LAUNCHED, shell.folder, lambda words: shell(words[-1]))


def transformers(shell):
    run_example(shell, "trainer")
    assert (shell.folder / "out/model.safetensors").exists()


def accelerate(shell):
    (shell.folder / "accelerate.yaml").write_text(readme_block("yaml"), "utf-8")
    line = command("accelerate.md", "_example.py").replace("launch", f"launch --main_process_port {reserve_port()}")
    assert "use the sparse exchange" in run_example(shell, "accelerate", line)


def deepspeed(shell):
    run_example(shell, "deepspeed")


def monitoring(shell):
    shell.save("quickstart.md", "train.py")
    shell("""DECENT_OPT_CONFIG='{"host_size": 1}' """ + command("configuration.md", "--tensorboard"))
    assert any(b"sent_MB" in file.read_bytes() for file in (shell.folder / "runs/traffic").rglob("events.*"))


def recipes(shell):
    """Run the README's job. A tiny model in a local folder has the name of the real one."""
    from tests.recipes.small_jobs import write_model

    write_model("HuggingFaceTB/SmolLM2-135M-Instruct", shell.folder)
    assert "Not installed" not in shell(command("README.md", "recipes copy"))
    printed = shell(command("README.md", "sft.py"))
    assert "2 workers on 2 hosts, emulated on one machine" in printed
    assert "gradient_checkpointing" not in printed
    assert (shell.folder / "runs/sft_135m_laptop/model.safetensors").exists()


def dpo_with_lora(shell):
    from tests.recipes.small_jobs import write_model

    write_model("HuggingFaceTB/SmolLM2-135M-Instruct", shell.folder)
    pair = {"prompt": "Hi", "chosen": "Hello", "rejected": "Go away"}
    (shell.folder / "pairs.jsonl").write_text(f"{json.dumps(pair)}\n" * 16, "utf-8")
    shell(command("recipes.md", "recipes copy dpo"))
    shell(command("recipes.md", "dpo.py").replace("node 4", "node 2") + " --lora 4")
    assert (shell.folder / "runs/dpo/adapter_model.safetensors").exists()


EXAMPLES = {check.__name__: check for check in (bare, transformers, accelerate, deepspeed, monitoring, recipes)}
