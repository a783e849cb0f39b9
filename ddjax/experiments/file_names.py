"""Names of the files that record a run and a sweep; `storage.configs` and `sweeps.stored_plan` read them."""

CONFIG = "config.json"
DATA_DIGESTS = "private_digests.json"  # those that a run with differential privacy keeps out of `CONFIG`
PLAN = "sweep.json"
WARNINGS = "warnings.json"  # about the selection of hyperparameters, for reports
