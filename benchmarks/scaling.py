"""The table of the study from 8 to 1,024 devices."""

from common import (
    final_by_seed,
    format_against,
    format_megabytes,
    name_rows,
    run_sweep,
    write_table,
)


def scaling_mixed() -> None:
    """Tabulate the accuracy of three architectures for each number of devices."""
    results = name_rows(run_sweep("scaling_mixed"))
    sizes = {f"{devices:,}": final_by_seed(runs, by="row") for devices, runs in results.groupby("devices")}
    traffic = final_by_seed(results.query("devices == 1024"), "MB", "row").mean()
    rows = [
        [
            row,
            *(format_against(size, row, "Student distillation") for size in sizes.values()),
            format_megabytes(traffic[row]),
        ]
        for row in results.row.unique()
    ]
    write_table("three architectures", ["devices", *sizes, "MB with 1,024"], rows)
