"""The distributed training algorithms, one file each."""

from jaxdist.algorithms.local_updates import privacy as privacy
from jaxdist.algorithms.optax_tools import learning_rates as learning_rates
from jaxdist.algorithms.optax_tools import pruning as pruning
