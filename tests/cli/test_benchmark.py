"""`scripts/benchmark.py`: its output, its refusals, its counts, and PyTorch doing the same work."""

import importlib
import json
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
import pytest
from testlib.commands import benchmark as call
from testlib.commands import one_line
from testlib.small import jit

from ddjax.extensions.benchmarks import jobs, workloads
from ddjax.extensions.benchmarks.settings import BenchmarkSettings, expand_cases
from ddjax.extensions.benchmarks.workloads import Case
from ddjax.learning import draw_without_replacement, round_keys

KEY = jax.random.key(1)
TINY = [
    "--models=linear",
    "--devices=4",
    "--batch_size=2",
    "--reference_batch_size=3",
    "--repeats=2",
    "--seconds=0.001",
]


@pytest.fixture
def in_this_process(monkeypatch):
    """Measure without a new process for each row, as test_benchmark_targets.py starts them."""
    monkeypatch.setattr(jobs, "ProcessPoolExecutor", lambda count, context: ThreadPoolExecutor(count))


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("in_this_process")
def test_what_a_run_leaves(tmp_path, capsys):
    output = tmp_path / "new" / "rows.json"
    assert call(*TINY, "--work=distillation", f"--output={output}") == 0
    (row,) = json.loads(output.read_text("utf-8"))
    assert list(output.parent.iterdir()) == [output]
    assert {name: row[name] for name in Case._fields} == {
        "runs_at_once": None,
        "work": "distillation",
        "models": "linear",
        "devices": 4,
        "batch_size": 2,
        "topology": "ring",
        "reference_batch_size": 3,
        "device_chunk": 0,
        "micro_batch": 0,
        "convolution": "",
        "mixing_product": "",
        "precision": "float32",
        "examples_per_device": 100,
        "test_examples": None,
    }
    positive = (
        "seconds_compile us_per_device_step examples_per_second flops_per_second peak_flops_per_second "
        "bytes_per_second peak_bytes_per_second peak_memory_bytes ratio_to_parts"
    )
    assert all(row[name] > 0 for name in positive.split())
    assert len(row["us_per_device_step_repeats"]) == len(row["ratios_to_parts"]) == 2
    assert min(row["us_per_device_step_repeats"]) <= row["us_per_device_step"] <= max(row["us_per_device_step_repeats"])
    assert row["ratio_to_torch"] is None
    printed = capsys.readouterr().out
    assert all(len(line) <= 120 for line in printed.splitlines() if "written" not in line)
    assert printed.count("distillation") == 3  # in the row, in its forms, and in the legend
    # An existing file stays.
    assert call(*TINY, "--work=local_sgd", f"--output={output}") == 2
    assert json.loads(output.read_text("utf-8")) == [row]


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
@pytest.mark.usefixtures("in_this_process")
def test_pairs_with_baselines(tmp_path, capsys):
    pytest.importorskip("torch")
    output = tmp_path / "rows.json"
    assert call(*TINY, "--work=local_sgd", "--baseline=torch,naive_jax", f"--output={output}") == 0
    assert "naive_jax takes" in capsys.readouterr().out
    (row,) = json.loads(output.read_text("utf-8"))
    assert row["topology"] is row["ratio_to_parts"] is None
    assert len(row["ratios_to_torch"]) == 2
    assert row["ratio_to_torch"] == pytest.approx(np.median(row["ratios_to_torch"]))
    assert row["torch_us_per_device_step"] > 0
    assert row["processor_ratio_to_naive_jax"] > 0
    assert row["versions"]["torch"]


