"""Groups of command-line options that several configs share, each with its help and its checks."""

from jaxdist.run.options.diloco import DiLoCo
from jaxdist.run.options.groups import flatten
from jaxdist.run.options.lora import LoRA
from jaxdist.run.options.privacy import Privacy
from jaxdist.run.options.schedule import Schedule
from jaxdist.run.options.site import Site
from jaxdist.run.options.text import Text

__all__ = ["DiLoCo", "LoRA", "Privacy", "Schedule", "Site", "Text", "flatten"]
