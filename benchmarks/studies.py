"""The table of docs/convergence.md."""

from common import format_megabytes, run_study, write_table

from ddjax.settings.titles import algorithm_title


def convergence_studies() -> None:
    """Tabulate the study on dual distillation."""
    study, rows = run_study("dual"), []
    for name, runs in study.runs.groupby("algorithm", sort=False):
        megabytes = (runs.bytes_to_target / runs.devices / 1e6).groupby(runs.devices).mean()
        pairs = zip(study.table().loc[algorithm_title(name)], megabytes, strict=True)
        rows.append([algorithm_title(name), *(f"{rounds} ({format_megabytes(size)})" for rounds, size in pairs)])
    write_table("dual", ["algorithm", "8 devices", "32", "128", "512"], rows, "convergence.md")
