"""Groups of command-line options that several configs share, each with its help and its checks."""

from jaxdist.run.options.diloco import DiLoCo as DiLoCo
from jaxdist.run.options.groups import flatten as flatten
from jaxdist.run.options.lora import LoRA as LoRA
from jaxdist.run.options.privacy import Privacy as Privacy
from jaxdist.run.options.schedule import Schedule as Schedule
from jaxdist.run.options.site import Site as Site
from jaxdist.run.options.text import Text as Text

__all__ = ["DiLoCo", "LoRA", "Privacy", "Schedule", "Site", "Text", "flatten"]
