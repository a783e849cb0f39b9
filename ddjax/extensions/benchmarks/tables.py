"""Tables that a benchmark prints."""

import textwrap
from collections.abc import Callable, Iterable

Columns = dict[str, tuple[int, Callable[[dict], str]]]  # heading → width, and function from a row to its text


def pad_columns(texts: Iterable[str], columns: Columns) -> str:
    """Put texts side by side, padded to the widths of the columns."""
    return " ".join(f"{text:<{width - 1}}" for text, (width, _) in zip(texts, columns.values(), strict=True)).rstrip()


def format_row(row: dict, columns: Columns) -> str:
    """Format the results of one workload as a line of the benchmark's table."""
    return pad_columns((text(row) for _, text in columns.values()), columns)


def _format_variant(row: dict) -> str:
    precision = row["precision"] if row["precision"] != "float32" else ""
    runs = row.get("runs_at_once") and f"{row['runs_at_once']} runs"
    return " ".join(filter(None, (row["topology"], row["convolution"], precision, runs)))


def _format_spread(middle: float, repeats: list[float]) -> str:
    return f"{_format_number(middle)} ({_format_number(min(repeats))}–{_format_number(max(repeats))})"


def _format_number(value: float) -> str:
    return f"{value:.3g}" if value < 100 else f"{value:,.0f}"


def _format_share_of_peak(value: float, peak: float) -> str:
    return f"{_format_number(value / 1e9)} {value / peak:.0%}"


def _format_memory(row: dict) -> str:
    if row["held_bytes"] is None:
        return f"over {row['available_bytes'] / 1e9:.1f}"
    return f"{row['held_bytes'] / 1e9:.2f}+{row['temporary_bytes'] / 1e9:.2f}/{row['available_bytes'] / 1e9:.1f}"


def _format_time(row: dict) -> str:
    if row["estimate_ms"] is not None:
        return _format_number(row["estimate_ms"])
    return f"≥ {_format_number(row['floor_ms'])}" if row["floor_ms"] is not None else ""


def _format_unestimated(row: dict) -> str:
    return _format_number(sum(row["unestimated_bytes"].values()) / 1e6) if row["unestimated_bytes"] is not None else ""


def _format_collectives(row: dict) -> str:
    return f"{row['collectives']}, {_format_number(row['collective_bytes'] / 1e6)} MB" if row["collectives"] else ""


def _format_kernels(row: dict) -> str:
    if row["kernels"] is None:
        return ""
    graphs = f", {row['kernels_in_graphs']}/{row['different_kernels']}" if row["graphs"] is not None else ""
    return f"{row['kernels']:,}{graphs}"


_WORK: Columns = {
    "work": (13, lambda row: row["work"]),
    "models": (9, lambda row: row["models"]),
    "N×batch": (10, lambda row: f"{row['devices']}×{row['batch_size']}"),
    "variant": (18, _format_variant),
    "compile": (8, lambda row: f"{row['seconds_compile']:.1f} s"),
}

MEASURED: Columns = _WORK | {
    "models": (12, _WORK["models"][1]),
    "N×batch": (9, _WORK["N×batch"][1]),
    "µs/device-step": (21, lambda row: _format_spread(row["us_per_device_step"], row["us_per_device_step_repeats"])),
    "GFLOP/s": (11, lambda row: _format_share_of_peak(row["flops_per_second"], row["peak_flops_per_second"])),
    "GB/s": (11, lambda row: _format_share_of_peak(row["bytes_per_second"], row["peak_bytes_per_second"])),
    "MB": (6, lambda row: f"{row['peak_memory_bytes'] / 1e6:.0f}"),
    "parts": (6, lambda row: f"{row['ratio_to_parts']:.2f}" if row["ratio_to_parts"] else ""),
}

MEASURED_LEGEND = (
    "Medians (smallest–largest). GFLOP/s, GB/s: useful work, minimum traffic, and their shares of the measured peaks."
    "\nMB: peak memory. parts: time of a distillation round / time of its parts."
)

PLANNED: Columns = {
    "target": (7, lambda row: row["target"]),
    **_WORK,
    "variant": (13, _format_variant),
    "compile": (7, _WORK["compile"][1]),
    "fits": (5, lambda row: "yes" if row["fits"] else "NO"),
    "GB per chip": (16, _format_memory),
    "ms": (8, _format_time),
    "+ MB": (6, _format_unestimated),
    "collectives": (13, _format_collectives),
    "kernels": (13, _format_kernels),
}

PLANNED_LEGEND = (
    "Costs of one round or evaluation on one chip; nothing was run. GB: held + temporary / available."
    "\nms: the compiler's estimate, without collectives, gathers, scatters and sorts (+ MB: results of the last three);"
    "\non GPUs, a lower bound from the memory traffic. kernels: number launched; on GPUs, also distinct kernels in"
    "\nCUDA graphs / all distinct kernels."
)


def describe_row(row: dict) -> list[str]:
    """Describe a workload's execution strategies, its speed against the baselines, and any compiler error."""
    workload = f"{row['work']} {row['models']} {row['devices']}×{row['batch_size']}"
    lines = textwrap.wrap(f"{workload}, execution {row['forms_picked']}", 118, subsequent_indent="  ")
    for name in row.get("baselines", []):
        spread = _format_spread(row[f"ratio_to_{name}"], row[f"ratios_to_{name}"])
        cpu_ratio = _format_number(row[f"processor_ratio_to_{name}"])
        theirs, ours = (_format_number(row[f"{prefix}processor_us_per_device_step"]) for prefix in (f"{name}_", ""))
        lines.append(
            f"  {name} takes {spread} times as long, and {cpu_ratio} times the CPU time ({theirs} against {ours} µs)"
        )
    return lines + ([f"{lines[0]} refused: {row['refusal']}"] if row.get("refusal") else [])
