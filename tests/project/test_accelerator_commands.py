"""Every command of the guides for GPUs or TPUs lowers and compiles, with its evaluation and its kernel.

The commands keep their layouts and sizes. Only a pretrained model is replaced, by a small one.
"""

import json
import re
import shlex
import subprocess
import sys

import generate
import pytest
import runs
from stand_ins import small_llama
from support.compilers import require_devices
from support.pages import blocks

import jaxdist as jd
from jaxdist.processes.supervise.schedulers.job import find_option

pytestmark = [pytest.mark.slow, pytest.mark.processes]
MANUAL = {*(runs.ROOT / "docs").rglob("*.md")} - generate.find_generated(generate.FOLDER)
PAGES = [runs.ROOT / "README.md", *sorted(MANUAL)]
FOR_ACCELERATORS = r"--target (?!cpu)\w+:|--bfloat16|--fsdp|--gpus-per-node|--topology \d"
NOT_OF_CONFIGS = r" --(target|network|workdir|picture) \S+| --check"


def commands():
    """The commands for accelerators; the guide says how to make one of its first command."""
    for page in PAGES:
        code = "".join(x.code for x in blocks(page.read_text("utf-8")) if x.language == "bash")
        lines = re.findall(r"^jaxdist .*configs/.*", code.replace("\\\n", ""), re.M)
        if page.stem == "language_models":
            lines[0] = re.sub(r"--context \d+", "--context 2048 --bfloat16", lines[0])
        yield from (line for line in lines if re.search(FOR_ACCELERATORS, line))


def jobs_of(line):
    """The target and the config's words. A command that names no hardware gets both GPUs and TPUs."""
    line = re.sub(r"(?<=--workers )(\d+,)+", "", line)  # the most workers of a plan
    words = shlex.split(line, comments=True)
    fsdp, gpus = int(find_option(words, "--fsdp") or 0), find_option(words, "--gpus-per-node")
    chips = fsdp * int(find_option(words, "--workers") or 2)
    both = [f"h100:{chips}", f"v5litepod-{fsdp}*{chips // fsdp}"] if fsdp else ["h100:1", "v5e:1x1"]
    named = find_option(words, "--target") or (gpus and f"h100:{gpus}")
    config = re.sub(NOT_OF_CONFIGS, "", line[line.index("configs/") :])
    config = re.sub(r"--model \S+/\S+", "--model model", config)
    return [(x, *shlex.split(config, comments=True)) for x in ([named] if named else both)]


JOBS = sorted({job for line in commands() for job in jobs_of(line)})


def run_script(name, folder, *words, **variables):
    """The last line of a script next to this file, which runs in a folder with a small model and chats."""
    model = small_llama.MODEL.clone(context=8192, width=64, hidden=64, head_size=64, qk_norm=True)
    params, tokenizer = small_llama.random_params(model), small_llama.tokenizer()
    jd.models.save_pretrained(folder / "model", model, params, tokenizer)
    chats = [small_llama.chat(f"Who is {i}?", "Z" * 1000) for i in range(80)]
    small_llama.write_chats(folder / "chats.jsonl", chats)
    variables |= {"PYTHONPATH": f"{runs.ROOT}:{runs.ROOT / 'tests'}", "XDG_CACHE_HOME": str(folder)}
    done = subprocess.run(
        [sys.executable, runs.ROOT / "tests" / "project" / name, *words],
        cwd=folder,
        env=runs.environment(**variables),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def check(mode, job, folder):
    target, config, *options = job
    kernels = run_script(
        "accelerator_programs.py", folder, mode, target, runs.ROOT / config, *options
    )
    if target.startswith("h100"):
        # This is the kernel without a mask. XLA would need a real GPU to compile it.
        expected = ["fmhaSoftmax"] * ("--bfloat16" in job and mode == "lower")
    else:
        expected = ["tpu_custom_call"] * bool({"--size", "--context"} & {*job})
    assert kernels == [expected] * 3


OF_LLAMA = [job for job in JOBS if "configs/language_model.py" in job]


def test_the_commands_for_one_gpu_and_for_two_slices_are_among_them():
    assert {"h100:1", "v5litepod-16*2"} <= {target for target, *_ in OF_LLAMA}


@pytest.mark.parametrize("job", JOBS, ids=" ".join)
def test_a_command_lowers_with_its_evaluation(job, tmp_path):
    check("lower", job, tmp_path)


# The largest values with which a command can really train on CPUs. A context of 512 still gets the kernel.
SMALL = {
    "--fsdp": 2,
    "--context": 512,
    "--batch-size": 2,
    "--layers": 1,
    "--width": 64,
    "--vocabulary": 512,
}
AS_SITE = "--site 0 --sites 2 --initial-sites 1 --folder shared"


def shrink(job):
    """The words that train a command's config for two steps, with the same features."""
    removed = "size|steps|test-windows|workers|site|sites|folder"
    words = re.sub(rf" --({removed}) \S+", "", " ".join(job[1:]))
    for name, most in SMALL.items():
        if value := find_option(words.split(), name):
            words = words.replace(f"{name} {value}", f"{name} {min(int(value), most)}")
    words += " --workers 2 --steps 2"
    if "language_model" in words:
        words += " --test-windows 2"
    if "language_model" in words and "diloco" in words:
        words += " --period 1"
    if "one_bit" in words:
        words += " --period 2 --delay 1"
    if "--site" in job:
        words += f" {AS_SITE}"
    return words


def list_trainings():
    for words in sorted({*map(shrink, JOBS)}):
        yield words
        if "--model" in words and "--fsdp" in words:
            yield pytest.param(f"{words} {AS_SITE}", marks=pytest.mark.essential)


@pytest.mark.parametrize("words", [*list_trainings()])
def test_every_program_of_a_training_lowers_for_tpus(words, tmp_path):
    """Besides the step these are the programs that initialize, check, evaluate, save and exchange."""
    config, *options = words.split()
    command = ["train", runs.ROOT / config, *options]
    programs = run_script("programs_for_tpus.py", tmp_path, *command, JAX_NUM_CPU_DEVICES="4")
    assert [x for x in programs if "has_kernel" not in x or x["rejected_products"]] == []
    assert any(x["has_kernel"] for x in programs) == ("--context 512" in words)
    assert any("of_state" in x["name"] for x in programs) == ("--site" in words)


@pytest.mark.tpu
@pytest.mark.optimized
@pytest.mark.parametrize("job", JOBS, ids=" ".join)
def test_a_command_compiles_with_its_evaluation(job, tmp_path):
    require_devices(job[0])
    check("compile", job, tmp_path)
