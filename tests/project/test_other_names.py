"""Names by which others know a method lead to the one of jaxdist."""

import optax
import pytest

import jaxdist as jd
from jaxdist import other_names


@pytest.mark.parametrize("name", [*other_names.CALLS, "FedAvg", "Power_SGD"])
def test_the_error_suggests_code_that_works(name):
    with pytest.raises(AttributeError, match=rf"there is no jd\.{name}; .* write jd\.") as error:
        getattr(jd, name)
    line = str(error.value).partition("write ")[2]
    assert isinstance(
        eval(line, {"jd": jd, "optax": optax, "optimizer": optax.sgd(0.1)}), jd.Algorithm
    )


def test_other_names_are_missing_as_in_any_module():
    assert not hasattr(jd, "fedavg")
    with pytest.raises(AttributeError, match="no_such_name"):
        _ = jd.no_such_name
