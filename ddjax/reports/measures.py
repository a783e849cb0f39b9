"""Quantities, such as accuracy and training time, that a report tabulates and plots for each run."""

from collections.abc import Iterable

from ddjax.learning import TASKS
from ddjax.settings.measurements import Measure, list_reported
from ddjax.simulation.summaries import ADDITIONAL_METRICS, AXES, name_worst


def report_measures(
    metric: str, measured: str = "", own_scores: Iterable[str] = (), is_sampled: bool = False
) -> dict[str, Measure]:
    """Return name → `Measure` for the quantities that a report shows, in the order in which it shows them.

    A quantity is not plotted if the results lack its column, as in sweeps from earlier versions of ddjax.

    Args:
      metric: metric by which devices were tested, `accuracy` or `mse`.
      measured: label that names the data split and the metric, such as `test accuracy`.
      own_scores: names of the scores by a user's loss and metrics.
      is_sampled: whether the last evaluation of some run has scored only a sample of the devices.
    """
    name, scale = AXES[metric]
    worst = f"{name_worst(is_sampled)} device"
    measures = {
        metric: Measure(
            f"{metric}_mean",
            f"mean {name}",
            f"mean {measured}",
            f"Mean {measured} over devices, after the last round.",
        ),
        "worst_device": Measure(
            f"{metric}_{TASKS[metric].worst}",
            worst,
            f"{worst}'s {name}",
            f"{measured[:1].upper()}{measured[1:]} of the {worst}, after the last round.",
        ),
        "average_model": Measure(
            f"{metric}_average_model",
            "average model",
            f"{name} of the average model",
            f"{measured[:1].upper()}{measured[1:]} of one model with the mean parameters of all devices, after the "
            "last round.",
        ),
        **{
            additional: Measure(
                f"{additional}_mean",
                label,
                f"mean {label}",
                f"Mean {label} over devices, after the last round.",
                False,
            )
            for additional, (task_metric, label) in ADDITIONAL_METRICS.items()
            if task_metric == metric
        },
        **{
            f"{score}_mean": Measure(
                f"{score}_mean",
                score.replace("_", " "),
                f"mean {score.replace('_', ' ')}",
                f"Mean {score.replace('_', ' ')} over devices, after the last round.",
                False,
            )
            for score in own_scores
        },
        "own": Measure(
            f"{metric}_private_mean",
            "local test",
            f"{name} on local test sets",
            f"Mean {name} of the devices on their local test sets, after the last round.",
        ),
        "extra": Measure(
            f"{metric}_extra_mean",
            "extra test",
            f"{name} on the extra test set",
            f"Mean {name} of the devices on the extra test set, after the last round.",
        ),
        "backdoor": Measure(
            "attack_success_rate",
            "backdoor",
            "attack success rate",
            "Fraction of the triggered test examples that get the attacker's class, after the last round.",
            False,
        ),
        "staleness": Measure(
            "staleness_mean", "staleness", "mean staleness", "Mean staleness of the updates that were applied.", False
        ),
        **list_reported(metric, name),
        "disagreement": Measure(
            "disagreement",
            "disagreement",
            "disagreement",
            "Disagreement after the last round: the mean over devices of the squared distance of soft decisions from "
            "their average (zero is not drawn).",
            True,
        ),
        "time": Measure(
            "",
            "µs/device-step",
            "time (µs per device-step)",
            "Training time per device and step, without compilation. If a sweep spread a run over several cores or "
            "accelerators, their times are added. Other runs may have shared the machine.",
            False,
        ),
    }
    return {
        key: measure._replace(logarithmic=scale == "log") if measure.logarithmic is None else measure
        for key, measure in measures.items()
    }
