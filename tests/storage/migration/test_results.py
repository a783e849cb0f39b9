"""What only the first commits stored differently in their results."""

import pandas as pd

from ddjax.storage.migration.results import find_unmarked_divergence, restore_owners


def test_only_the_first_commits_quoted_the_names_of_owners():
    stored = ["“=north”", "“south”", "west"]
    assert restore_owners({"revision": 0}, stored) == ["=north", "“south”", "west"]
    assert restore_owners({"revision": 1}, stored) == stored


def test_a_grown_error_counts_as_divergence_only_without_the_monitor():
    errors = {"cell": ["early", "early", "good", "good", "late", "late"], "mse": [1, 1e9, 1, 0.5, 1, 1e9]}
    revisions = pd.Series({"early": 0, "good": 0, "late": 14})
    assert list(find_unmarked_divergence(pd.DataFrame(errors), revisions)) == ["early"]
