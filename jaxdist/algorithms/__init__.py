"""The distributed training algorithms, one file each."""

from jaxdist.algorithms import learning_rates as learning_rates
from jaxdist.algorithms import privacy as privacy
from jaxdist.algorithms import pruning as pruning
