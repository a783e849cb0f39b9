"""`ddjax.train` and `ddjax.sweep`: the command-line commands as Python functions, for notebooks and scripts."""
