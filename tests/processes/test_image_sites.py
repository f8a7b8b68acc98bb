"""Sites that keep their pictures train one model: each process reads a folder that only it has."""

import pytest
import runs
from stand_ins import prepared_sets

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_sites_with_different_classes_and_numbers_of_images_train_together(tmp_path):
    """As on different computers the folders have one name, `~/pictures`."""
    prepared_sets.write_vit(tmp_path / "vit")
    # The second has two batches of test pictures, the first one.
    prepared_sets.write_pictures(tmp_path / "0" / "pictures", classes=1)
    prepared_sets.write_pictures(tmp_path / "1" / "pictures", classes=2, count=200)
    port, config = runs.free_port(), str(runs.CONFIGS / "image_folder.py")
    options = (
        *("--folder", "~/pictures", "--local", "--classes", "class 0", "class 1"),
        *("--pretrained", str(tmp_path / "vit"), "--side", "16", "--steps", "3"),
    )
    sites = [
        runs.join(i, port, config, tmp_path / "run", *options, HOME=str(tmp_path / str(i)))
        for i in range(2)
    ]
    for site in sites:
        code, _, err = runs.ended(site)
        assert code == 0, err
    last = runs.lines(tmp_path / "run")[-1]
    assert last["step"] == 3
    # All pictures get the same class, of which the sites have 4 + 40 of 84.
    assert last["test/accuracy"] in (pytest.approx(44 / 84), pytest.approx(40 / 84))
