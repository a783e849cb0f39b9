"""Check 4: every setting with which inputs stay sparse gives the results of dense inputs."""

import numpy as np
import pytest
import scipy.sparse
from testlib.records import plain_record
from testlib.samples import sample
from testlib.tiny_runs import base_settings
from testlib.variations import CHECKED, VARIATIONS, is_used, try_build, vary

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.data import sparse as sparse_data
from ddjax.experiments.construction import sparse

MATRIX = scipy.sparse.random_array((240, 12), density=0.2, dtype=np.float32, rng=np.random.default_rng(0)).tocsr()
DATA = {"dataset": (MATRIX, np.arange(240) % 3), "models": "logistic", "reference_size": None}
# Settings that describe other kinds of files or models.
NAMES = [name for name in CHECKED if not {name, *VARIATIONS.get(name, (0, {}))[1]} & {"dataset", "models"}]


def list_obstacles(keywords):
    return [*sparse.list_dense_settings(plain_record(**keywords))]


SPARSE_ALGORITHMS = [name for name in ALGORITHMS.own if not list_obstacles(base_settings(name, reference_size=None))]


def find_difference(keywords, monkeypatch):
    """Return the largest difference between the losses and the scores of a sparse and a dense run."""
    results = []
    for threshold in (1, 0):
        monkeypatch.setattr(sparse, "_LARGE", threshold)
        experiment = try_build(keywords)
        assert experiment, "the run refuses these settings, so VARIATIONS needs others"
        assert sparse.is_sparse(experiment.problem, experiment.facts) == bool(threshold)
        last = experiment.run()[-1]
        results.append(np.append(last.score, last.loss))
    return np.nanmax(abs(results[0] - results[1]))


def find_run(name):
    """Return the keywords of a run that uses the second value of a setting; `None` if no sparse algorithm uses it."""
    for algorithm in ("fedavg", "dsgd", *SPARSE_ALGORITHMS):
        second = vary(algorithm, name)[1]
        keywords = second | DATA | {name: second[name]}
        if is_used(keywords, name):
            return keywords
    return None


RUNS = {name: keywords for name in NAMES if (keywords := find_run(name))}
OBSTACLES = [name for name, keywords in RUNS.items() if list_obstacles(keywords)]
HARMLESS = [name for name in RUNS if name not in OBSTACLES]


@pytest.mark.parametrize("name", OBSTACLES)
def test_a_setting_that_needs_dense_inputs_is_named(name):
    is_named = any(str(RUNS[name][name]) in text for text in list_obstacles(RUNS[name]))
    assert is_named or VARIATIONS[name][1], "only a setting beside it may be the obstacle"


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("name", sample(HARMLESS, 2, slow=4))
def test_any_other_setting_keeps_the_results(name, monkeypatch):
    assert find_difference(RUNS[name], monkeypatch) < 1e-5


def test_only_the_settings_that_read_or_change_inputs_are_obstacles():
    obstacles = {"standardize", "feature_shift", "feature_views", "new_devices", "extra_test", "weights", "clock"}
    obstacles |= {"byzantine", "augment", "epsilon", "audit", "clipping_norm", "deadline", "over_selection"}
    obstacles |= {"loss_function", "frozen", "image_size", "max_length"}
    for name in NAMES:
        keywords = vary("fedavg", name)[1] | DATA
        if is_used(keywords, name) and not name.startswith("reference"):
            assert bool(list_obstacles(keywords)) == (name in obstacles), name


def test_the_defaults_of_an_algorithm_are_no_obstacle():
    texts = [text for name in ALGORITHMS.own for text in list_obstacles({"algorithm": name, "models": "logistic"})[:1]]
    assert {text.partition("=")[0] for text in texts} == {"--algorithm", "--clock"}


@pytest.mark.second_tier("training")
def test_the_check_finds_a_setting_that_changes_the_row_numbers(monkeypatch):
    monkeypatch.setattr(sparse, "_SPARSE_SETTINGS", {*sparse._SPARSE_SETTINGS, "feature_shift"})
    assert find_difference(base_settings("dsgd", **DATA, feature_shift="noise:0.5"), monkeypatch) > 1e-3


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"clock": "phones"}, "but clock='phones' needs dense inputs"),
        ({"models": "mlp"}, "but models='mlp' needs dense inputs"),
        ({"algorithm": "distillation"}, "but algorithm='distillation' needs dense inputs"),
        ({"models": "linear", "dataset": (MATRIX.ceil().astype(int), np.arange(240) % 3)}, "standardize integers"),
    ],
)
def test_a_refusal_names_the_setting_that_needs_dense_inputs(settings, message, monkeypatch):
    monkeypatch.setattr(sparse, "_LARGE", 1)
    monkeypatch.setattr(sparse_data, "_LARGEST", 1)
    with pytest.raises(ddjax.InputError, match=message):
        ddjax.train(**base_settings("dsgd", **DATA) | settings, verbose=False)


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r", "\r\r\n"])
def test_a_libsvm_file_may_have_any_line_ends(end, tmp_path):
    (path := tmp_path / "a.libsvm").write_bytes(f"1 1:1 3:2 # a comment{end}-1 2:5{end}".encode() * 10)
    dataset = ddjax.load_dataset(str(path))
    np.testing.assert_array_equal(dataset.x_train.sum(0) + dataset.x_test.sum(0), [10, 50, 20])
