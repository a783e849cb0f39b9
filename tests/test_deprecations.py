"""The check that every test makes: ddjax uses nothing that a dependency has deprecated."""

import pytest
from testlib.deprecations import record_deprecations


def call_from(module, function):
    return eval("lambda: function()", {"__name__": module, "function": function})


@pytest.mark.filterwarnings("ignore:old")
@pytest.mark.parametrize(
    ("callers", "is_caused"), [(["ddjax.data"], True), (["other", "ddjax.data"], False), (["user"], False)]
)
def test_only_a_direct_call_of_ddjax_counts(callers, is_caused, deprecations):
    function = eval("lambda: __import__('warnings').warn('old', FutureWarning)", {"__name__": "library.part"})
    for module in callers:
        function = call_from(module, function)
    with record_deprecations() as calls:
        function()
    assert calls == (["ddjax.data:1 calls library"] if is_caused else [])
    deprecations.clear()
