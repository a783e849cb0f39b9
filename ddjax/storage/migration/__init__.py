"""Translation of what earlier releases stored, when a folder is opened; no other code knows about these releases.

`runs.upgrade_config` and `sweeps.upgrade_plan` return today's form of a record, and change nothing on the disk. An
earlier default becomes an explicit setting (`defaults`). Work that a later correction concerns stays readable, but does
not continue (`corrections`). The arrays of checkpoints are translated in `simulation.migration`, one layer below,
because users open them through `Checkpoints`.
"""
