"""Only the formats that this version knows are read."""

import json

import pytest

import jaxdist as jd
from jaxdist.storage import manifest


def test_the_next_format_is_rejected(tmp_path):
    file = tmp_path / manifest.MANIFEST
    file.write_text(json.dumps({"format": manifest.FORMAT + 1}))
    with pytest.raises(jd.Refused, match="a newer jaxdist wrote it"):
        manifest.read_json(file)
