"""Skips the rasterization of `run.png` in tests that are about something else.

It takes a quarter of the time of a small run. The figure is still made from the run's metrics, and the file
is still written, with one pixel.
"""

import io
from unittest import mock

from matplotlib.figure import Figure
from PIL import Image

# All other tests rasterize, among them those of the commands, the configs and the reports.
TESTS = (
    "tests/adapter/",
    "tests/algorithms/features/",
    "tests/dp_sgd/",
    "tests/execution/",
    "tests/sites/",
    "tests/processes/",
    "tests/releases/stored/",
    "tests/run/identity/",
    "tests/run/loop/",
    "tests/run/sites/",
    "tests/run/record/",
    "tests/run/sweeps/",
    "tests/run/test_",
    "tests/storage/",
    "tests/tasks/tables/",
)
# These draw metrics with unusual names and values, or look at the picture.
EXCEPTIONS = ("tests/run/loop/test_any_metrics.py", "tests/run/loop/test_script.py")


class BlankFigure(Figure):
    def savefig(self, file, **options):
        if isinstance(file, io.BytesIO) and options["format"] == "png":
            return Image.new("1", (1, 1)).save(file, "png")
        return super().savefig(file, **options)


def patch():
    return mock.patch("jaxdist.run.reports.plots.Figure", BlankFigure)
