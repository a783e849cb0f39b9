"""Version number of ddjax, in a module that every subpackage can import."""

__version__ = "0.4.0.dev0"
