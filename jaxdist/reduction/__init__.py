"""Means over all workers: exact, sharded, compressed, robust, or of low rank."""

from jaxdist.reduction.base import Reducer as Reducer
from jaxdist.reduction.base import Residual as Residual
from jaxdist.reduction.base import mean as mean
from jaxdist.reduction.base import mean_bytes as mean_bytes
from jaxdist.reduction.compressed_all_reduce import Average as Average
from jaxdist.reduction.compressed_all_reduce import average as average
from jaxdist.reduction.compressed_all_reduce import average_bytes as average_bytes
from jaxdist.reduction.reducers import FeedbackResidual as FeedbackResidual
from jaxdist.reduction.reducers import chosen as chosen
from jaxdist.reduction.reducers import reducer as reducer
from jaxdist.reduction.robust_sharded import Robust as Robust
from jaxdist.reduction.votes import majority as majority
from jaxdist.reduction.votes import majority_bytes as majority_bytes
