"""Nothing that a user has not declared reaches the shared folder, whichever built-in task the sites train."""

import json
import socket
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest
from cases import sample
from PIL import Image
from support import joint_jobs

import jaxdist as jd
from jaxdist.sites.folder.shared_folder import Shared

pytestmark = [pytest.mark.usefixtures("standard_promotion", "_as_users_have_it")]
MARKER = "zqxjk"
ROWS = range(120)


@pytest.fixture
def _as_users_have_it():
    # Not a context manager, which would not reach the threads of the sites.
    before = jax.config.jax_numpy_rank_promotion
    jax.config.update("jax_numpy_rank_promotion", "allow")
    yield
    jax.config.update("jax_numpy_rank_promotion", before)


def write_table(folder, header, rows):
    file = folder / f"{MARKER}.csv"
    file.write_text("\n".join([header, *rows]))
    return file


def write_images(folder):
    files = [folder / f"{MARKER}_class{i % 2}" / f"{MARKER}{i}.png" for i in range(60)]
    for i, file in enumerate(files):
        file.parent.mkdir(exist_ok=True)
        pixels = np.random.default_rng(i).integers(256, size=(32, 32, 3), dtype=np.uint8)
        Image.fromarray(pixels).save(file)
    return files


def make_table(folder):
    rows = [f"{MARKER}{i % 9},{MARKER}_branch,{i} {MARKER},{'ab'[i % 2]},{i % 3 > 0}" for i in ROWS]
    file = write_table(folder, f"{MARKER}_name,{MARKER}_by,dose,ward,ill", rows)
    options = {"drop": [f"{MARKER}_name"], "by": f"{MARKER}_by", "missing": [MARKER]}
    return jd.tasks.table(file, label="ill", categories=["ward"], sites=2, **options)


def make_text(folder):
    file = folder / f"{MARKER}.txt"
    file.write_text("\n\n".join(f"{MARKER} wrote paragraph {i}." for i in ROWS))
    model = jd.models.GPT(vocabulary=256, context=8, layers=1, heads=1, width=8)
    return jd.tasks.text(2, file=file, model=model, batch_size=2, sites=2)


def make_sentiment(folder):
    rows = [f"{MARKER} said {i},{MARKER}_{i % 3},{MARKER}_source{i % 2}" for i in ROWS]
    return jd.tasks.sentiment(write_table(folder, "text,label,source", rows), by="source", length=8)


def make_translation(folder):
    words = [a + b for a in "abcdefghijklmnop" for b in "qrstuvwxyz"]
    file = write_table(folder, "en,de", [f"{MARKER} {x},{x} {MARKER}" for x in words])
    sizes = {"vocabulary": 300, "layers": 1, "width": 32, "beams": 1}
    return jd.tasks.translation(file, languages=["de"], workers=2, **sizes)


def make_image_folder(folder):
    write_images(folder)
    return jd.tasks.image_folder(folder, workers=2, model=jd.models.MLP((2,)), side=4, sites=2)


def make_generation(folder):
    write_images(folder)
    network = SimpleNamespace(
        init=lambda key, x, time: {"params": np.float32(0.5)},
        apply=lambda variables, x, time: x * variables["params"],
    )
    return jd.tasks.generation(2, folder=folder, side=8, network=network, batch_size=2)


def make_detection(folder):
    names = [str(file.relative_to(folder)) for file in write_images(folder)]
    content = {
        "images": [
            {"id": i, "file_name": x, "width": 32, "height": 32} for i, x in enumerate(names)
        ],
        "annotations": [
            {"id": i, "image_id": i, "category_id": 1, "bbox": [2, 2, 20, 20]}
            for i in range(len(names))
        ],
        "categories": [{"id": 1, "name": MARKER}],
    }
    file = folder / f"{MARKER}.json"
    file.write_text(json.dumps(content))
    return jd.tasks.detection(folder, file, workers=2, batch_size=1, side=32)


def make_speech(folder):
    soundfile = pytest.importorskip("soundfile")
    for i in range(40):
        file = folder / f"{MARKER}_voice{i % 2}" / f"{MARKER}{i}.wav"
        file.parent.mkdir(exist_ok=True)
        soundfile.write(file, np.random.default_rng(i).uniform(-0.5, 0.5, 8000), 8000)
        file.with_suffix(".txt").write_text(f"{MARKER} {'ab' * (i // 8)}{'c' * (i % 8)}")
    return jd.tasks.speech(jd.data.sounds.load(folder, by="folder"), seconds=2, batch_size=1)


TASKS = (
    *(make_table, make_text, make_sentiment, make_translation),
    *(make_image_folder, make_generation, make_detection, make_speech),
)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore::jaxdist.ResultWarning")
@pytest.mark.parametrize("make", sample(TASKS, [make_table, make_sentiment]))
def test_no_marker_leaves_a_site(make, tmp_path, monkeypatch):
    """Site 0 has markers in its cells, texts, files, paths, options and host name."""
    written = {}

    def note_writes(write):
        def write_and_note(shared, name, data):
            written[name] = written.get(name, b"") + bytes(data)
            return write(shared, name, data)

        return write_and_note

    def note_locks(model, step):
        written.update({file: file.read_bytes() for file in root.glob("jobs/*/lock")})

    def train(site, task):
        joint = jd.Joint(root, site=site, sites=2, share_metrics=True, min_examples=1)
        experiment = jd.Experiment(
            algorithm=jd.federated(optax.sgd(0.01), local_steps=1),
            task=task._replace(samples=None, report=None),
            steps=1,
            workers=task.stream.workers,
            joint=joint,
            writers=(),
            callbacks=[jd.Callback(note_locks, 1)],
        )
        jd.train(experiment, tmp_path / f"{MARKER}_run{site}", verbose=False)

    for method in ("write_plain", "create_plain"):
        monkeypatch.setattr(Shared, method, note_writes(getattr(Shared, method)))
    monkeypatch.setattr(socket, "gethostname", lambda: f"{MARKER}-host")
    root = tmp_path / "shared"
    data = tmp_path / f"{MARKER}_data"
    data.mkdir()
    joint_jobs.together(*(partial(train, site, make(data)) for site in (0, 1)))

    written |= {file: file.read_bytes() for file in root.rglob("*") if file.is_file()}
    assert {root / "jobs/0/lock", root / "joint.json", "messages/0/1.head"} <= written.keys()
    for name, content in written.items():
        assert MARKER not in str(name)
        assert MARKER.encode() not in content.lower(), name
    received = [Path(x) for x in tmp_path.glob(f"{MARKER}_run1/joint*.json")]
    assert not [file for file in received if MARKER in file.read_text()]