OWN_MODEL = """
from torch import nn

class Own(nn.Module):
    def __init__(self, in_channels, num_classes):
        super().__init__()
        self.conv, self.out = nn.Conv2d(in_channels, 2, 16, 16), nn.Linear(8, num_classes)

    def forward(self, x):
        features = self.conv(x).flatten(1)
        return features, self.out(features)
"""


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("in_this_process")
def test_an_included_module_runs_in_ddjax_and_in_pytorch(tmp_path):
    pytest.importorskip("torch")
    (file := tmp_path / "own.py").write_text(OWN_MODEL, "utf-8")
    flags = "--work=local_sgd", f"--include={file}", "--models=Own", "--devices=1", "--baseline=torch"
    assert call(*TINY[2:], *flags, f"--output={tmp_path / 'rows.json'}") == 0
    (row,) = json.loads((tmp_path / "rows.json").read_text("utf-8"))
    assert row["ratio_to_torch"] > 0
    by_hand = 2 * 2 * (2 * 8 * 16 * 16 * 3 + 3 * 8 * 10)  # two images of 32×32×3
    assert row["flops_per_second"] * row["us_per_device_step"] / 1e6 == pytest.approx(by_hand)


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (["--work=dsdg"], "did you mean 'dsgd'"),
        (["--models=mpl"], "did you mean 'mlp'"),
        (["--work=dsgd", "--models=linear:2+mlp:2", "--devices=4"], "need the same model"),
        (["--devices=4,x"], "devices takes positive integers"),
        (["--batch_size=0"], "batch_size takes positive integers"),
        (["--work=dsgd", "--topology=rnig"], "did you mean 'ring'"),
        (["--work=dsgd", "--topology=random_matching"], "use one that does not"),
        (["--reference_batch_size=2000"], "between 1 and 1999, got 2000"),
        (["--repeats=0"], "must be positive"),
        (["--seconds=nan"], "must be positive"),
        (["--baseline=tensorflow"], "accepted: torch"),
        (["--baseline=naive_jax", "--models=cnn"], "only the baseline torch can run --models=cnn"),
        (["--baseline=torch", "--models=mlp_512_512"], "the baseline torch cannot run mlp_512_512"),
        (["--include=missing.py"], "there is no such file"),
        (["--no_such_flag=1"], "no_such_flag"),
        (["positional"], "unexpected argument"),
    ],
)
def test_mistakes_are_one_line(flags, says, tmp_path, capsys):
    if "--baseline=torch" in flags:
        pytest.importorskip("torch")
    assert call(*flags, f"--output={tmp_path / 'rows.json'}") == 2
    assert says in one_line(capsys)
    assert not list(tmp_path.iterdir())


