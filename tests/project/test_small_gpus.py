"""The doctor and the recommended configs compile for the GPUs of Colab and Kaggle, on one and on two."""

import json
import subprocess
import sys

import numpy as np
import pytest
import runs
from PIL import Image
from stand_ins import emulated_cudnn
from support.compilers import require_devices

from jaxdist.cli.main import main

pytestmark = [pytest.mark.slow, pytest.mark.tpu, pytest.mark.optimized, pytest.mark.timeout(1800)]
LLAMA = "language_model.py --layers 1 --width 64 --period 1 --test-windows 2 --steps 2"
COMMANDS = {
    "digits": "digits_all_reduce.py --steps 2",
    "site": "digits_joint.py --site 0 --initial-sites 1 --folder shared --steps 20",
    "table": "table.py --file table.csv --label ill --steps 2",
    "images": "image_folder.py --folder pictures --pretrained None --layers all --side 32 --steps 2",
    "bfloat16": f"{LLAMA} --bfloat16",
    "float16": f"{LLAMA} --float16",
    "doctor": "doctor --train",
    "speed": "doctor --speed",
}
# All pairs would compile for an hour. For another one, run programs_for_gpus.py.
CASES = [
    ("digits", "t4:2"),
    ("site", "a100:1"),
    ("table", "t4:1"),
    ("images", "t4:2"),
    ("bfloat16", "t4:1"),
    ("bfloat16", "a100:2"),
    ("float16", "t4:2"),
    ("doctor", "t4:1"),
]


def write_data(folder):
    generator = np.random.default_rng(0)
    rows = [
        f"{age:.1f},{'ab'[number % 2]},{int(age > 50)}"
        for number, age in enumerate(generator.uniform(20, 80, 400))
    ]
    (folder / "table.csv").write_text("\n".join(["age,ward,ill", *rows]))
    for number in range(40):
        file = folder / "pictures" / "ab"[number % 2] / f"{number}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(generator.integers(0, 256, (32, 32, 3), np.uint8)).save(file)


def compile_command(name, target, folder):
    """The programs that a command has compiled for the target."""
    first, *options = COMMANDS[name].split()
    words = [first] if first == "doctor" else ["train", runs.CONFIGS / first]
    write_data(folder)
    paths = {"PYTHONPATH": f"{runs.ROOT}:{runs.ROOT / 'tests'}", "XDG_CACHE_HOME": str(folder)}
    done = subprocess.run(
        [
            sys.executable,
            runs.ROOT / "tests/project/programs_for_gpus.py",
            target,
            *words,
            *options,
        ],
        cwd=folder,
        env=runs.environment(**paths),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize(("name", "target"), CASES)
def test_every_program_of_a_command_compiles(name, target, tmp_path):
    require_devices(target)
    programs = compile_command(name, target, tmp_path)
    assert programs
    assert [x for x in programs if "error" in x] == []
    assert not any(x["has_cudnn"] for x in programs)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("inspect --target t4:1 --float16", "compute capability 8.0"),
        ("inspect --target a100:1 --bfloat16", "attention"),
        ("plan --target a100:1 --bfloat16 --check", "fits a100:1"),
        ("plan --target t4:1 --bfloat16", "this plan is too fast"),
    ],
)
def test_a_host_with_cudnn_and_without_a_gpu_compiles_a_llama(
    command, expected, capsys, standard_promotion
):
    require_devices("t4:1")
    name, *options = f"{command} --layers 1 --width 64 --workers 1".split()
    with emulated_cudnn.installed(8.0):
        assert main([name, str(runs.CONFIGS / "language_model.py"), *options]) == 0
    assert expected in "".join(capsys.readouterr())
