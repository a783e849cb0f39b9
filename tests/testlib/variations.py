"""A second value for every setting, and the means to compare two runs.

The checks in `tests/consistency` are generated from these and from the registries. A new algorithm or setting is
therefore checked without further work, unless it needs an entry in `VARIATIONS` or in `tiny_runs.NEEDS`.
"""

import functools
import hashlib

import jax
import numpy as np
import optax
import pytest
from jax.extend.core import Jaxpr, Literal, jaxprs_in_params
from jax.interpreters import partial_eval

from ddjax import InputError
from ddjax.algorithms import ALGORITHMS
from ddjax.experiments import Settings, build
from ddjax.models import by_name
from ddjax.settings.checks import check_settings
from ddjax.settings.measurements import enabled_measurements
from ddjax.settings.parameters import list_shipped_fields
from ddjax.simulation import Evaluation
from ddjax.simulation.metrics import evaluate_algorithm
from ddjax.simulation.simulation import open_core
from testlib.records import plain_record
from testlib.refusals import check_refusal
from testlib.tiny_runs import FILES, SMALL_MODEL, base_settings, draw_images

FIELDS = list_shipped_fields(Settings)


def _write_files():
    rng = np.random.default_rng(0)
    x, y = draw_images(rng)
    np.savez(FILES / "other.npz", x=x[::-1] + 1, y=y)
    rows = [f"{a:.3f},{b:.3f},{n % 2},{label}" for n, (a, b, label) in enumerate(zip(*x[:, 0, :2].T, y, strict=True))]
    (FILES / "table.csv").write_text("\n".join(["a,b,odd,y", *rows]), "utf-8")
    numbered = [f"{n},{row}" for n, row in enumerate(rows)]
    (FILES / "numbered.csv").write_text("\n".join(["id,a,b,odd,y", *numbered]), "utf-8")
    (FILES / "signals").mkdir()
    for n, label in enumerate(y):
        np.savetxt(FILES / f"signals/{label}_{n}.csv", rng.normal(size=(4, 2)), delimiter=",")
    # The order of the labels depends on the encoding, and every fifth line begins with a minus sign.
    marked = [f"{'-++++'[n % 5]}{n / 7:.3f},{n % 5 / 3:.3f},{'zéā'[label]}" for n, label in enumerate(y)]
    (FILES / "marked.csv").write_text("\n".join(["a,b,y", *marked]), encoding="utf-8")
    np.savez(FILES / "texts.npz", x=[f"text {n} of class {label}" for n, label in enumerate(y)], y=y)
    np.savez(FILES / "clips.npz", x=rng.normal(size=(240, 800)).astype(np.float32) / 8, y=y)
    for folder in ("first", "second"):
        (FILES / folder).mkdir()
        np.savez(FILES / folder / "mnist.npz", x=rng.integers(256, size=(240, 4, 4), dtype=np.uint8), y=y)


_write_files()


def _double_cross_entropy(logits, labels):
    return 2 * optax.softmax_cross_entropy_with_integer_labels(logits, labels)


