"""The guides run as printed, and print what they show.

A page is run from top to bottom in an empty folder. Its Python blocks form one program, and a `text` block
shows lines that the block before it prints. A comment above a block, `<!-- test: ... -->`, changes that:

- `needs MODULE`: the block runs only where this module is installed;
- `skip, REASON`: the block does not run;
- `save as FILE`: the block is a file for later commands;
- `new program`: the block begins another program;
- `run`: the block is run by the shell. Other shell blocks are only checked for their options.
"""

import ast
import contextlib
import inspect
import re
import runpy
import shlex
import sys

import pytest
from support.pages import Block, assert_shown, blocks, outputs, sections
from support.source_tree import ROOT

from jaxdist.cli import main
from jaxdist.run.config import operational

sys.path.append(str(ROOT / "docs" / "site"))
import contents

PARTS = ("Start", "Training", "Algorithms", "Scale", "Sites")
# The first two have tests of their own, and the others are indexes and tables that programs print.
OTHERS = {"docs/start/tutorial", "docs/sites/consortium", "examples/README", "docs/scale/plan"}
OTHERS.add(
    "docs/sites/continued_pretraining"
)  # tests/benchmarks/test_continued_sites.py runs its recipe.
GUIDES = [page for part in PARTS for page in contents.HEADINGS[part] if page not in OTHERS]
GUIDES += [
    "docs/reference/migrating",
    "docs/reference/combining",
    "docs/reference/custom_compressors",
    "docs/reference/limits",
]  # Reference pages with programs.
# tests/processes/test_two_sites.py runs the config of this one.
OF_TWO_SITES = {"docs/sites/two_sites"}

# What people search for: the page that answers, and code in it that the test below runs.
RECIPES = {
    "federated learning": ("algorithms/federated", "jd.federated("),
    "non-IID": ("training/data", "split.dirichlet("),
    "differential privacy": ("algorithms/federated", "jd.privacy.gaussian_noise("),
    "Byzantine": ("algorithms/federated", "jd.byzantine("),
    "mixed precision": ("training/mixed_precision", "compute_dtype=jnp.bfloat16"),
    "gradient accumulation": ("training/accumulation", "accumulate="),
    "gradient clipping": ("training/optimizers", "clip_by_global_norm("),
    "ZeRO": ("scale/sharding", "jd.sharded_all_reduce("),
    "FSDP": ("scale/sharding", '("fsdp",)'),
    "tensor parallelism": ("scale/sharding", 'P(None, "model")'),
    "activation checkpointing": ("scale/sharding", "jax.checkpoint("),
    "remat": ("scale/sharding", "jax.checkpoint("),
    "out of memory": ("training/debugging", "temporary_bytes"),
    "LoRA": ("training/fine_tuning", "lora.init("),
    "quantization": ("algorithms/compression", "jd.compress.int8("),
    "error feedback": ("algorithms/compression", "jd.compress.error_feedback("),
    "checkpointing": ("training/checkpointing", "jd.checkpoint.save("),
    "fault tolerance": ("training/checkpointing", "jd.checkpoint.restore("),
    "preemption": ("scale/multi_host", "signal.SIGTERM"),
    "straggler": ("algorithms/simulation", "jd.clock.speeds("),
    "multi-GPU": ("scale/multi_host", "trainer.mesh.size"),
    "multi-host": ("scale/multi_host", "jaxdist launch"),
    "logging": ("training/evaluation", "jd.writers.Writer("),
    "TensorBoard": ("training/evaluation", "jd.writers.tensorboard("),
    "early stopping": ("training/evaluation", "jd.early_stopping("),
    "data loader": ("training/data", "jd.data.from_grain("),
}


def text_of(page: str) -> str:
    return (ROOT / f"{page}.md").read_text("utf-8")


def case_of(page: str):
    """A page with blocks for other frameworks also runs where the extra `interop` has installed them."""
    needs = {*re.findall(r"test: needs (\w+)", text_of(page))} - {"tensorboardX"}
    return pytest.param(page, marks=[pytest.mark.interop] if needs else [])


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.parametrize("page", [case_of(page) for page in GUIDES if page not in OF_TWO_SITES])
def test_a_guide_prints_what_it_shows(page, tmp_path):
    checked = [(block, output) for block, output in outputs(text_of(page), tmp_path) if block.shown]
    assert checked, "show what the program prints"
    for block, output in checked:
        assert_shown(output, block.shown)


