"""Features that attach to the core through its registries. `ddjax.manifest` loads each on first use."""