_TABLE = {"dataset": str(FILES / "table.csv"), "target_column": "y"}
_PRIVATE = {"epsilon": 8.0}
# Setting → its second value, and the settings beside which it matters. Others get a value from `_guess_value`.
VARIATIONS = {
    "dataset": ("digits", {}),
    "target_column": ("odd", _TABLE),
    "ignore_columns": ("a", _TABLE),
    "keep_columns": ("id", _TABLE | {"dataset": str(FILES / "numbered.csv")}),
    "example_unit": ("file", {"dataset": str(FILES / "signals/{label}_*.csv"), "example_unit": "row"}),
    "input_key": ("a", _TABLE),
    "encoding": ("koi8_r", _TABLE | {"dataset": str(FILES / "marked.csv")}),
    "comment": ("-", _TABLE | {"dataset": str(FILES / "marked.csv")}),
    "sample_rate": (16000, {"dataset": str(FILES / "clips.npz"), "sample_rate": 8000}),
    "image_size": (6, {}),
    "max_length": (3, {"dataset": str(FILES / "texts.npz")}),
    "data_dir": (str(FILES / "second"), {"dataset": "mnist", "data_dir": str(FILES / "first")}),
    "target_key": ("odd", {"dataset": "tfds:two_labels", "data_dir": str(FILES), "input_key": "x", "target_key": "y"}),
    "task": ("regression", _TABLE),
    "standardize": ("whole", {}),
    "feature_shift": ("noise:0.5", {}),
    "reference_dataset": ("noise", {}),
    "reference_classes": ("0+1", {}),
    "reference_known": (0.75, {}),
    "reference_bits": (2, {}),
    "extra_test": (str(FILES / "other.npz"), {}),
    "evaluate_on": ("validation", {"validation_examples": 12}),
    "eval_examples": (12, {}),
    "eval_devices": (2, {}),
    "eval_all_at_end": (True, {"eval_devices": 2}),
    "models": ("mlp_6", {}),
    "activation": ("relu", {"models": "mlp_4"}),
    "topology": ("star", {}),
    "mixing_weights": ("lazy_uniform", {}),
    "churn": ("3:2", {}),
    "training_rates": ("2:2", {}),
    "link_rates": ("2:2", {}),
    "clock": ("lan", {}),
    "draws_per_example": (2, {"reference_batch_size": 4}),  # a batch of all examples has no window
    "send_whole_reference": (True, {"reference_batch_size": 4, "draws_per_example": 2}),
    "byzantine": ("flip:0.25", {}),
    "mixing": ("median", {}),
    "parameter_mixing": ("median", {"parameters_every": 1}),
    "compressor": ("uint8", {}),
    "parameter_compressor": ("uint8", {"parameters_every": 1}),
    "choco_step_size": (0.25, {"mixing": "choco"}),
    "parameter_choco_step_size": (0.25, {"parameter_mixing": "choco", "parameters_every": 1}),
    "head": ("norm", {"models": SMALL_MODEL}),
    "client_selection": ("examples", {"participation": 0.5}),
    "server_optimizer": ("adam", {}),
    "server_epsilon": (0.5, {"server_optimizer": "adam"}),
    "over_selection": (0.5, {"participation": 0.5}),
    "deadline": (1000.0, {}),
    "staleness_weight": ("constant", {}),
    "consensus_step_size": (0.125, {}),
    "consensus_step_size_schedule": ("cosine", {}),
    "proxy": ("mlp_4", {}),
    "ablate": ("duals", {}),
    "views": ("plain", {}),
    "reference_batch_size": (8, {}),
    "optimizer": ("momentum", {}),
    "learning_rate_schedule": ("cosine", {}),
    "augment": ("flip", {}),
    "loss_function": (plain_record(loss=_double_cross_entropy).loss_function, {}),
    "frozen": ("bias", {}),
    "personal_steps": (2, {"private_test": 0.25}),
    "audit": (True, {"private_test": 0.25}),
    "clipping_norm": (0.5, _PRIVATE),
    "epsilon": (8.0, {}),
    "client_epsilon": (8.0, {}),
    "delta": (1e-3, {"client_epsilon": 8.0}),
    "metrics": ("f1_macro", {}),
    "mixing_product": ("gather", {"mixing_product": "dense"}),
    "precision": ("float64", {}),
    "weights": (str(FILES / "linear.safetensors"), {}),
    "rounds": (6, {"learning_rate_schedule": "cosine"}),
}
# Settings that these checks leave to other tests, with the reasons.
UNCHECKED = {
    "algorithm": "every check is repeated for each algorithm",
    **dict.fromkeys(("include", "recommended"), "it changes a run only through other settings"),
    "position_mask": "it needs a user's model with positions; see tests/api/test_batch_losses.py",
    "adapters": "it needs PyTorch",
    "second_model": "it needs a user's protocol; see tests/algorithms/test_protocol_features.py",
    "server_model": "it needs a user's protocol; see tests/algorithms/test_protocols.py",
    **dict.fromkeys(("eval_every", "target_accuracy"), "it acts on the host, in the same way for all algorithms"),
    **dict.fromkeys(
        ("output_dir", "checkpoint_every", "checkpoint_minutes", "model_megabytes", "resume", "tensorboard"),
        "it concerns only the files",
    ),
    **dict.fromkeys(
        (
            "debug",
            "host_devices",
            "coordinator_address",
            "num_processes",
            "process_id",
            "autotune",
            "cuda_graph",
            "convolution",
        ),
        "it says how a program runs, and must not change the results",
    ),
}
CHECKED = [name for name in FIELDS if name not in UNCHECKED]


def _guess_value(field, present):
    if field.kind is bool:
        return not present
    if field.registry:
        return next(
            entry.name for entry in field.registry.own.values() if entry.name != present and not entry.arguments
        )
    assert field.kind in (int, float), f"add a second value of {field.name} to VARIATIONS"
    return (present / 2 or 0.25) if field.kind is float else 3 if present == 2 else 6 if present == 4 else 2


def vary(algorithm, name, **context):
    """Return the keywords of two runs that differ only in the setting `name`."""
    value, beside = VARIATIONS.get(name, (None, {}))
    applicable = {
        *ALGORITHMS[algorithm].names,
        *check_settings(plain_record(**base_settings(algorithm))).used,
        "epsilon",
    }
    beside = {key: value for key, value in beside.items() if key in applicable or FIELDS[key].section == "Data"}
    first = base_settings(algorithm, **beside | context)
    if name == "weights":
        _write_weights()
    if name == "target_key":
        _write_tfds()
    return first, first | {name: value or _guess_value(FIELDS[name], first.get(name, FIELDS[name].default))}


@functools.cache
def _write_weights():
    from safetensors.numpy import save_file

    start = build(**base_settings("local")).population.groups[0].learner.init(jax.random.key(5)).params
    save_file(jax.tree.map(np.array, by_name(start)), FILES / "linear.safetensors")


