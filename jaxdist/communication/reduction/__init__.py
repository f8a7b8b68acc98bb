"""Means over all workers: exact, sharded, compressed, robust, or of low rank."""

from jaxdist.communication.reduction.base import Reducer as Reducer
from jaxdist.communication.reduction.base import Residual as Residual
from jaxdist.communication.reduction.base import mean as mean
from jaxdist.communication.reduction.base import mean_bytes as mean_bytes
from jaxdist.communication.reduction.compressed_all_reduce import Average as Average
from jaxdist.communication.reduction.compressed_all_reduce import average as average
from jaxdist.communication.reduction.compressed_all_reduce import average_bytes as average_bytes
from jaxdist.communication.reduction.reducers import FeedbackResidual as FeedbackResidual
from jaxdist.communication.reduction.reducers import choose_reducer as choose_reducer
from jaxdist.communication.reduction.reducers import reducer as reducer
from jaxdist.communication.reduction.robust_sharded import Robust as Robust
from jaxdist.communication.reduction.votes import majority as majority
from jaxdist.communication.reduction.votes import majority_bytes as majority_bytes
