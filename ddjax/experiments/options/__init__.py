"""Settings of experiments: their fields, which of them a run uses, and components that users register."""