@pytest.mark.parametrize("page", GUIDES)
def test_a_guide_begins_with_a_complete_program(page):
    first = next(block for block in blocks(text_of(page)) if block.language == "python")
    assert not first.note.startswith(("skip", "needs"))
    assert "import jaxdist as jd" in first.code
    assert first.code in text_of(page).split("\n## ")[0], "put it above the first section"


@pytest.mark.parametrize("page", GUIDES)
def test_blocks_that_do_not_run_are_python_and_say_why(page):
    for block in blocks(text_of(page)):
        if block.language == "python":
            ast.parse(block.code)
        assert re.fullmatch(r"|run|new program|needs \w+|save as \S+|skip, .+", block.note)


@pytest.mark.parametrize("term", RECIPES)
def test_a_search_term_leads_to_code_that_runs(term):
    page, code = RECIPES[term]
    text = text_of(f"docs/{page}")
    assert f"docs/{page}" in GUIDES
    assert any(term.lower() in title.lower() for title in sections(text)), "name it in a heading"
    assert any(code in block.code for block in blocks(text) if block.is_tested)


def commands(text: str) -> list[list[str]]:
    """The arguments of each `jaxdist` command in the blocks and the inline code of a page."""
    shell = "".join(block.code for block in blocks(text) if block.language == "bash")
    lines = re.findall(r"^(?:\w+=\S+ )?jaxdist (.*)$", shell.replace("\\\n", ""), re.MULTILINE)
    lines += re.findall(r"`jaxdist (.*?)`", text)
    # `jaxdist launch -- jaxdist doctor` is two commands.
    parts = [part for line in lines for part in line.split(" -- jaxdist ")]
    return [shlex.split(part, comments=True) for part in parts]


def options_of(command: str, capsys) -> str:
    """The help of a command."""
    with contextlib.suppress(SystemExit):
        main.main([command, "--help"])
    return capsys.readouterr().out


@pytest.mark.medium
def test_the_commands_on_the_pages_have_their_options(capsys):
    pages = ["README", "docs/start/tutorial", "examples/README", "examples/tpu_vm", *GUIDES]
    helps = {command: options_of(command, capsys) for command in main.COMMANDS}
    unknown = []
    for page in pages:
        for command, *arguments in commands(text_of(page)):
            assert command in helps, f"{page}: jaxdist {command}"
            # A config adds its options; those that pages define themselves are in the page.
            sources = [
                block.code for block in blocks(text_of(page)) if "def experiment" in block.code
            ]
            keywords = set(re.findall(r"(\w+): ", "".join(sources)))
            for config in (a for a in arguments if a.startswith("configs/")):
                function = runpy.run_path(str(ROOT / config))["experiment"]
                keywords |= set(inspect.signature(function).parameters)
            keywords |= {*operational.NAMES} if command in ("train", "launch", "sweep") else set()
            known = helps[command] + (helps["train"] if "--" in arguments else "")
            unknown += [
                f"{page}: jaxdist {command} {option}"
                for option in arguments
                if re.fullmatch(r"--[\w-]+", option)
                and option not in re.findall(r"--[\w-]+", known)
                and option[2:].replace("-", "_") not in keywords
            ]
    assert not unknown


def test_blocks_have_their_notes_and_outputs():
    page = "<!-- test: needs x -->\n```python\na\n```\n\nSo:\n\n```text\nb\n```\n```bash\nc\n```\n"
    assert blocks(page) == [Block("python", "a\n", "needs x", "b\n"), Block("bash", "c\n", "", "")]


@pytest.mark.medium
def test_a_block_that_fails_is_noticed(tmp_path):
    with pytest.raises(AssertionError, match="NameError"):
        list(outputs("```python\nprint(np.pi)\n```\n", tmp_path))


def test_another_output_is_noticed():
    assert_shown("loss 0.04\naccuracy 0.97", "accuracy 0.96")
    for shown in ("accuracy 0.80", "accuracies 0.97"):
        with pytest.raises(AssertionError):
            assert_shown("loss 0.04\naccuracy 0.97", shown)
