"""Version number of ddjax, in a module that every subpackage can import."""

__version__ = "0.16.0.dev0"

# Revision of the computations, which `config.json` records. It grows with each release that corrects results.
REVISION = 16
# Version of the format of `config.json` and `sweep.json`.
FORMAT = 4
