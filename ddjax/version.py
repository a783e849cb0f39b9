"""Version number of ddjax, in a module that every subpackage can import."""

__version__ = "0.12.0"

# Revision of the computations, which `config.json` records. It grows with each release that corrects results.
REVISION = 12