def test_without_torch(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    assert call("--baseline=torch", f"--output={tmp_path / 'rows.json'}") == 2
    assert "not installed" in capsys.readouterr().err


def test_the_lists_are_multiplied():
    asked = BenchmarkSettings(models="linear,mlp", devices="4,8", topology="ring,complete")
    counts = [case.work for case in expand_cases(asked)]
    assert [counts.count(work) for work in workloads.WORK] == [4, 8, 8, 0, 0]  # local_sgd uses no graph


def steps(work, models, devices=4, batch_size=16, topology="ring", reference=8):
    mixes, distills = work in ("distillation", "dsgd"), work == "distillation"
    return workloads.device_step_costs(
        Case(work, models, devices, batch_size, topology if mixes else None, reference if distills else None)
    )


def test_useful_work_by_hand():
    """Forward and the gradients of the weights; the gradient of a layer's input for all layers but the first."""
    linear, hidden, out = 784 * 10, 784 * 128, 128 * 10
    first, second, dense, last = 784 * 25 * 16, 196 * 25 * 16 * 32, 7 * 7 * 32 * 64, 64 * 10
    assert steps("local_sgd", "linear")[0] == 2 * 16 * 2 * linear
    assert steps("local_sgd", "mlp")[0] == 2 * 16 * (2 * hidden + 3 * out)
    assert steps("local_sgd", "cnn")[0] == 2 * 16 * (2 * first + 3 * (second + dense + last))
    assert steps("local_sgd", "linear:1+mlp:3")[0] == 2 * 16 * (2 * linear + 3 * (2 * hidden + 3 * out)) / 4
    # On a ring a device mixes three values: its own and two of neighbours.
    assert steps("distillation", "linear")[0] == 2 * (16 + 8) * 2 * linear + 2 * 3 * 8 * 10
    assert steps("dsgd", "linear")[0] == 2 * 16 * 2 * linear + 2 * 3 * 7850
    assert steps("dsgd", "linear", topology="complete", devices=8)[0] == 2 * 16 * 2 * linear + 2 * 8 * 7850
    # An epoch over 100 examples; each parameter is added to the sum of the server.
    assert steps("fedavg", "linear")[0] == 2 * 100 * 2 * linear + 2 * 7850


@pytest.mark.second_tier("extensions")
def test_strided_convolutions_by_hand():
    """Of ResNet-14, 32×32: a stage has half the side and twice the channels of the one before."""
    stem, rest = 32**2 * 9 * 3 * 16, 64 * 10
    rest += 32**2 * 9 * 4 * 16 * 16
    for side, channels in ((16, 32), (8, 64)):
        rest += side**2 * channels * (9 * (channels // 2 + 3 * channels) + channels // 2)
    assert steps("local_sgd", "resnet14", batch_size=2)[0] == 2 * 2 * (2 * stem + 3 * rest)


def test_least_traffic_by_hand():
    assert steps("local_sgd", "linear")[1] == 4 * (4 * 7850 + 16 * 784)
    assert steps("dsgd", "linear")[1] == 4 * (4 * 7850 + 16 * 784 + (3 + 1) * 7850)
    assert steps("fedavg", "linear")[1] == 4 * (7 * 4 * 7850 + 100 * 784 + 2 * 7850)  # seven steps
    assert steps("distillation", "linear")[1] == 4 * (4 * 7850 + (16 + 8 / 4) * 784 + (3 + 1) * 80)


def test_evaluations_by_hand():
    case = Case("evaluation", "linear", 4, 16, None, None, test_examples=500)
    assert workloads.device_step_costs(case) == (2 * 2500 * 7840, 4 * (7850 + 2500 / 4 * 784))


def drawn(case):
    """The private examples of each device and the reference examples that ddjax draws in a round with `KEY`."""
    keys, private = round_keys(KEY), []
    for n in range(case.devices):
        if case.work == "fedavg":
            order = jax.random.uniform(jax.random.split(jax.random.fold_in(keys.train, n))[0], case.examples)
            private.append(order.argsort())
            continue
        drawing = jax.random.split(jax.random.fold_in(jax.random.fold_in(keys.train, n), 0))[0]
        private.append(jax.random.randint(drawing, (case.batch_size,), 0, case.examples_per_device))
    return np.array(private), np.array(draw_without_replacement(keys.reference, workloads.REFERENCE_SIZE, 5))


def stacked(state):
    """The parameters of the three devices; those of `fedavg` all have the server's."""
    if hasattr(state, "devices"):
        return state.devices[0].params
    return jax.tree.map(lambda leaf: np.broadcast_to(leaf, (3, *leaf.shape)), state.params)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
@pytest.mark.parametrize("peer", ["naive_jax", "torch_batched"])
@pytest.mark.parametrize(("work", "model"), [("distillation", "mlp"), ("dsgd", "linear"), ("fedavg", "linear")])
def test_stacked_baselines_do_the_same_work(peer, work, model, monkeypatch):
    convert = pytest.importorskip("torch").from_numpy if peer == "torch_batched" else jax.numpy.asarray
    module = importlib.import_module(f"ddjax.extensions.benchmarks.{peer}")
    case = Case(work, model, 3, 4, "ring", 5, examples_per_device=10)
    problem, algorithm = workloads.random_problem(case), workloads.build_algorithm(work, case)
    private, reference = drawn(case)
    rows = np.take_along_axis(np.asarray(problem.private_indices), private, 1)
    monkeypatch.setattr(module.Network, "private_rows", lambda self, *key: convert(rows))
    monkeypatch.setattr(module.Network, "reference_rows", lambda self, *key: convert(reference))
    network, state = module.Network(case, problem), jit(algorithm.init)(jax.random.key(0), problem)

    def layers(state):
        params = stacked(state)
        names = ["dense"] if model == "linear" else ["hidden", "out"]
        return [(np.array(params[name]["kernel"]), np.array(params[name]["bias"])) for name in names]

    if peer == "torch_batched":
        network.layers = [tuple(map(convert, layer)) for layer in layers(state)]
    else:
        network.state = (
            [(convert(kernel.swapaxes(1, 2)), convert(bias)) for kernel, bias in layers(state)],
            network.state[1],
        )
    start, (state, _) = layers(state), jit(algorithm.round)(KEY, state, problem)
    network.run(1)
    result = (
        network.layers if peer == "torch_batched" else [(kernel.swapaxes(1, 2), b) for kernel, b in network.state[0]]
    )
    for got, expected, before in zip(result, layers(state), start, strict=True):
        for value, wanted, former in zip(got, expected, before, strict=True):
            np.testing.assert_allclose(value, wanted, atol=1e-5)
            assert np.abs(wanted - former).max() > 1e-4
    if work == "distillation":
        estimate = network.estimate if peer == "torch_batched" else network.state[1]
        np.testing.assert_allclose(estimate, state.estimate, atol=1e-5)


def as_torch(params, like):
    """ddjax's parameters of one device under PyTorch's names, in the layouts of the state dict `like`."""
    found = {}
    for path, value in jax.tree_util.tree_leaves_with_path(params):
        *layer, kind = (str(entry.key) for entry in path)
        name, value = ".".join([*layer, "bias" if kind == "bias" else "weight"]), np.asarray(value)
        if value.ndim == 4:
            value = value.transpose(3, 2, 0, 1)
        elif value.shape != tuple(like[name].shape):
            value = value.T
        if value.shape == (64, 7 * 7 * 32):  # in ddjax, the cnn flattens features with channels last
            value = value.reshape(64, 7, 7, 32).transpose(0, 3, 1, 2).reshape(64, -1)
        found[name] = value
    return found


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("work", "model"),
    [
        ("distillation", "linear"),
        ("distillation", "mlp"),
        ("distillation", "cnn"),
        ("distillation", "resnet14"),
        ("fedavg", "mlp"),
        ("dsgd", "mlp"),
    ],
)
def test_torch_does_the_same_work(work, model):
    torch = pytest.importorskip("torch")
    from ddjax.extensions.benchmarks import torch_baseline

    case = Case(work, model, 3, 4, "ring", 5, examples_per_device=10)
    problem, algorithm = workloads.random_problem(case), workloads.build_algorithm(work, case)
    private, reference = drawn(case)

    class Drawn(torch_baseline.Network):
        """With the minibatches that ddjax draws."""

        def private_rows(self, n):
            return torch.from_numpy(private[n])

        def reference_rows(self):
            return torch.from_numpy(reference)

    network = Drawn(
        work,
        [model] * 3,
        problem,
        case.network().matrices[0],
        workloads.CLASSES,
        batch_size=case.batch_size,
        reference_batch_size=5,
        learning_rate=workloads.LEARNING_RATE,
        distillation_weight=workloads.DISTILLATION_WEIGHT,
        consensus_step_size=workloads.CONSENSUS_STEP_SIZE,
    )

    def parameters(state, n):
        params = jax.tree.map(lambda leaf: leaf[n], stacked(state))
        return as_torch(params, network.devices[n].model.state_dict())

    state = jit(algorithm.init)(jax.random.key(0), problem)
    before = [parameters(state, n) for n in range(3)]
    for device, start in zip(network.devices, before, strict=True):
        device.model.load_state_dict({name: torch.from_numpy(value.copy()) for name, value in start.items()})
    state, _ = jit(algorithm.round)(KEY, state, problem)
    network.round()
    for n, device in enumerate(network.devices):
        for name, value in parameters(state, n).items():
            np.testing.assert_allclose(device.model.state_dict()[name].numpy(), value, atol=1e-5, err_msg=name)
        moved = sum(np.abs(value - before[n][name]).sum() for name, value in parameters(state, n).items())
        assert moved > 1e-3
    if work == "distillation":
        np.testing.assert_allclose(network.estimate.numpy(), state.estimate, atol=1e-5)
