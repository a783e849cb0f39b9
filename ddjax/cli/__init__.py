"""The command-line interface: flags, signals and console output. `ddjax.experiments` never imports this package."""
