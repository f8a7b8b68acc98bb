"""Weighted averages over neighbors on a graph: exact, compressed, or under faults."""

from jaxdist.communication.mixing.compressed import change_compressed as change_compressed
from jaxdist.communication.mixing.exact import arriving as arriving
from jaxdist.communication.mixing.exact import change as change
from jaxdist.communication.mixing.exact import mix as mix
from jaxdist.communication.mixing.exact import pass_on as pass_on
from jaxdist.communication.mixing.faulty import arrives as arrives
from jaxdist.communication.mixing.rounds import check_size as check_size
from jaxdist.communication.mixing.rounds import distinct_rounds as distinct_rounds
from jaxdist.communication.mixing.rounds import gathers as gathers
