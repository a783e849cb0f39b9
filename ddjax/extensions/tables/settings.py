"""The settings with which tables are read.

A reader that returns a `Table` lists them, and by this import also registers the steps that ddjax takes with a table.
"""

from ddjax.extensions.tables import assembly, new_rows  # noqa: F401 (they register these steps)

TABLE_USES = "target_column", "task", "ignore_columns", "keep_columns", "input_key", "sample_rate"
CSV_USES = (*TABLE_USES, "encoding", "comment")
