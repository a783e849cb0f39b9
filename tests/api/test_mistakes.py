"""What users of PyTorch write in a hook, and what ddjax answers."""

import inspect
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.records import decide_record

import ddjax
from ddjax.algorithms import ALGORITHMS, Parameters, Variant, Weights, build_fedavg
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.experiments import add_setting, build
from ddjax.learning import LossTerm
from ddjax.settings.checks import check_settings

SMALL = {"algorithm": "mine", "devices": 3, "models": "linear", "rounds": 2}
CALLS = [0]


def register(**hooks):
    ALGORITHMS.add(FEDERATED("mine", lambda population: build_fedavg(population, "mine", Variant(**hooks))))


def count_calls(uploads):
    CALLS[0] += 1
    return uploads.weights ** CALLS[0]


def assign(uploads):
    uploads.weights[0] = 0


def with_term(function):
    return lambda clients: {"term": LossTerm(function)}


def add_loop(clients, params, steps):
    return params, [client.examples for client in clients]


MISTAKES = {
    "random number": ("aggregate", lambda uploads: Weights(uploads.weights + np.random.rand()), "parameter `key`"),
    "random array": ("aggregate", lambda uploads: Weights(uploads.weights * np.random.rand(3)), "parameter `key`"),
    "counter": ("aggregate", count_calls, "`round`"),
    "branch": ("aggregate", lambda uploads: uploads.weights if uploads.weights[0] > 0.2 else 0, "jnp.where"),
    "loop over uploads": ("aggregate", lambda uploads: [upload for upload in uploads], "is not a list"),  # noqa: C416
    "loop over clients": ("finish", add_loop, "is not a list"),
    "difference": ("finish", lambda clients, params, steps: (params - clients.received, ()), "ddjax.stacked"),
    "numpy": ("aggregate", lambda uploads: np.exp(uploads.losses), "use jax.numpy"),
    "item": ("aggregate", lambda uploads: uploads.weights / uploads.losses.sum().item(), "--debug"),
    "assignment": ("aggregate", assign, ".at[index].set"),
    "detach": ("aggregate", lambda uploads: uploads.weights.detach(), "stop_gradient"),
    "no pair": ("finish", lambda clients, params, steps: params, "the pair (parameters to send, memory)"),
    "nothing": ("aggregate", lambda uploads: None, "Update(…) or Parameters(…), but returned None"),
    "stack": ("aggregate", lambda uploads: Parameters(uploads.parameters), "with the shape [10], got [3, 10]"),
    "bare update": ("aggregate", lambda uploads: uploads.updates, "must return Weights(…), Update(…) or Parameters(…)"),
    "no device axis": ("init", lambda key, params, problem: ((), params), "a row for each of 3 devices"),
    "arguments": ("aggregate", lambda updates, weights: weights, "must take 1 argument"),
    "unknown option": ("local", lambda clients: {"loss": 0}, "keys among"),
    "term per class": ("local", with_term(lambda batch, arrays: batch.outputs[:, :1]), "one number per example"),
    "random term": ("local", with_term(lambda batch, arrays: batch.outputs[:, 0] * np.random.rand()), "`key`"),
    "index": ("aggregate", lambda uploads: uploads.updates[0], "a row per client"),
    "dictionary of clients": ("aggregate", lambda uploads: {uploads.ids[0]: 1}, "the hook init creates"),
    "schedule": ("aggregate", lambda uploads: 2 / count_calls, "learning_rate(round)"),
    "vector": ("aggregate", lambda uploads: jnp.zeros(650), "unflatten_stacked"),
    "typo": ("aggregate", lambda uploads: uploads.wieghts, "no attribute 'wieghts'"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_gets_one_line_with_its_place_and_its_remedy(mistake):
    name, hook, remedy = MISTAKES[mistake]
    register(**{name: hook})
    with pytest.raises(ddjax.InputError, match=r"^test_mistakes.py, line \d+[^\n]*$") as error:
        build(**SMALL)
    assert remedy in str(error.value).rpartition("`: ")[2]
    lines, first = inspect.getsourcelines(hook)
    line = int(str(error.value).split()[2].strip(",:"))
    assert "term" in mistake or first <= line < first + len(lines)


@pytest.mark.parametrize("way", range(3))
def test_a_loss_of_pytorch_is_explained(way):
    torch = pytest.importorskip("torch")
    loss = (torch.nn.functional.mse_loss, torch.nn.CrossEntropyLoss(), lambda a, b: torch.tensor(a))[way]
    register(local=with_term(lambda batch, arrays: loss(batch.outputs, batch.outputs)))
    with pytest.raises(ddjax.InputError, match=r"test_mistakes.py, line \d+.*PyTorch cannot compute"):
        build(**SMALL)


def test_a_counter_that_changes_nothing_yet_is_refused():
    rounds = []

    def aggregate(uploads):
        rounds.append(1)
        return uploads.weights if len(rounds) < 100 else uploads.answered

    register(aggregate=aggregate)
    with pytest.raises(ddjax.InputError, match="changes the Python variable `rounds`"):
        build(**SMALL)


@pytest.mark.second_tier("integration")
def test_a_branch_on_an_added_setting_gives_the_same_in_train_and_sweep():
    def mine(population, mu):
        return build_fedavg(
            population, "mine", Variant(aggregate=lambda up: Weights(up.losses**mu if mu > 0 else up.ids))
        )

    add_setting("mu", 0.0, "Exponent.")
    ALGORITHMS.add(FEDERATED("mine", mine, settings={"mu": "mu"}))
    swept = ddjax.sweep(**SMALL, mu=[0.0, 9.0], verbose=False).query("round == 2").sort_values("mu")["loss"].tolist()
    assert swept == [ddjax.train(**SMALL, mu=mu, verbose=False).summary["loss"] for mu in (0.0, 9.0)]
    assert swept[0] != swept[1]


@pytest.mark.second_tier("integration")
def test_debug_shows_real_arrays_and_gives_the_same_results(capsys):
    def term(batch, arrays):
        print(f"term {batch.loss.mean()}")
        return jnp.square(batch.outputs).mean(1)

    def aggregate(uploads, round, key):
        print(f"round {round}")
        return Weights(uploads.losses + jax.random.uniform(key, (3,)))

    register(aggregate=aggregate, local=with_term(term))
    compiled = ddjax.train(**SMALL, verbose=False).metrics
    capsys.readouterr()
    eager = ddjax.train(**SMALL, verbose=False, debug=True).metrics
    lines = capsys.readouterr().out.splitlines()
    assert (len(lines), lines[3], lines[7]) == (8, "round 0", "round 1")
    assert 1 < float(lines[0].split()[1]) < 5
    np.testing.assert_allclose(eager.iloc[:, :-2], compiled.iloc[:, :-2], rtol=1e-5, atol=1e-9)


@pytest.mark.second_tier("integration")
def test_debug_allows_python_numbers_and_names_the_first_nan():
    def aggregate(uploads, round):
        print(f"{uploads.losses[0].item():.3f}")
        return Weights(jnp.sqrt(uploads.weights - round))

    register(aggregate=aggregate)
    with pytest.raises(
        ddjax.InputError, match=r"round 2: the first NaN comes from the operation sqrt in test_mistakes"
    ):
        ddjax.train(**SMALL, verbose=False, debug=True)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("options", "text"), [
    ({"algorithm": "fedprox"}, None),
    ({"algorithm": "fedprox", "local_steps": 1}, "fedprox equals fedavg"),
    ({"algorithm": "dfedavgm", "local_steps": 1}, "dfedavgm equals dsgd"),
    ({"algorithm": "fednova", "local_steps": 3}, "fednova equals fedavg"),
    ({"algorithm": "fed_distill"}, "private_test=0.25"),
    ({"algorithm": "ds_fl", "local_epochs": 1, "sharpening_temperature": 0.5}, "flattens the targets"),
    ({"algorithm": "distillation", "models": "cnn"}, None),
    ({"algorithm": "dual_distillation", "models": "mlp", "optimizer": "adamw"}, "with Adam"),
    ({"algorithm": "dual_distillation", "models": "linear", "optimizer": "adam"}, None),
    ({"algorithm": "dual_distillation", "models": "mlp"}, None),
    ({"algorithm": "fedprox", "recommended": True}, None),
    ({"algorithm": "ds_fl", "local_epochs": 1}, None),
])  # fmt: skip
def test_a_run_warns_of_settings_that_defeat_its_algorithm(options, text):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        ddjax.train(**SMALL | {"rounds": 0} | options, verbose=False)
    weaknesses = [str(warning.message) for warning in caught if "weak setting" in str(warning.message)]
    assert [text in message for message in weaknesses] == [True] * bool(text)


@pytest.mark.second_tier("integration")
def test_recommended_settings_fill_only_what_the_user_leaves_open():
    options = {"devices": 3, "models": "linear", "rounds": 0, "recommended": True, "verbose": False}
    table = ddjax.sweep(**options, algorithm=["fedavg", "feddyn"], weight_decay=0.0).set_index("algorithm")
    assert (table.loc["fedavg", "local_epochs"], table.loc["feddyn", "proximal_weight"]) == (5, 0.01)
    assert not table["weight_decay"].any()
    assert ddjax.train(**options | {"rounds": 1}, algorithm="fedavg", local_steps=1).summary["device_steps"] == 3
    for name in ALGORITHMS.own:
        check_settings(decide_record(algorithm=name, recommended=True))


def test_an_entry_and_its_function_must_agree_on_the_settings():
    ALGORITHMS.add(FEDERATED("mine", lambda population, *, beta: build_fedavg(population, "mine", Variant())))
    with pytest.raises(ddjax.InputError, match=r"test_mistakes.py, line \d+: missing .*'beta'.*which are: none"):
        build(**SMALL)
    with pytest.raises(ddjax.InputError, match="add it to `settings` in your entry"):
        build(**SMALL, proximal_weight=0.5)


@pytest.mark.second_tier("integration")
def test_a_report_is_not_called_compressed(capsys):
    ddjax.train(**SMALL | {"algorithm": "qffl", "compressor": "sign"})
    printed = capsys.readouterr().out
    assert "parameters, compressed by sign" in printed
    assert "compressed" not in printed.partition(" 4 bytes to the server")[2].splitlines()[0]
