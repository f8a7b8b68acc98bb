"""Pictures with boxes as TFDS prepares VOC: read by index, tested and learned from."""

import io

import jax
import numpy as np
import pytest
import tensorflow_datasets as tfds
from PIL import Image
from tensorflow_datasets.core.registered import skip_registration

import jaxdist as jd

pytestmark = pytest.mark.slow

NAMES = ["cat", "dog", "emu"]
# Upper, left, lower and right side, as TFDS has them.
BOXES = [[0.0, 0.25, 0.5, 1.0], [0.5, 0.0, 1.0, 0.5]]


@pytest.fixture
def prepared(tmp_path, monkeypatch):
    """Six pictures for training and three for tests; the second of their boxes is difficult."""
    with skip_registration():

        class Voc(tfds.core.GeneratorBasedBuilder):
            """Named and shaped as the stock builder, without what that downloads."""

            VERSION = tfds.core.Version("5.0.0")
            BUILDER_CONFIGS = (tfds.core.BuilderConfig(name="2007", version="5.0.0"),)

            def _info(self):
                marked = {
                    "label": tfds.features.ClassLabel(names=NAMES),
                    "bbox": tfds.features.BBoxFeature(),
                    "is_difficult": np.bool_,
                }
                features = {
                    "image": tfds.features.Image(),
                    "objects": tfds.features.Sequence(marked),
                }
                return tfds.core.DatasetInfo(
                    builder=self, features=tfds.features.FeaturesDict(features)
                )

            def _split_generators(self, dl_manager):
                return {
                    "train": self._generate_examples(6),
                    "validation": self._generate_examples(3),
                }

            def _generate_examples(self, count):
                for i in range(count):
                    file = io.BytesIO()
                    Image.new("RGB", (40 + i, 30), (50 * i,) * 3).save(file, "png")
                    file.seek(0)
                    objects = [
                        {"label": 2 - k, "bbox": tfds.features.BBox(*box), "is_difficult": k == 1}
                        for k, box in enumerate(BOXES)
                    ]
                    yield i, {"image": file, "objects": objects if i else []}

    Voc.name = "voc"
    Voc(config="2007", data_dir=tmp_path, file_format="array_record").download_and_prepare()
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path))
    return "tfds:voc/2007"


def test_prepared_boxes_are_learned_and_tested(prepared):
    task = jd.tasks.detection(
        name=prepared, workers=2, side=32, batch_size=3, smallest_crop=1.0, test_pictures=2
    )
    assert task.metadata["classes"] == NAMES
    batch = task.stream.batch(0)
    assert batch["image"].shape == (2, 3, 32, 32, 3)
    full = batch["label"][..., 0] >= 0
    assert full.sum() == 5  # one picture has no boxes
    assert (batch["label"][full][:, :3] == [2, 1, -1]).all()
    assert (batch["crowd"][full][:, :3] == [False, True, False]).all()
    (tests,) = task.evaluations["test"].batches()
    assert tests["image"].shape == (2, 32, 32, 3)
    left_first = np.array(BOXES)[:, [1, 0, 3, 2]]
    np.testing.assert_allclose(tests["box"][tests["label"][:, 0] >= 0][0, :2], left_first)
    params = jax.eval_shape(task.init, jax.random.key(0))
    rows = {name: leaf[0] for name, leaf in batch.items()}
    loss, _ = jax.eval_shape(task.loss_fn, params, rows, jax.random.key(0))
    assert loss.shape == ()
