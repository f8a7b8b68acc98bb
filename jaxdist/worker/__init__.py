"""Collectives between workers on any number of devices; the only package that knows the device layout."""

from jaxdist.worker.collectives import PyTree as PyTree
from jaxdist.worker.collectives import all_gather as all_gather
from jaxdist.worker.collectives import all_to_all as all_to_all
from jaxdist.worker.collectives import permute as permute
from jaxdist.worker.collectives import shift as shift
from jaxdist.worker.flat import flatten as flatten
from jaxdist.worker.flat import unflatten as unflatten
from jaxdist.worker.lanes import are_per_worker as are_per_worker
from jaxdist.worker.lanes import is_per_worker as is_per_worker
from jaxdist.worker.lanes import together as together
from jaxdist.worker.lanes import vary as vary
from jaxdist.worker.precision import accumulation_dtype as accumulation_dtype
from jaxdist.worker.scope import AXIS as AXIS
from jaxdist.worker.scope import Masks as Masks
from jaxdist.worker.scope import Scope as Scope
from jaxdist.worker.scope import alive as alive
from jaxdist.worker.scope import bucket_bytes as bucket_bytes
from jaxdist.worker.scope import count as count
from jaxdist.worker.scope import forbid_communication as forbid_communication
from jaxdist.worker.scope import forbid_messages as forbid_messages
from jaxdist.worker.scope import global_index as global_index
from jaxdist.worker.scope import in_scope as in_scope
from jaxdist.worker.scope import index as index
from jaxdist.worker.scope import is_reproducible as is_reproducible
from jaxdist.worker.scope import is_unbound as is_unbound
from jaxdist.worker.scope import present as present
from jaxdist.worker.scope import present_count as present_count
from jaxdist.worker.scope import with_faults as with_faults
from jaxdist.worker.scope import with_worker_count as with_worker_count
from jaxdist.worker.sums import group_mean as group_mean
from jaxdist.worker.sums import integer_mean as integer_mean
from jaxdist.worker.sums import integer_mean_of as integer_mean_of
from jaxdist.worker.sums import integer_terms as integer_terms
from jaxdist.worker.sums import mean as mean
from jaxdist.worker.sums import ordered_sum as ordered_sum
from jaxdist.worker.sums import reduce_scatter as reduce_scatter
from jaxdist.worker.sums import sum as sum

__all__ = [
    "AXIS",
    "accumulation_dtype",
    "alive",
    "all_gather",
    "all_to_all",
    "count",
    "flatten",
    "global_index",
    "group_mean",
    "index",
    "integer_mean",
    "is_per_worker",
    "is_reproducible",
    "mean",
    "ordered_sum",
    "permute",
    "present",
    "present_count",
    "reduce_scatter",
    "shift",
    "sum",
    "together",
    "unflatten",
    "vary",
    "with_worker_count",
]
