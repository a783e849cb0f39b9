"""Tables and figures say what each run did: which settings it lacked, which rule it had, and which bytes count."""

import pandas as pd
import pytest

import ddjax
from ddjax.settings.conditions import find_withheld

TINY = {"models": "linear", "devices": 4, "rounds": 2, "host_devices": 1}


def tabulate(*rows):
    common = {"status": "done", "seed": 0, "devices": 4, "round": 1, "accuracy_mean": 0.5, "bytes_sent_total": 100}
    return pd.DataFrame([common | {"cell": f"run{number}"} | row for number, row in enumerate(rows)])


def write_caption(results):
    return ddjax.report(results).table().attrs["caption"]


def test_only_settings_that_change_a_comparison_count_as_withheld():
    shared = {"local_steps": 5, "optimizer": "adam", "compressor": "sign", "topology": "torus", "batch_size": 16}
    runs = [{"algorithm": "dsgd"} | shared, {"algorithm": "mine"}, {"algorithm": "local", "local_epochs": 1}]
    assert find_withheld(runs, shared) == {
        "local_steps": ["mine"],
        "optimizer": ["mine", "local"],
        "compressor": ["mine"],
    }


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.usefixtures("sketched")
def test_a_sweep_says_what_a_method_lacks_and_keeps_unrelated_parameters_apart(capsys):
    @ddjax.method
    def first(s, net, step_size, decay=0.1):
        return {"x": net.mix(s.x - step_size * decay * net.grad(s.x))}

    @ddjax.method
    def second(s, net, step_size, decay=0.9):
        return {"x": decay * net.mix(s.x) - step_size * net.grad(s.x)}

    results = ddjax.sweep(**TINY, algorithm=["fedavg", first, second], local_steps=5, compressor="uint8")
    said = "".join(capsys.readouterr()).replace("--", "")
    assert "local_steps does not apply to first and second" in said
    assert "compressor does not apply to first and second" in said
    for caption in write_caption(results), ddjax.plot(results).caption:
        assert "The setting local steps = 5 did not apply to first and second." in caption
        assert "The compressor did not apply to first and second." in caption
        assert "decay" not in caption


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.usefixtures("sketched")
def test_a_rule_has_its_title_in_a_stored_sweep(tmp_path):
    @ddjax.consensus_rule(title="Peers only")
    def peers(s, net):
        net.train(net.mix(net.predict()))

    ddjax.sweep(**TINY, algorithm=["local", "distillation"], consensus=peers, output_dir=tmp_path, verbose=False)
    table = ddjax.report(tmp_path).table()
    figure = ddjax.plot(tmp_path)
    assert [*table.index] == figure.axes[0].get_legend_handles_labels()[1] == ["Local training", "Peers only"]
    assert "Distillation" not in table.attrs["caption"] + figure.caption


def test_the_only_own_rule_replaces_the_name_of_the_papers_algorithm():
    def list_rows(*rules):
        rows = [{"algorithm": "distillation", "consensus": rule} for rule in rules]
        return [*ddjax.report(tabulate({"algorithm": "local"}, *rows)).table().index[1:]]

    assert list_rows("mine") == ["mine"]
    assert list_rows("gradient") == ["Distillation"]
    assert list_rows("gradient", "mine") == ["Distillation, gradient", "Distillation, mine"]


@pytest.mark.parametrize("reference", [0, 50])
def test_a_count_of_bytes_says_that_it_leaves_out_the_reference_set(reference):
    results = tabulate({"algorithm": "dsgd"}, {"algorithm": "distillation", "bytes_reference": reference})
    heading = ddjax.report(results).table(metric="bytes_sent_total").columns[0]
    label = ddjax.plot(results, x="algorithm", y="bytes_sent_total").axes[0].get_ylabel()
    assert all(("without the reference set" in " ".join(text.split())) == bool(reference) for text in (heading, label))


def test_a_caption_lists_algorithms_as_a_sentence_does():
    sizes = {"distillation": 32, "local": 16, "dsgd": 16, "choco": 16}
    results = tabulate(*({"algorithm": name, "batch_size": value} for name, value in sizes.items()))
    assert "(32 for Distillation; 16 for Local training, D-SGD and CHOCO-SGD)." in write_caption(results)
