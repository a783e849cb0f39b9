"""The objects in settings keep their meaning in a pickle, and stored results notice when they change."""

import copy
import dataclasses
import pickle
import threading
import types
from functools import partial

import jax
import numpy as np
import optax
import pytest
import scipy.sparse
from flax import nnx
from testlib.records import plain_record

import ddjax
from ddjax.backend.hashing.identity import identify
from ddjax.experiments import Settings
from ddjax.learning import OPTIMIZERS
from ddjax.mixing import compression
from ddjax.models import MODELS
from ddjax.models.modules import module_entry
from ddjax.settings.objects import Code, bind_components, list_code
from ddjax.storage.changes.code_changes import compare_code

X, Y = np.random.default_rng(0).random((40, 4), "f"), np.arange(40) % 2


def mlp(rngs):
    return nnx.Linear(4, 2, rngs=rngs)


def repickle(value):
    return pickle.loads(pickle.dumps(value))


@pytest.mark.parametrize("duplicate", [repickle, copy.copy, copy.deepcopy])
def test_settings_keep_their_objects(duplicate):
    settings = Settings(models=mlp, dataset=(X, Y))
    restored = duplicate(settings)
    assert restored == settings != dataclasses.replace(settings, models="mlp")
    assert restored.models is mlp
    assert MODELS[duplicate(plain_record(models=mlp)).models].source.source is mlp
    np.testing.assert_equal(*(ddjax.load_dataset(data).x_train for data in (restored.dataset, (X, Y))))


def test_a_pickle_keeps_local_functions_or_refuses():
    assert repickle(Settings(optimizer=optax.sgd(0.5))).optimizer.update(2.0, (optax.EmptyState(),) * 2)[0] == -1
    settings = plain_record(optimizer=optax.sgd(0.5))
    optimizer = OPTIMIZERS[repickle(settings).optimizer].build(0)
    assert optimizer.update(2.0, optimizer.init(0.0))[0] == -1
    with pytest.raises(ddjax.InputError, match=r"model 'lambda' cannot be pickled.*lock"):
        pickle.dumps(plain_record(models=lambda rngs, lock=threading.Lock(): mlp(rngs)))  # noqa: B008


def test_a_registered_component_does_not_come_back_as_the_builtin_one():
    with MODELS.lend(entry := module_entry(mlp)):
        restored = repickle(plain_record(models="mlp"))
        assert MODELS[bind_components(restored).models] is entry
    with pytest.raises(ddjax.InputError, match="user's model 'mlp', which this process has not registered"):
        bind_components(restored)


def test_a_function_does_not_replace_the_name_beside_it():
    assert plain_record(models=[mlp, "mlp"], devices=2).models == "mlp_2:1+mlp:1"


@dataclasses.dataclass(frozen=True, slots=True)
class Slots:
    width: object


@dataclasses.dataclass
class ModelConfig:
    width: int
    rounds: int = 1


class Computed:
    def __init__(self, hidden):
        self._hidden = hidden

    @property
    def size(self):
        return self._hidden


def hashes(config, read):
    return list_code(Settings(models=lambda: read(config)).values())


@pytest.mark.parametrize(
    ("make", "read"),
    [
        (Slots, lambda config: config.width),
        (lambda width: ModelConfig(Slots(width)), lambda config: config.width.width),
        (ModelConfig, lambda config: dataclasses.asdict(config)),
        (ModelConfig, lambda config: config.__dict__),
        (lambda width: types.SimpleNamespace(width=width), lambda config: vars(config)),
        (lambda width: types.SimpleNamespace(size_1=width), lambda config, n=1: getattr(config, f"size_{n}")),
        (dataclasses.make_dataclass("Made", ["width"]), lambda config: config.width),
        (Computed, lambda config: config.size),
    ],
)
def test_a_changed_field_changes_the_hashes(make, read):
    assert hashes(make(3), read) == hashes(make(3), read) != hashes(make(4), read)


def test_a_global_variable_with_the_name_of_an_attribute_may_change(monkeypatch):
    before = identify(Computed)
    monkeypatch.setitem(globals(), "_hidden", 1)
    assert identify(Computed) == before


def test_a_field_that_no_code_reads_may_change():
    assert hashes(ModelConfig(3, 1), read := lambda config: config.width) == hashes(ModelConfig(3, 2), read)