@functools.cache
def _write_tfds():
    import tensorflow_datasets as tfds

    kinds = tfds.features
    features = {"x": kinds.Tensor(shape=(2,), dtype=np.float32), "y": kinds.ClassLabel(num_classes=3)}
    features = kinds.FeaturesDict(features | {"odd": kinds.ClassLabel(num_classes=2)})
    examples = [(n, {"x": np.float32([n / 7, n % 5]), "y": n % 3, "odd": n % 2}) for n in range(240)]

    class TwoLabels(tfds.core.GeneratorBasedBuilder):
        VERSION = tfds.core.Version("1.0.0")

        def _info(self):
            return tfds.core.DatasetInfo(builder=self, features=features)

        def _split_generators(self, manager):
            return {"train": self._generate_examples()}

        def _generate_examples(self):
            yield from examples

    small_shards = tfds.download.DownloadConfig(num_shards=3)  # TFDS loses examples of Parquet files above 100 rows
    TwoLabels(data_dir=FILES, file_format="parquet").download_and_prepare(download_config=small_shards)


def is_used(keywords, name):
    """Return whether a run accepts its settings, and does not list `name` as not used."""
    try:
        return name in check_settings(plain_record(**keywords)).used
    except InputError as error:
        check_refusal(keywords["algorithm"], error)
        return False


def try_build(keywords, like=None):
    """Build an experiment, or return `None` if the run refuses its settings as `refusals.py` expects."""
    if keywords.get("epsilon") or keywords.get("client_epsilon") or keywords.get("audit"):
        pytest.importorskip("dp_accounting")
    try:
        return build(like=like and like.simulation, **{"seed": 0} | keywords)  # so that no noise is secret
    except InputError as error:
        check_refusal(keywords["algorithm"], error)
        return None


def _describe_array(array):
    if isinstance(array, jax.Array) and jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key):
        array = jax.random.key_data(array)
    return hashlib.sha1(np.asarray(array).tobytes()).hexdigest()


def _describe_equations(jaxpr):
    numbers = {variable: n for n, variable in enumerate([*jaxpr.constvars, *jaxpr.invars])}

    def name(atom):
        return _describe_array(atom.val) if isinstance(atom, Literal) else numbers.setdefault(atom, len(numbers))

    for equation in jaxpr.eqns:
        plain = [value for value in equation.params.values() if isinstance(value, int | float | tuple)]
        yield (
            equation.primitive.name,
            [value for value in plain if "0x" not in (text := repr(value)) and "{" not in text],
        )
        yield (
            [*map(name, equation.invars)],
            [(name(variable), variable.aval.str_short()) for variable in equation.outvars],
        )
        for inner in jaxprs_in_params(equation.params):
            yield from _describe_equations(inner)
    yield [*map(name, jaxpr.outvars)]


@functools.lru_cache(maxsize=8)
def _describe_operations(whole):
    """Return a digest of the operations that reach a result, and which constants and inputs they read."""
    jaxpr = Jaxpr(
        [],
        [*whole.constvars, *whole.invars],
        whole.outvars,
        whole.eqns,
        whole.effects,
        whole.debug_info.with_unknown_names(),
    )
    jaxpr, live = partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    return hashlib.sha1(repr([*_describe_equations(jaxpr)]).encode()).hexdigest(), live


def _describe_program(closed, inputs):
    operations, live = _describe_operations(closed.jaxpr)
    values = [value for value, read in zip([*closed.consts, *jax.tree.leaves(inputs)], live, strict=True) if read]
    arrays = [_describe_array(value) for value in values if not isinstance(value, jax.ShapeDtypeStruct)]
    return operations, arrays


def describe_run(experiment):
    """Yield, without compiling, everything that determines a run's results; the cheap parts come first."""
    simulation, settings = experiment.simulation, experiment.record
    key, state = jax.random.key(settings.seed), simulation.shapes.state
    inputs = simulation.problem, simulation.hyperparameters

    def evaluate(state, problem, values):
        return evaluate_algorithm(open_core(simulation).make(values), state, problem, None)

    noise_key = None if simulation.problem.protection is None else key
    yield "round", _describe_program(simulation.traced.jaxpr, (key, state, *inputs, noise_key))
    yield "bytes", simulation.message_bytes
    start = Evaluation(0, "", np.zeros(0), 0.0, 0.0, 0.0, 0.0, 0, None, 0.0)
    yield "reference", simulation.count_reference_bytes(start)
    yield "time", jax.tree.map(_describe_array, simulation.timing)
    yield "measurements", [choice.spec for choice in enabled_measurements(settings)]
    yield "last evaluation", settings.eval_all_at_end and "device_sample" in experiment.algorithm.extras
    with jax.enable_x64(settings.precision == "float64"), jax.set_mesh(simulation.mesh):
        start = _describe_program(simulation._init._jitted.trace(key, *inputs).jaxpr, (key, *inputs))
        scores = _describe_program(jax.jit(evaluate).trace(state, *inputs).jaxpr, (state, *inputs))
    yield "initialization", start
    yield "evaluation", scores
    if "start" in experiment.algorithm.extras:  # a step on the host, which has no program
        yield "start", jax.tree.map(_describe_array, simulation.init(key))


def find_difference(first, second):
    """Return the name of the first part in which two experiments differ, or an empty string."""
    pairs = zip(describe_run(first), describe_run(second), strict=True)
    return next((a[0] for a, b in pairs if a != b), "")
