"""Progress bars, signals and output streams, which the commands and the Python functions share."""