@pytest.mark.second_tier("integration")
def test_a_sweep_notices_a_changed_slot(tmp_path):
    def sweep(config):
        ddjax.sweep(
            models=lambda rngs: nnx.Linear(4, 2, use_bias=config.width, rngs=rngs), dataset=(X, Y), algorithm="local",
            devices=2, rounds=1, output_dir=tmp_path, verbose=False,
        )  # fmt: skip

    sweep(Slots(True))
    with pytest.raises(ddjax.InputError, match=r"model lambda.* has changed .*Slots.width"):
        sweep(Slots(False))
    sweep(Slots(True))


def reading(value):
    return lambda x: (x, value)


def scaling(wrap):
    return lambda n: wrap(lambda x, weights=np.full(3, n): weights * x)  # noqa: B008


HIDDEN = {
    **{wrap.__name__: scaling(wrap) for wrap in (jax.jit, jax.vmap, jax.grad, jax.custom_jvp, jax.checkpoint, nnx.jit)},
    "slice": slice,
    "range": range,
    "activation": lambda n: (jax.nn.relu, jax.nn.relu6)[n - 1],
    "jitted library function": lambda n: (jax.numpy.sin, jax.numpy.cos)[n - 1],
    "ufunc": lambda n: (np.sin, np.cos)[n - 1],
    "key": jax.random.key,
    "generator": np.random.default_rng,
    "layer": lambda n: nnx.Linear(2, 2, rngs=nnx.Rngs(n)),
    "sparse matrix": lambda n: scipy.sparse.eye_array(3) * n,
    "shape": lambda n: np.zeros(4).reshape(n, -1),
    "digits": lambda n: ((1, 23), (12, 3))[n - 1],
    "set of pairs": lambda n: {(n, 0)},
    "optimizer": optax.adamw,
    "namesakes": lambda n: (jax.scipy.stats.norm.logpdf, jax.scipy.stats.laplace.logpdf)[n - 1],
    "compressor": lambda n: (compression.top_k, compression.random_k)[n - 1](0.5),
    "repetition": lambda n: (mlp, repickle, (mlp, repickle)[n - 1]),
}


@pytest.mark.parametrize("make", HIDDEN.values(), ids=HIDDEN)
def test_an_identity_looks_into_the_objects_of_libraries(make):
    first, again, second = (identify(reading(make(n))) for n in (1, 1, 2))
    assert first == again != second
    record = first.to_json() | {"versions": dict.fromkeys(first.versions, "0")}  # as before an upgrade of everything
    assert not compare_code(Code("loss", "mine", again), record, "").refusal
    assert compare_code(Code("loss", "mine", second), record, "").refusal


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("values", "message"),
    [([*map(HIDDEN["jit"], (1, 2))], "has changed"), ([(n for n in ())] * 2, "generator, which cannot be compared")],
)
def test_a_stored_sweep_never_takes_hidden_code_for_unchanged(tmp_path, values, message):
    def sweep(value):
        untraced = {"size": ddjax.Metric(lambda outputs, y: value and len(y), numpy=True)}
        ddjax.sweep(algorithm="local", metrics=untraced, dataset=(X, Y), devices=2, rounds=1, output_dir=tmp_path)

    sweep(values[0])
    with pytest.raises(ddjax.InputError, match=message):
        sweep(values[1])


class Unreadable:
    def __array__(self, *arguments, **options):
        raise RuntimeError("the buffer was donated")


def test_an_object_that_cannot_be_hashed_is_named():
    deep = []
    for _ in range(5000):
        deep = [deep]
    assert [identify(value).opaque for value in (reading(Unreadable()), deep, mlp)] == ["Unreadable", "list", ""]


def test_public_functions_can_be_sent_to_a_process_pool():
    for name in ddjax.__all__:
        if callable(function := getattr(ddjax, name)) and not isinstance(function, types.ModuleType):
            assert repickle(function) is function
    assert repickle(ddjax.convergence) is ddjax.convergence


def test_partials_differ_in_their_keywords():
    first, same, changed = (identify(partial(optax.sgd, momentum=momentum)) for momentum in (0.5, 0.5, 0.9))
    assert first == same != changed
